//! The text of a Dockerfile or a `.dockerignore`.

use oast_model::document::text::{self, TextError};

use crate::lines::split_instructions;

/// Decodes a file. As in Docker, its comments may have any encoding.
pub fn decode_dockerfile(bytes: &[u8]) -> Result<String, TextError> {
    let error = match text::decode(bytes.to_vec()) {
        Err(error @ TextError::Byte { .. }) => error,
        decoded => return decoded,
    };
    let mut repaired = Vec::with_capacity(bytes.len());
    for line in bytes.split_inclusive(|byte| *byte == b'\n') {
        let lossy = String::from_utf8_lossy(line);
        let start = lossy.trim_start_matches(['\u{feff}', ' ', '\t']);
        repaired.extend_from_slice(match start.starts_with('#') {
            true => lossy.as_bytes(),
            false => line,
        });
    }
    let decoded = text::decode(repaired)?;
    // In a heredoc, such a line is content, which must not change.
    let lines = split_instructions("", &decoded).map_or_else(|_| Vec::new(), |(_, lines)| lines);
    let mut heredocs = lines.iter().flat_map(|line| &line.heredocs);
    match heredocs.any(|content| content.contains(char::REPLACEMENT_CHARACTER)) {
        true => Err(error),
        false => Ok(decoded),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_comments_may_have_another_encoding() {
        let decoded = decode_dockerfile(b"# caf\xe9\nFROM a\n  # \xff\n").unwrap();
        assert_eq!(decoded.lines().nth(1), Some("FROM a"));
        let refused = decode_dockerfile(b"# caf\xe9\nFROM a\nENV A=\xe9\n");
        assert!(matches!(refused, Err(TextError::Byte { line: 3, .. })));
        assert!(decode_dockerfile(b"FROM a\nCOPY <<E /a\n# \xe9\nE\n").is_err());
    }
}
