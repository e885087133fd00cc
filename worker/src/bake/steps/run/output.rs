//! Copies a command's output to the log, and keeps its end for a failure's excerpt.

use std::collections::VecDeque;

use oast_artifacts::LogStream;
use oast_model::excerpt::excerpt;
use oast_sandbox::{Sandbox, SandboxError, SandboxExit};
use tokio::io::{AsyncRead, AsyncReadExt};

use super::StepCommand;
use super::failure::sandbox_failure;
use crate::runner::{AttemptError, TaskAttempt};
use crate::secret_forms::SecretForms;

/// Number of final output lines searched for a failure's error.
const TAIL_LINES: usize = 2000;
/// Maximum total size of those lines.
const TAIL_BYTES: usize = 1 << 20;
/// Longer output lines are split.
const LINE_MAX: usize = 16 << 10;

/// The last lines of output, of which a failure shows some.
pub(super) struct OutputTail {
    lines: VecDeque<String>,
    bytes: usize,
    most: usize,
}

impl OutputTail {
    pub(super) fn new(most: usize) -> OutputTail {
        OutputTail {
            lines: VecDeque::new(),
            bytes: 0,
            most,
        }
    }

    pub(super) fn push(&mut self, line: &[u8]) {
        let line = String::from_utf8_lossy(line).trim_end().to_owned();
        self.bytes += line.len();
        self.lines.push_back(line);
        while self.lines.len() > TAIL_LINES || self.bytes > TAIL_BYTES {
            let dropped_line = self.lines.pop_front();
            self.bytes -= dropped_line.map_or(0, |line| line.len());
        }
    }

    pub(super) fn into_excerpt(mut self) -> Vec<String> {
        excerpt(self.lines.make_contiguous(), self.most)
    }
}

/// Copies output to the log until the command has ended.
pub(super) async fn stream_to_log(
    attempt: &TaskAttempt,
    order: StepCommand<'_>,
    sandbox: &mut Sandbox,
    tail: &mut OutputTail,
) -> Result<SandboxExit, AttemptError> {
    let mut output = LineReader::new(sandbox.stdout.take());
    let read = |err: std::io::Error| {
        AttemptError::errored(format!("cannot read the step's output: {err}"))
    };
    while !output.ended() {
        let line = output.next(attempt.log.masks()).await;
        let line = line
            .map_err(read)?
            .and_then(|line| match order.found.reads {
                Some(reads) => reads(&line),
                None => Some(line),
            });
        if let Some(line) = line {
            attempt
                .log
                .line(order.label.number, LogStream::Stdout, &line);
            // The excerpt shortens lines, which could leave half of a secret unmasked.
            tail.push(&attempt.log.masks().mask(&line));
        }
    }
    sandbox.wait().await.map_err(|err| match err {
        // A booted system starts the command after the sandbox has reported its start.
        SandboxError::Setup(_) => sandbox_failure(order, &err),
        err => AttemptError::error(&err),
    })
}

/// Splits a byte stream into lines of bounded length. Cancel-safe.
struct LineReader<R> {
    stream: Option<R>,
    buffer: Vec<u8>,
}

impl<R: AsyncRead + Unpin> LineReader<R> {
    fn new(stream: Option<R>) -> Self {
        LineReader {
            stream,
            buffer: Vec::new(),
        }
    }

    fn ended(&self) -> bool {
        self.stream.is_none() && self.buffer.is_empty()
    }

    /// The next line, without its terminator; `None` at the end of the stream. A long line is never
    /// split inside one of the `secrets`.
    async fn next(&mut self, secrets: &SecretForms) -> std::io::Result<Option<Vec<u8>>> {
        loop {
            if let Some(end) = self.buffer.iter().position(|byte| *byte == b'\n') {
                let mut line: Vec<u8> = self.buffer.drain(..=end).collect();
                line.pop();
                if line.last() == Some(&b'\r') {
                    line.pop();
                }
                return Ok(Some(line));
            }
            let Some(stream) = &mut self.stream else {
                let rest = std::mem::take(&mut self.buffer);
                return Ok((!rest.is_empty()).then_some(rest));
            };
            if let Some(end) = secrets.split_point(&self.buffer, LINE_MAX) {
                return Ok(Some(self.buffer.drain(..end).collect()));
            }
            // `read_buf` loses nothing when it is dropped before it is ready.
            if stream.read_buf(&mut self.buffer).await? == 0 {
                self.stream = None;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn output_comes_line_by_line_and_its_rest_at_the_end() {
        let text: &[u8] = b"one\r\ntwo\n\nrest";
        let mut lines = LineReader::new(Some(text));
        let mut seen = Vec::new();
        while !lines.ended() {
            seen.extend(lines.next(&SecretForms::default()).await.unwrap());
        }
        assert_eq!(seen, [&b"one"[..], b"two", b"", b"rest"]);
    }

    #[tokio::test]
    async fn a_secret_across_the_length_limit_is_masked() {
        let secrets = SecretForms::for_logs(["hunter2-and-more"].into_iter());
        for before in LINE_MAX - 17..=LINE_MAX {
            let head = format!("{}hunter2-", ".".repeat(before));
            let rest = format!("and-more{}", ".".repeat(100));
            let mut lines = LineReader::new(Some(head.as_bytes().chain(rest.as_bytes())));
            let mut shown = Vec::new();
            while let Some(line) = lines.next(&secrets).await.unwrap() {
                shown.extend(secrets.mask(&line));
            }
            assert_eq!(String::from_utf8(shown).unwrap().replace('.', ""), "***");
        }
    }
}
