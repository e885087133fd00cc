//! Decides which bytes of a piped value are the secret.

use oast_model::document::text;

const UTF8_MARK: &[u8] = b"\xef\xbb\xbf";
const CONVERTED: &str = "The value was converted to UTF-8 without a byte order mark. To store a \
    secret byte for byte, use `oast secret set --keep-newline`.";
const ENCODED: &str = "warning: the value looks like UTF-16 or has a byte order mark, and is not \
    converted; if it is a password, save it as plain UTF-8";
const HAS_CRLF: &str = "warning: the value has CRLF line endings, which are kept";
const SHORTENED: &str = "warning: the value is not UTF-8, and its final line break was removed; if \
    it is binary, use `oast secret set --keep-newline`";

/// The value to store, and what to tell the user about it.
pub(super) fn stored_value(value: Vec<u8>, is_exact: bool) -> (Vec<u8>, Option<&'static str>) {
    let has_mark = [UTF8_MARK, b"\xff\xfe", b"\xfe\xff"]
        .iter()
        .any(|mark| value.starts_with(mark));
    let decoded = text::decode(value.clone()).ok();
    let is_utf8 = decoded
        .as_ref()
        .is_some_and(|text| text.as_bytes() == value);
    if let Some(text) = decoded.filter(|_| !is_utf8) {
        // Random bytes are often valid UTF-16, but hardly ever of ASCII characters.
        let is_text = value.starts_with(UTF8_MARK)
            || 2 * text.chars().filter(char::is_ascii).count() >= text.chars().count();
        if has_mark && is_text && !is_exact && !has_control_bytes(text.as_bytes()) {
            return (without_line_break(text.into_bytes()), Some(CONVERTED));
        }
        return (value, (has_mark || is_text).then_some(ENCODED));
    }
    if value.contains(&0) || (!is_utf8 && has_control_bytes(&value)) {
        return (value, None);
    }
    if !is_utf8 && !is_exact && value.ends_with(b"\n") {
        return (without_line_break(value), Some(SHORTENED));
    }
    let value = if is_exact {
        value
    } else {
        without_line_break(value)
    };
    let has_crlf = value.windows(2).any(|pair| pair == b"\r\n");
    (value, has_crlf.then_some(HAS_CRLF))
}

fn has_control_bytes(bytes: &[u8]) -> bool {
    bytes
        .iter()
        .any(|byte| byte.is_ascii_control() && !byte.is_ascii_whitespace())
}

pub(super) fn without_line_break(mut value: Vec<u8>) -> Vec<u8> {
    if value.last() == Some(&b'\n') {
        value.pop();
        if value.last() == Some(&b'\r') {
            value.pop();
        }
    }
    value
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_from_windows_gives_the_clean_value_unless_it_is_to_be_exact() {
        let saved = "\u{feff}grüße\r\n";
        for bytes in [
            saved.as_bytes().to_vec(),
            saved.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            saved.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        ] {
            assert_eq!(
                stored_value(bytes.clone(), false),
                ("grüße".into(), Some(CONVERTED))
            );
            assert_eq!(stored_value(bytes.clone(), true), (bytes, Some(ENCODED)));
        }
    }

    #[test]
    fn binary_and_doubtful_values_stay_or_are_warned_of() {
        for (bytes, note) in [
            (&b"\x30\x82\x01\x9f\r\n"[..], None),
            (b"ab\0\n", None),
            (b"\xff\xfe\x91\x37\x55\n", Some(ENCODED)),
            (b"\0a\0b\0\n", Some(ENCODED)),
            (b"a\r\nb", Some(HAS_CRLF)),
        ] {
            assert_eq!(stored_value(bytes.to_vec(), false), (bytes.to_vec(), note));
        }
        let latin = stored_value(b"gr\xfcn\n".to_vec(), false);
        assert_eq!(latin, (b"gr\xfcn".to_vec(), Some(SHORTENED)));
    }
}
