//! Checksums of downloaded files.

pub use oast_types::hash_function::HashFunction;
use serde::{Deserialize, Serialize};

use crate::feature::UsesFeatures;

/// The expected checksum of a download. Stored as a string: a digest or a URL.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, UsesFeatures)]
#[serde(into = "String", from = "String")]
pub enum Checksum {
    /// A digest in lowercase hexadecimal.
    Digits(HashFunction, String),
    /// The URL of a list such as `SHA256SUMS`, which is read when a bake starts.
    List(String),
}

impl Checksum {
    /// Parses a hexadecimal digest. Its length determines the function.
    pub fn of(digits: &str) -> Option<Checksum> {
        let is_hex = digits.bytes().all(|byte| byte.is_ascii_hexdigit());
        let has_same_length = |function: &HashFunction| function.digits() == digits.len();
        let function = HashFunction::ALL.into_iter().find(has_same_length)?;
        is_hex.then(|| Checksum::Digits(function, digits.to_ascii_lowercase()))
    }

    /// Finds the checksum of a URL's file in a list in `sha256sum` format, with or without `--tag`.
    /// A list with only a bare digest applies to any file. The strongest function wins.
    pub fn in_list(list: &str, url: &str) -> Option<Checksum> {
        let last = |path: &str| path.rsplit('/').next().unwrap_or(path).to_owned();
        let path = url.split(['?', '#']).next().unwrap_or(url);
        let file_name = last(path);
        let mut lines = list.lines().map(str::trim).filter(|line| !line.is_empty());
        let parse_line = |line: &str| {
            let (name, digits) = match line.split_once(" = ") {
                Some((tagged, digits)) => {
                    let (_, name) = tagged.split_once('(')?;
                    (name.strip_suffix(')')?, digits)
                }
                None => {
                    let (digits, name) = line.split_once([' ', '\t'])?;
                    (name.trim_start().trim_start_matches('*'), digits)
                }
            };
            (last(name) == file_name).then(|| Checksum::of(digits))?
        };
        let strength = |checksum: &Checksum| match checksum {
            Checksum::Digits(function, _) => Some(*function),
            Checksum::List(_) => None,
        };
        // Search in reverse, so that the first line wins a tie.
        let checksum = lines
            .clone()
            .rev()
            .filter_map(parse_line)
            .max_by_key(strength);
        let alone = || Checksum::of(lines.next()?).filter(|_| lines.next().is_none());
        checksum.or_else(alone)
    }

    /// Returns the digest, if it is known.
    pub fn digits(&self) -> Option<&str> {
        match self {
            Checksum::Digits(_, digits) => Some(digits),
            Checksum::List(_) => None,
        }
    }
}

impl From<String> for Checksum {
    fn from(text: String) -> Checksum {
        Checksum::of(&text).unwrap_or(Checksum::List(text))
    }
}

impl From<Checksum> for String {
    fn from(checksum: Checksum) -> String {
        match checksum {
            Checksum::Digits(_, text) | Checksum::List(text) => text,
        }
    }
}

impl std::fmt::Display for Checksum {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Checksum::Digits(function, digits) => write!(f, "{}:{digits}", function.as_str()),
            Checksum::List(url) => write!(f, "as {url} says"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_are_read_as_the_usual_programs_write_them() {
        let (short, long) = ("aB".repeat(32), "0c".repeat(64));
        let old = "d41d8cd98f00b204e9800998ecf8427e";
        let url = "https://cloud.example/images/12/web.qcow2?mirror=near";
        let sha256 = Some(Checksum::Digits(HashFunction::Sha256, "ab".repeat(32)));
        let other = "1".repeat(64);
        for list in [
            format!("{other}  other.qcow2\n{short}  web.qcow2\n"),
            format!("{short} *web.qcow2\n"),
            format!("{short}\t./12/web.qcow2"),
            format!("# made today\nSHA256 (web.qcow2) = {short}\n"),
            format!("\n{short}\n"),
            format!("{short}  12/web.qcow2\n{other}  11/web.qcow2\n"),
            format!(
                "MD5 (web.qcow2) = {old}\nSHA256 (web.qcow2) = {short}\nMD5 (web.qcow2) = {old}\n"
            ),
        ] {
            assert_eq!(Checksum::in_list(&list, url), sha256, "{list}");
        }
        let list = format!("{long}  web.qcow2\n");
        let sha512 = Some(Checksum::Digits(HashFunction::Sha512, long));
        assert_eq!(Checksum::in_list(&list, url), sha512);
        let md5 = Some(Checksum::Digits(HashFunction::Md5, old.to_owned()));
        let list = format!("{old}  web.qcow2");
        assert_eq!(Checksum::in_list(&list, url), md5);
        for list in [
            String::new(),
            "<html>not found</html>".to_owned(),
            format!("{other}  other.qcow2\n"),
            format!("{other}\n{short}\n"),
            format!("{}  web.qcow2", &old[1..]),
        ] {
            assert_eq!(Checksum::in_list(&list, url), None, "{list}");
        }
    }
}
