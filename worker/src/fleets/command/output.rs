//! Splits a command's output into log lines, and finds the line that explains a failure.

use std::collections::VecDeque;

use oast_artifacts::LogStream;
use oast_guest_protocol::cause;
use oast_model::terminal;

use crate::runner::log::TaskLog;

/// A longer line is split.
const LINE_BYTES_MAX: usize = 16 << 10;
/// The number of final lines in which the error is searched for.
const LAST_LINES: usize = 200;
/// The length of an error line in a reason.
const SUMMARY_CHARS_MAX: usize = 300;

/// The output that an attempt has received. The daemon has masked its secrets.
pub(super) struct CommandOutput<'a> {
    log: &'a TaskLog,
    bytes: u64,
    partial: Vec<u8>,
    last: VecDeque<String>,
}

impl<'a> CommandOutput<'a> {
    pub(super) fn new(log: &'a TaskLog) -> CommandOutput<'a> {
        CommandOutput {
            log,
            bytes: 0,
            partial: Vec::new(),
            last: VecDeque::new(),
        }
    }

    /// The number of bytes received.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn push(&mut self, data: &[u8]) {
        self.bytes += data.len() as u64;
        for byte in data {
            if *byte == b'\n' {
                self.end_line();
                continue;
            }
            if self.partial.len() == LINE_BYTES_MAX {
                self.end_line();
            }
            self.partial.push(*byte);
        }
    }

    /// Writes a last line that has no line break.
    pub(super) fn flush(&mut self) {
        if !self.partial.is_empty() {
            self.end_line();
        }
    }

    fn end_line(&mut self) {
        let line = self.partial.strip_suffix(b"\r").unwrap_or(&self.partial);
        self.log.line(0, LogStream::Stdout, line);
        if self.last.len() == LAST_LINES {
            self.last.pop_front();
        }
        let text = String::from_utf8_lossy(line).into_owned();
        self.last.push_back(text);
        self.partial.clear();
    }

    pub(super) fn error_line(&mut self) -> String {
        let output = self.last.make_contiguous().join("\n");
        sanitize_for_ledger(&cause::error_line(&output).unwrap_or_default())
    }
}

/// A text from an instance as the ledger stores it: short and without control characters.
pub(super) fn sanitize_for_ledger(text: &str) -> String {
    let plain = terminal::plain_text(text);
    let chars = plain.trim().chars().take(SUMMARY_CHARS_MAX);
    chars
        .map(|c| if c.is_control() { ' ' } else { c })
        .collect()
}
