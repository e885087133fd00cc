//! "Did you mean": the known word nearest to an unknown one.

/// Longer words are not compared.
const WORD_MAX: usize = 64;

/// The candidate of which `word` is probably a typo, if any.
pub fn nearest_match<'a>(
    word: &str,
    candidates: impl IntoIterator<Item = &'a str>,
) -> Option<&'a str> {
    if word.len() > WORD_MAX {
        return None;
    }
    let folded_word = normalize_word(word);
    if folded_word.is_empty() {
        return None;
    }
    let allowed = match folded_word.len() {
        0..=3 => 1,
        4..=7 => 2,
        _ => 3,
    };
    candidates
        .into_iter()
        .map(|candidate| {
            (
                edit_distance(&folded_word, &normalize_word(candidate)),
                candidate,
            )
        })
        .filter(|(distance, candidate)| {
            *distance <= allowed && *distance < candidate.chars().count()
        })
        .min_by_key(|(distance, _)| *distance)
        .map(|(_, candidate)| candidate)
}

/// Normalizes a word so that `max_unavailable`, `max-unavailable` and `maxUnavailable` are equal.
fn normalize_word(word: &str) -> Vec<char> {
    word.chars()
        .filter(|c| !matches!(c, '_' | '-' | ' '))
        .flat_map(char::to_lowercase)
        .collect()
}

/// The edit distance, counting insertions, deletions, substitutions and adjacent swaps (optimal
/// string alignment).
fn edit_distance(a: &[char], b: &[char]) -> usize {
    let width = b.len() + 1;
    let mut before: Vec<usize> = vec![0; width];
    let mut above: Vec<usize> = (0..width).collect();
    let mut row = vec![0; width];
    for (i, ca) in a.iter().enumerate() {
        row[0] = i + 1;
        for (j, cb) in b.iter().enumerate() {
            let mut best = (above[j] + usize::from(ca != cb))
                .min(above[j + 1] + 1)
                .min(row[j] + 1);
            if i > 0 && j > 0 && *ca == b[j - 1] && a[i - 1] == *cb {
                best = best.min(before[j - 1] + 1);
            }
            row[j + 1] = best;
        }
        std::mem::swap(&mut before, &mut above);
        std::mem::swap(&mut above, &mut row);
    }
    above[b.len()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn typos_get_a_suggestion_and_unrelated_words_do_not() {
        let keys = [
            "triggers",
            "bake",
            "test",
            "publish",
            "rollout",
            "maxUnavailable",
        ];
        for (word, meant) in [
            ("trigger", Some("triggers")),
            ("bkae", Some("bake")),
            ("tset", Some("test")),
            ("max_unavailable", Some("maxUnavailable")),
            ("roll-out", Some("rollout")),
            ("deploy", None),
            ("x", None),
            ("", None),
        ] {
            assert_eq!(nearest_match(word, keys), meant, "{word}");
        }
    }
}
