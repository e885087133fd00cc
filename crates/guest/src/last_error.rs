//! Remembers the error line that best explains what the services are doing wrong now.

use oast_guest_protocol::cause;

use crate::mask::SecretMask;

/// How long a line is reported.
const RECENT_MS: u64 = 60_000;
/// The most bytes of a reported line.
const LINE_MAX: usize = 1024;

/// The latest error line. It is masked only when it is read, because errors come in floods.
#[derive(Default)]
pub(crate) struct LastError(Option<WrittenLine>);

struct WrittenLine {
    at_ms: u64,
    priority: u8,
    message: Vec<u8>,
    is_echo: bool,
}

impl LastError {
    /// Keeps an error line. That of an access log does not replace the exception that caused it.
    pub(crate) fn record(&mut self, now_ms: u64, priority: u8, message: Vec<u8>) {
        let start = &message[..message.len().min(LINE_MAX)];
        let is_echo = cause::is_echo(&String::from_utf8_lossy(start));
        if !is_echo || self.recent(now_ms).is_none_or(|line| line.is_echo) {
            self.0 = Some(WrittenLine {
                at_ms: now_ms,
                priority,
                message,
                is_echo,
            });
        }
    }

    pub(crate) fn text(&self, now_ms: u64, mask: &SecretMask) -> Option<String> {
        let line = self.recent(now_ms)?;
        let masked = mask.line(&line.message, LINE_MAX);
        cause::journal_error_line([(line.priority, masked.as_str())])
    }

    fn recent(&self, now_ms: u64) -> Option<&WrittenLine> {
        let line = self.0.as_ref();
        line.filter(|line| now_ms.saturating_sub(line.at_ms) < RECENT_MS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_exception_outranks_its_access_line_for_a_minute_and_is_masked() {
        let mask = SecretMask::new([&b"walnut-7"[..]].into_iter());
        let access = r#"10.0.0.1 - "GET /cart HTTP/1.1" 500 12"#;
        let mut last = LastError::default();
        assert_eq!(last.text(0, &mask), None);
        last.record(
            10,
            6,
            b"\x1b]0;title\x07\x1b[31mKeyError\x1b]8;;\x1b\\: walnut-7".to_vec(),
        );
        last.record(20, 6, access.into());
        last.record(21, 6, "ERROR in app: Exception on /cart [GET]".into());
        assert_eq!(last.text(30, &mask).unwrap(), "KeyError: ***");
        assert_eq!(last.text(10 + RECENT_MS, &mask), None);
        last.record(10 + RECENT_MS, 6, access.into());
        assert_eq!(last.text(20 + RECENT_MS, &mask).unwrap(), access);
    }
}
