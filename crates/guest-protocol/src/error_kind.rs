//! Tells whether two error lines report the same thing, whatever their times, numbers and IDs are.

use std::hash::{DefaultHasher, Hasher as _};

use crate::cause::is_echo;

/// Only so many characters count, which is as much as a worker passes on.
const EXAMINED: usize = 300;
const DATE_WORDS: [&str; 21] = [
    "Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec", "Mon",
    "Tue", "Wed", "Thu", "Fri", "Sat", "Sun", "AM", "PM",
];
/// The shortest part of a UUID.
const HEX_WORD_MIN: usize = 4;

/// Equal for lines of one kind. The value may differ between builds, so only texts are stored.
pub fn error_kind(line: &str) -> u64 {
    let end = line.char_indices().nth(EXAMINED).map(|(at, _)| at);
    let line = &line[..end.unwrap_or(line.len())];
    // These name no cause, and their paths are chosen by visitors.
    if is_echo(line) {
        return 0;
    }
    let words = line.split(|c: char| !c.is_alphanumeric());
    let words = words.filter(|word| !word.is_empty() && !is_variable(word));
    let mut hasher = DefaultHasher::new();
    // The cut moves with the length of each number, so the words near it do not count.
    for word in words.take(EXAMINED / 15) {
        hasher.write(word.as_bytes());
        hasher.write_u8(b' ');
    }
    hasher.finish()
}

fn is_variable(word: &str) -> bool {
    word.contains(|c: char| c.is_ascii_digit())
        || DATE_WORDS.contains(&word)
        || word.len() >= HEX_WORD_MIN && word.chars().all(|c| c.is_ascii_hexdigit())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_numbers_and_ids_do_not_make_another_kind() {
        for [one, same, other] in [
            [
                "[Tue Apr 01 10:00:00] [error] order 17 has no price",
                "[Wed May 02 23:59:01] [error] order 90210 has no price",
                "[Tue Apr 01 10:00:00] [error] order 17 has no address",
            ],
            [
                r#"{"level":50,"id":"9f1c2d3e-abcd-4bfe","msg":"KeyError: 'price'"}"#,
                r#"{"level":50,"id":"0a1b2c3d-77e1-4a00","msg":"KeyError: 'price'"}"#,
                r#"{"level":50,"id":"9f1c2d3e-abcd-4bfe","msg":"KeyError: 'title'"}"#,
            ],
            [
                r#"10.0.0.1 - "GET /cart HTTP/1.1" 500 12"#,
                r#"10.0.0.2 - "POST /wp-login HTTP/1.0" 503 7"#,
                "Fehler: Größe überschritten",
            ],
        ] {
            assert_eq!(error_kind(one), error_kind(same), "{one}");
            assert_ne!(error_kind(one), error_kind(other), "{one}");
        }
    }
}
