//! The text of a file, in the encodings that editors and shells save.
//!
//! UTF-8 and UTF-16 are accepted, with or without a byte order mark: PowerShell's `>` writes
//! UTF-16, and YAML requires both. Other encodings would have to be guessed, so they are rejected
//! with the offending position.

/// Why a file is not read as text.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TextError {
    /// The file is UTF-16, but its consumer accepts only UTF-8.
    #[error("it is saved as UTF-16: save it as UTF-8")]
    Utf16,
    /// The file starts as UTF-16 but is invalid later.
    #[error("it looks like UTF-16 but contains invalid bytes: save it as UTF-8")]
    Damaged,
    /// The file is UTF-32, which no current tool writes.
    #[error("it is saved as UTF-32: save it as UTF-8")]
    Utf32,
    /// It is compressed.
    #[error("it is compressed (gzip): commit the uncompressed file")]
    Gzip,
    /// The file has a legacy encoding, or is not text.
    #[error("line {line}, column {column} is not UTF-8 (byte 0x{byte:02x}): save it as UTF-8")]
    Byte {
        /// The line, counted from 1.
        line: usize,
        /// The column in characters, counted from 1.
        column: usize,
        /// The first invalid byte.
        byte: u8,
    },
}

/// Which half of a UTF-16 unit comes first.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ByteOrder {
    Big,
    Little,
}

/// Detects UTF-16 and returns the bytes without the byte order mark. Without a mark, detection
/// relies on the first character being ASCII, so that one of its bytes is zero.
fn detect_utf16(bytes: &[u8]) -> Option<(&[u8], ByteOrder)> {
    match bytes {
        [0xff, 0xfe, rest @ ..] => Some((rest, ByteOrder::Little)),
        [0xfe, 0xff, rest @ ..] => Some((rest, ByteOrder::Big)),
        [first, 0, ..] if *first != 0 => Some((bytes, ByteOrder::Little)),
        [0, second, ..] if *second != 0 => Some((bytes, ByteOrder::Big)),
        _ => None,
    }
}

fn is_utf32(bytes: &[u8]) -> bool {
    matches!(
        bytes,
        [0xff, 0xfe, 0, 0, ..]
            | [0, 0, 0xfe, 0xff, ..]
            | [0, 0, 0, 1..=255, ..]
            | [1..=255, 0, 0, 0, ..]
    )
}

/// Decodes one of the farm's own files and strips its byte order mark.
///
/// # Errors
/// [`TextError`].
pub fn decode(bytes: Vec<u8>) -> Result<String, TextError> {
    if is_utf32(&bytes) {
        return Err(TextError::Utf32);
    }
    let Some((units, order)) = detect_utf16(&bytes) else {
        let text = decode_utf8(bytes)?;
        return Ok(match text.strip_prefix('\u{feff}') {
            Some(rest) => rest.to_owned(),
            None => text,
        });
    };
    if units.len() % 2 == 1 {
        return Err(TextError::Damaged);
    }
    let units = units.as_chunks::<2>().0.iter().map(|unit| match order {
        ByteOrder::Big => u16::from_be_bytes([unit[0], unit[1]]),
        ByteOrder::Little => u16::from_le_bytes([unit[0], unit[1]]),
    });
    let text: Result<String, _> = char::decode_utf16(units).collect();
    text.map_err(|_| TextError::Damaged)
}

/// Decodes a file for another program that accepts only UTF-8. A byte order mark is kept.
///
/// # Errors
/// [`TextError`].
pub fn decode_utf8(bytes: Vec<u8>) -> Result<String, TextError> {
    if bytes.starts_with(&[0x1f, 0x8b]) {
        return Err(TextError::Gzip);
    }
    // UTF-16 without a mark may also be valid UTF-8, with a zero after each letter.
    if detect_utf16(&bytes).is_some() {
        return Err(TextError::Utf16);
    }
    String::from_utf8(bytes).map_err(|error| {
        let valid = error.utf8_error().valid_up_to();
        let bytes = error.into_bytes();
        let before = String::from_utf8_lossy(&bytes[..valid]);
        let line = before.rsplit('\n').next().unwrap_or_default();
        TextError::Byte {
            line: before.matches('\n').count() + 1,
            column: line.chars().count() + 1,
            byte: bytes.get(valid).copied().unwrap_or_default(),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "name: für\n";

    fn units(text: &str, order: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(order).collect()
    }

    #[test]
    fn what_powershell_and_notepad_save_is_the_same_text() {
        let marked = format!("\u{feff}{TEXT}");
        for bytes in [
            TEXT.as_bytes().to_vec(),
            marked.as_bytes().to_vec(),
            units(TEXT, u16::to_le_bytes),
            units(TEXT, u16::to_be_bytes),
            units(&marked, u16::to_le_bytes),
            units(&marked, u16::to_be_bytes),
        ] {
            assert_eq!(decode(bytes.clone()).as_deref(), Ok(TEXT), "{bytes:?}");
        }
        assert_eq!(decode(Vec::new()).as_deref(), Ok(""));
        assert_eq!(decode(b"x".to_vec()).as_deref(), Ok("x"));
    }

    #[test]
    fn another_encoding_is_refused_with_the_place_that_shows_it() {
        let latin = b"a: b\nname: f\xfcr\n".to_vec();
        let why = decode(latin).expect_err("it is Latin-1");
        assert_eq!(
            why.to_string(),
            "line 2, column 8 is not UTF-8 (byte 0xfc): save it as UTF-8"
        );
        assert_eq!(decode(b"\xff\xfea".to_vec()), Err(TextError::Damaged));
        assert_eq!(
            decode(b"\xff\xfe\x00\xd8".to_vec()),
            Err(TextError::Damaged)
        );
        assert_eq!(decode(b"a\0\0\0".to_vec()), Err(TextError::Utf32));
        assert_eq!(decode(b"\x1f\x8b\x08".to_vec()), Err(TextError::Gzip));
        assert_eq!(
            decode_utf8(units("\u{feff}a: ü", u16::to_le_bytes)),
            Err(TextError::Utf16)
        );
    }
}
