//! Extracts a server's own explanation from an error response.

use http::StatusCode;
use oast_daemon::secret::redact_urls;
use serde_json::Value;

/// Maximum length of an explanation, in characters.
const EXPLANATION_MAX: usize = 300;
/// Where JSON APIs put their message, best first.
const MESSAGE_FIELDS: [&str; 7] = [
    "/error_description",
    "/error/message",
    "/message",
    "/errors/0/message",
    "/detail",
    "/error",
    "/title",
];

/// The message of a JSON or XML body, the title of an HTML page, or a plain text, made
/// [`printable_line`]. `None` if the body says no more than the status.
#[must_use]
pub fn explain_response(status: StatusCode, body: &[u8]) -> Option<String> {
    explain_without(status, body, &[])
}

/// Like [`explain_response`], and masks `secrets`, because servers quote credentials that they reject.
pub(crate) fn explain_without(status: StatusCode, body: &[u8], secrets: &[&str]) -> Option<String> {
    // A body that was cut off may end within a character, so only leading text is required.
    let text = body.utf8_chunks().next()?.valid().trim();
    let mut message = match text.chars().next()? {
        // Other fields are not shown, since they may hold tokens.
        '{' | '[' => json_message(text)?,
        '<' => element_text(text, "title").or_else(|| element_text(text, "message"))?,
        _ if text.contains('\0') => return None,
        _ => text.to_owned(),
    };
    for secret in secrets {
        message = message.replace(secret, "***");
    }
    let message = printable_line(&message);
    let phrase = message.trim_start_matches(status.as_str()).trim();
    let is_status = phrase.eq_ignore_ascii_case(status.canonical_reason().unwrap_or_default());
    (!is_status && !phrase.is_empty()).then_some(message)
}

/// Reduces untrusted text to one short line without control characters or credentials in URLs.
#[must_use]
pub fn printable_line(text: &str) -> String {
    let is_bidi = |c: char| matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    let text = redact_urls(text);
    let words = text.split(|c: char| c.is_whitespace() || c.is_control() || is_bidi(c));
    let line = words
        .filter(|word| !word.is_empty())
        .collect::<Vec<_>>()
        .join(" ");
    match line.char_indices().nth(EXPLANATION_MAX) {
        Some((end, _)) => format!("{}...", &line[..end]),
        None => line,
    }
}

fn json_message(text: &str) -> Option<String> {
    let document: Value = serde_json::from_str(text).ok()?;
    let field = |pointer: &&str| document.pointer(pointer)?.as_str();
    let message = MESSAGE_FIELDS.iter().find_map(field)?;
    // GitHub's message is only "Validation Failed".
    Some(
        match field(&"/errors/0/message").filter(|cause| *cause != message) {
            Some(cause) => format!("{message}: {cause}"),
            None => message.to_owned(),
        },
    )
}

/// The text of the first element with this lower-case name.
fn element_text(markup: &str, name: &str) -> Option<String> {
    let tag = format!("<{name}>");
    let start = markup.to_ascii_lowercase().find(&tag)? + tag.len();
    let text = markup[start..].split('<').next()?;
    // Redaction must see the separators of a signed URL.
    Some(text.replace("&amp;", "&"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn forbidden(body: &str) -> Option<String> {
        explain_response(StatusCode::FORBIDDEN, body.as_bytes())
    }

    #[test]
    fn the_message_is_found_in_each_kind_of_body() {
        for body in [
            r#"{"message":"Quota used up."}"#,
            r#"{"error":{"code":"Q","message":"Quota used up."}}"#,
            r#"{"error":"denied","error_description":"Quota used up."}"#,
            r#"{"errors":[{"message":"Quota used up."}]}"#,
            "<html><head><TITLE>Quota used up.</TITLE><body>Long text",
            "<?xml version=\"1.0\"?><Error><Message>Quota used up.</Message></Error>",
            "Quota\r\n  used up.\n",
        ] {
            assert_eq!(forbidden(body).as_deref(), Some("Quota used up."), "{body}");
        }
    }

    #[test]
    fn a_general_message_is_followed_by_its_first_cause() {
        let body = r#"{"message":"Validation Failed","errors":[{"message":"Too many hooks"}]}"#;
        assert_eq!(
            forbidden(body).unwrap(),
            "Validation Failed: Too many hooks"
        );
    }

    #[test]
    fn a_body_without_a_message_explains_nothing() {
        for body in [
            "",
            "Forbidden",
            "<title>403 Forbidden</title>",
            r#"{"token":"t"}"#,
            "a\0b",
        ] {
            assert_eq!(forbidden(body), None, "{body}");
        }
    }

    #[test]
    fn an_explanation_is_short_inert_and_redacted() {
        let body = r#"{"message":"\u001b[2Jsee\u202e https://u:pw@h/x?sig=abc\u009b"}"#;
        assert_eq!(forbidden(body).unwrap(), "[2Jsee https://***@h/x?sig=***");
        let long = forbidden(&"é".repeat(5000)).unwrap();
        assert_eq!(long.chars().count(), EXPLANATION_MAX + "...".len());
    }
}
