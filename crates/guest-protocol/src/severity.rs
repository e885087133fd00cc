//! Recognizes the log lines that report an error.
//!
//! Services write everything at the journal's default priority, so the text must tell. The rules
//! look for the markers of common logging libraries, not for the word "error" anywhere.

/// Only the start of a line is examined.
const EXAMINED: usize = 1024;
const ERROR_LEVELS: [&str; 9] = [
    "error", "err", "fatal", "critical", "crit", "panic", "severe", "emerg", "alert",
];
const OTHER_LEVELS: [&str; 6] = ["trace", "debug", "info", "notice", "warn", "warning"];
const LEVEL_KEYS: [&str; 5] = ["level", "severity", "lvl", "levelname", "loglevel"];
const ERROR_MODULES: [&str; 4] = ["errors", "error", "exceptions", "exc"];
const PHRASES: [&str; 5] = [
    "Exception in thread ",
    "panicked at ",
    "PHP Fatal error",
    "PHP Parse error",
    "Segmentation fault",
];

/// Whether a message with this journal priority reports an error.
pub fn is_error(priority: u8, message: &[u8]) -> bool {
    let text = String::from_utf8_lossy(&message[..message.len().min(EXAMINED)]);
    priority <= 3
        || has_server_error_status(&text)
        || stated_level(&text).unwrap_or_else(|| names_exception(&text))
}

/// Whether the line's level is that of an error, if it states one.
pub(crate) fn stated_level(text: &str) -> Option<bool> {
    level_field(text).or_else(|| level_marker(text))
}

/// The words of a text, each with what precedes and follows it.
fn words_with_context(text: &str) -> impl Iterator<Item = (&str, &str, &str)> {
    let mut at = 0;
    std::iter::from_fn(move || {
        let is_word = |c: char| c.is_ascii_alphanumeric() || c == '_';
        let start = at + text[at..].find(is_word)?;
        at = text[start..]
            .find(|c| !is_word(c))
            .map_or(text.len(), |end| start + end);
        Some((&text[..start], &text[start..at], &text[at..]))
    })
}

fn is_among(word: &str, names: &[&str]) -> bool {
    names.iter().any(|name| word.eq_ignore_ascii_case(name))
}

/// `level=error`, `"level": "error"`, and pino's `"level":50`.
fn level_field(text: &str) -> Option<bool> {
    words_with_context(text).find_map(|(_, key, rest)| {
        let rest = is_among(key, &LEVEL_KEYS).then_some(rest)?;
        let value = rest.trim_start_matches('"').strip_prefix([':', '='])?;
        let (_, value, _) = words_with_context(value).next()?;
        match value.parse::<u32>() {
            Ok(number) => Some(matches!(number, 50 | 60)),
            Err(_) => Some(is_among(value, &ERROR_LEVELS)),
        }
    })
}

/// The first of `ERROR`, `[error]`, `[php:error]` and `error:`, or of the same for another level.
fn level_marker(text: &str) -> Option<bool> {
    words_with_context(text).find_map(|(before, word, after)| {
        // A color's escape sequence ends with digits and `m`, which join the word.
        let word = match word.split_once('m') {
            Some((code, word)) if code.parse::<u8>().is_ok() => word,
            _ => word,
        };
        let is_error = is_among(word, &ERROR_LEVELS);
        let is_marker = (is_error || is_among(word, &OTHER_LEVELS))
            && !before.ends_with(['/', '.', '=', '?', '&'])
            && (!word.contains(char::is_lowercase)
                || before.ends_with(['[', ':']) && after.starts_with(']')
                || after.starts_with(": "));
        is_marker.then_some(is_error)
    })
}

/// `KeyError: 'id'`, `java.io.IOException` and the like. Indented lines continue a stack trace.
fn names_exception(text: &str) -> bool {
    let is_exception = |(_, word, after): (&str, &str, &str)| {
        (word.ends_with("Error") || word.ends_with("Exception"))
            && (after.is_empty() || after.starts_with(':') || after.starts_with(" ["))
    };
    !text.starts_with([' ', '\t'])
        && (words_with_context(text).any(is_exception)
            || is_class_of_error_module(text)
            || PHRASES.iter().any(|it| text.contains(it)))
}

/// `psycopg2.errors.UndefinedTable: ...` and `shop.models.Order.DoesNotExist: ...`.
fn is_class_of_error_module(text: &str) -> bool {
    let name = text.split_once(": ").map_or("", |(name, _)| name);
    let (path, class) = name.rsplit_once('.').unwrap_or_default();
    let is_error_module = |module: &str| ERROR_MODULES.contains(&module);
    name.chars()
        .all(|c| c.is_alphanumeric() || "._".contains(c))
        && class.starts_with(char::is_uppercase)
        && (class == "DoesNotExist" || path.split('.').any(is_error_module))
}

/// An access log's `"GET / HTTP/1.1" 502`.
pub(crate) fn has_server_error_status(text: &str) -> bool {
    let status = text
        .split_once(" HTTP/")
        .and_then(|(_, rest)| rest.split(' ').nth(1));
    status.is_some_and(|status| matches!(status.parse(), Ok(500..=599_u16)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_markers_of_common_libraries_are_errors() {
        for line in [
            "2031-04-01 10:00:00,120 ERROR [orders] payment declined",
            "ERROR:root:no database",
            "\u{1b}[31mERROR\u{1b}[0m no database",
            "[2031-04-01 10:00:00 +0000] [71] [CRITICAL] WORKER TIMEOUT",
            "2031/04/01 10:00:00 [emerg] 9#9: bind() failed",
            "[Tue Apr 01] [php:error] [pid 9] Uncaught",
            r#"{"msg":"INFO missing","level":"error"}"#,
            r#"{"level":50,"msg":"lost"}"#,
            "ts=1 level=fatal msg=gone",
            "panic: runtime error: index out of range",
            "Error: connect ECONNREFUSED 127.0.0.1:5432",
            "Error [ERR_MODULE_NOT_FOUND]: no such package",
            "psycopg2.OperationalError: connection refused",
            "psycopg2.errors.UndefinedTable: relation does not exist",
            "shop.models.Order.DoesNotExist: no match",
            "Caused by: java.lang.NullPointerException",
            "thread 'main' panicked at src/main.rs:3:5:",
            r#"INFO: 10.0.0.1 - "GET /cart HTTP/1.1" 503 12"#,
        ] {
            assert!(is_error(6, line.as_bytes()), "{line}");
        }
        assert!(is_error(3, b"written with <3>"));
    }

    #[test]
    fn a_line_that_only_mentions_errors_is_not_an_error() {
        for line in [
            "finished with 0 errors",
            "no error was found",
            "com.example.Service: started",
            "gunicorn.error: Booting worker",
            "INFO retrying after error: timeout",
            r#"{"level":"info","msg":"ERROR pages loaded"}"#,
            r#"{"level":30,"error":null}"#,
            r#"10.0.0.1 - "GET /ERROR?level HTTP/1.1" 200 500"#,
            "ERROR_PAGE is unset",
            "    except KeyError:",
            "größe überschritten",
            "",
        ] {
            assert!(!is_error(6, line.as_bytes()), "{line}");
        }
    }
}
