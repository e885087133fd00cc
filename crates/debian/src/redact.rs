//! Masks the credentials in archives' URLs. Some archives take a token as a part of their path.

use oast_daemon::secret::redact_urls;

/// The words in the usual names of archives. Any other word may be a token.
const NAME_WORDS: [&str; 7] = [
    "apt", "archive", "deb", "debian", "ports", "security", "ubuntu",
];
/// This many characters of a token identify it.
const ECHO_MIN: usize = 4;

/// Masks the login, the query and the archive's path in every HTTP URL of `text`. The last part of
/// that path stays if it is a usual name, and so does the path inside the archive.
pub fn redact_archive_urls(text: &str) -> String {
    let text = redact_urls(text);
    text.split_inclusive(char::is_whitespace)
        .map(|word| mask_path(word).unwrap_or_else(|| word.to_owned()))
        .collect()
}

/// Masks the words of a server's response that repeat a masked part of the requested URL.
pub(crate) fn redact_echoes(response: &str, url: &str) -> String {
    let is_separator = |c: char| !c.is_alphanumeric();
    let redacted = redact_archive_urls(url);
    let shown: Vec<&str> = redacted.split(is_separator).collect();
    let mut hidden: Vec<&str> = url.split(is_separator).collect();
    hidden.retain(|part| part.len() >= ECHO_MIN && !shown.contains(part));
    // A long response is cut, so the start of a part counts too.
    let repeats = |word: &str| {
        let mut starts = hidden
            .iter()
            .map(|part| part.get(..ECHO_MIN).unwrap_or(part));
        starts.any(|start| word.contains(start))
    };
    let words = response.split(' ');
    let words = words.map(|word| if repeats(word) { "***" } else { word });
    words.collect::<Vec<_>>().join(" ")
}

/// `None` if the word has no URL with a path.
fn mask_path(word: &str) -> Option<String> {
    let (_, address) = word
        .split_once("http://")
        .or_else(|| word.split_once("https://"))?;
    // A login with an unescaped `/` looks like a host and a path.
    if let Some((login, place)) = address.rsplit_once('@')
        && login.contains([':', '@'])
    {
        let word = format!("{}***@{place}", &word[..word.len() - address.len()]);
        return mask_path(&word).or(Some(word));
    }
    let (_, rest) = address.split_once('/')?;
    let path = rest
        .trim_end()
        .trim_end_matches(|c| "/:;,.)]`'\"".contains(c));
    let mut parts: Vec<&str> = path.split('/').collect();
    let inside = parts
        .iter()
        .rposition(|part| ["dists", "pool"].contains(part));
    let mut masked = inside.unwrap_or(parts.len());
    if parts[..masked].last().is_some_and(|last| is_plain(last)) {
        masked -= 1;
    }
    parts[..masked].fill("***");
    let before = &word[..word.len() - rest.len()];
    Some(format!(
        "{before}{}{}",
        parts.join("/"),
        &rest[path.len()..]
    ))
}

fn is_plain(name: &str) -> bool {
    let is_word = |word: &str| word.is_empty() || NAME_WORDS.contains(&word);
    name.split('-').all(is_word) || name.rsplit('.').next() == Some("deb")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_with_a_slash_is_masked() {
        let masked = redact_archive_urls("http://ada:open/sesame@a.test/debian");
        assert_eq!(masked, "http://***@a.test/debian");
    }

    #[test]
    fn a_server_that_repeats_the_request_is_quoted_without_the_token() {
        let url = "http://a.test/Zx81Qp/debian/dists/trixie";
        let masked = redact_echoes("No trixie at %2FZx81Qp%2Fdebian for Zx81…", url);
        assert_eq!(masked, "No trixie at *** for ***");
    }

    #[test]
    fn only_the_name_of_an_archive_and_the_path_inside_it_are_shown() {
        for (path, expected) in [
            ("", ""),
            ("/", "/"),
            ("/debian-security/", "/debian-security/"),
            ("/dists/trixie/InRelease", "/dists/trixie/InRelease"),
            ("/sesame/acme/debian", "/***/***/debian"),
            ("/debian/Zx81Qp", "/***/***"),
            ("/debian/open-sesame", "/***/***"),
            ("/sesame/dists/trixie", "/***/dists/trixie"),
            ("/Zx81Qp/dists/trixie", "/***/dists/trixie"),
            (
                "/pool/sesame/apt/pool/a/b_1.deb",
                "/***/***/apt/pool/a/b_1.deb",
            ),
            ("/sesame/files/b_1.deb", "/***/***/b_1.deb"),
            ("/apt?auth=sesame", "/***"),
        ] {
            let text = format!("cannot fetch https://ada:pw@a.test{path}: see /etc/apt/x1");
            let expected = format!("cannot fetch https://***@a.test{expected}: see /etc/apt/x1");
            assert_eq!(redact_archive_urls(&text), expected);
            assert_eq!(redact_archive_urls(&expected), expected);
        }
    }
}
