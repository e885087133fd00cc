//! The pointers that a commit stores in place of Git LFS files.
//!
//! Every pointer that git-lfs reads is read here. A text that only resembles one is reported, so
//! that it never enters an image in place of its file.

/// git-lfs takes a text of this size or more for the file itself.
const POINTER_MAX: usize = 1024;
/// A longer text is ordinary content, whatever it quotes.
const RESEMBLANCE_MAX: usize = 8 << 10;
/// The accepted versions. The older ones predate the name LFS.
const VERSIONS: [&str; 3] = [
    "https://git-lfs.github.com/spec/v1",
    "https://hawser.github.com/spec/v1",
    "http://git-media.io/v/2",
];
/// The words by which git-lfs recognizes a pointer's version.
const MARKS: [&str; 3] = ["git-lfs", "hawser", "git-media"];

/// The pointer that a commit stores in place of a file.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LfsPointer {
    /// Lower-case hexadecimal SHA-256 of the file.
    pub oid: String,
    /// The file's size in bytes.
    pub size: u64,
}

/// Why a pointer cannot be resolved.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LfsPointerError {
    /// A program of the repository's authors transformed the file.
    #[error("its pointer needs a Git LFS extension; commit it without the extension")]
    Extension,
    /// It has a merge conflict, an unknown version or hash function, or a missing line.
    #[error("its pointer is damaged; commit the file again")]
    Damaged,
}

impl LfsPointer {
    /// Parses a pointer; `None` if the bytes are ordinary content.
    pub fn parse(bytes: &[u8]) -> Option<Result<LfsPointer, LfsPointerError>> {
        if bytes.len() > RESEMBLANCE_MAX {
            return None;
        }
        let text = String::from_utf8_lossy(bytes);
        // An editor may have added a byte order mark.
        let text = text.trim_start_matches('\u{feff}').trim();
        let lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
        let pairs: Vec<(&str, &str)> = lines
            .map(|line| line.split_once([' ', '\t']).unwrap_or((line, "")))
            .map(|(key, value)| (key, value.trim()))
            .collect();
        let values = |key_name: &str| -> Vec<&str> {
            let matches = pairs.iter().filter(|(key, _)| *key == key_name);
            matches.map(|(_, value)| *value).collect()
        };
        let (versions, oids, sizes) = (values("version"), values("oid"), values("size"));
        let is_marked = |version: &&str| MARKS.iter().any(|mark| version.contains(mark));
        if !versions.iter().any(is_marked) {
            return None;
        }
        if pairs.iter().any(|(key, _)| key.starts_with("ext-")) {
            return Some(Err(LfsPointerError::Extension));
        }
        let is_whole =
            text.len() < POINTER_MAX && pairs[0].0 == "version" && VERSIONS.contains(&pairs[0].1);
        let is_digest = |oid: &&str| oid.len() == 64 && oid.bytes().all(|b| b.is_ascii_hexdigit());
        let parts = match (&oids[..], &sizes[..]) {
            ([oid], [size]) if is_whole => {
                let oid = oid.strip_prefix("sha256:").filter(is_digest);
                oid.zip(size.parse::<u64>().ok())
            }
            _ => None,
        };
        let pointer = parts.map(|(oid, size)| LfsPointer {
            oid: oid.to_ascii_lowercase(),
            size,
        });
        Some(pointer.ok_or(LfsPointerError::Damaged))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OID: &str = "2cf24dba5fb0a30e26e83b2ac5b9e29e1b161e5c1fa7425e73043362938b9824";

    fn parse(text: &str) -> Option<Result<LfsPointer, LfsPointerError>> {
        LfsPointer::parse(text.as_bytes())
    }

    #[test]
    fn a_pointer_is_resolved_or_refused_but_never_taken_for_content() {
        let plain = format!("version {}\noid sha256:{OID}\nsize 5\n", VERSIONS[0]);
        let found = LfsPointer {
            oid: OID.to_owned(),
            size: 5,
        };
        for text in [
            plain.replace(VERSIONS[0], VERSIONS[1]),
            plain.replace(VERSIONS[0], VERSIONS[2]),
            format!("\n{plain}"),
            format!("{plain}\n\n"),
            format!("\u{feff}{plain}"),
            plain.replace('\n', " \n"),
            plain.replace('\n', "\r\n"),
            plain.replace('\n', "\n\n"),
            plain.trim_end().to_owned(),
        ] {
            assert_eq!(parse(&text), Some(Ok(found.clone())), "{text:?}");
        }
        let extended = plain.replace("oid", "ext-0-zip sha256:00\noid");
        assert_eq!(parse(&extended), Some(Err(LfsPointerError::Extension)));
        for text in [
            format!("<<<<<<< ours\n{plain}=======\n{plain}>>>>>>> theirs\n"),
            format!("{plain}{}", "x y\n".repeat(300)),
            plain.replace("sha256", "sha512"),
            plain.replace("spec/v1", "spec/v2"),
            plain.replace("size 5", ""),
            plain.replace("size 5", "size -5"),
            plain[..60].to_owned(),
        ] {
            assert_eq!(parse(&text), Some(Err(LfsPointerError::Damaged)), "{text}");
        }
        for text in ["", "version 2\nsize 5\n", "Install git-lfs first.\n"] {
            assert_eq!(parse(text), None, "{text}");
        }
        assert_eq!(LfsPointer::parse(&[0xff; 80]), None);
    }
}
