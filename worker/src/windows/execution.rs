//! The script that runs a hook, a job or the program of `oast fleet exec`, and its result.

use std::io::Read as _;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use oast_guest_protocol::{GuestCommand, GuestRunOutcome, ProcessEnd};
use oast_model::windows::{command_line, script_call};

use super::app::SERVICES;
use super::step::RUN;
use super::{ScriptKey, WindowsScript};

/// The exit code of the script in an instance without a release. It has started nothing.
pub const NO_RELEASE: u8 = 65;
/// Its exit code if the command has no result and no longer runs.
pub const INTERRUPTED: u8 = 66;
/// The bytes of a result that fit, sealed and in Base64, into the 4,096 that Azure keeps.
const PART_BYTES: u64 = 2_992;
/// The largest compressed result. Azure accepts about two further parts a minute for one VM.
const RESULT_BYTES: u64 = 32 * PART_BYTES;
/// The script keeps at most half as much of each stream.
const OUTPUT_BYTES_MAX: u64 = 65 << 20;

/// A command that an instance starts at most once.
#[derive(Clone, Debug)]
pub struct WindowsExecution {
    /// Identifies it in the instance, as a file name.
    pub operation: String,
    /// What it runs.
    pub command: GuestCommand,
    /// Its standard input.
    pub input: Vec<u8>,
    /// The time after which it is killed.
    pub timeout: Duration,
}

/// How a command ended, with its output. The release's secrets are masked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExecutionResult {
    /// How it ended.
    pub outcome: GuestRunOutcome,
    /// Its standard output.
    pub stdout: Vec<u8>,
    /// Its standard error.
    pub stderr: Vec<u8>,
}

/// The parts of a result that have arrived.
#[derive(Debug, Default)]
pub struct ResultParts(Vec<u8>);

impl WindowsExecution {
    /// The script that prints the next part. Only that of the first part can start the command.
    pub fn script(&self, parts: &ResultParts) -> WindowsScript {
        let key = ScriptKey::generate();
        let mut parameters = vec![
            ("Operation", (&self.operation).into()),
            ("Offset", (parts.0.len() as u64).into()),
            ("PartBytes", PART_BYTES.into()),
            ("NoRelease", u64::from(NO_RELEASE).into()),
            ("Interrupted", u64::from(INTERRUPTED).into()),
        ];
        if parts.0.is_empty() {
            parameters.extend([
                ("MayStart", true.into()),
                ("Seconds", self.timeout.as_secs().max(1).into()),
                ("ResultBytes", RESULT_BYTES.into()),
                ("StandardInput", key.seal(&STANDARD.encode(&self.input))),
            ]);
            parameters.extend(match &self.command {
                GuestCommand::Named(name) => [("Name", name.into()), ("Runner", RUN.into())],
                GuestCommand::Argv(argv) => {
                    let arguments = command_line(argv.get(1..).unwrap_or_default());
                    [
                        ("Program", key.seal(argv.first().map_or("", String::as_str))),
                        ("CommandLine", key.seal(&arguments)),
                    ]
                }
            });
        }
        let call = script_call(include_str!("scripts/execute.ps1"), &parameters);
        WindowsScript::new(&format!("{SERVICES}{call}"), Some(key))
    }
}

impl ResultParts {
    /// Adds the part that `script` has printed. Returns the result once it is complete.
    ///
    /// # Errors
    /// The output is not such a part.
    pub fn add(
        &mut self,
        script: &WindowsScript,
        output: &str,
    ) -> Result<Option<ExecutionResult>, &'static str> {
        let read = || {
            let (total, sealed) = output.trim().lines().last()?.split_once(' ')?;
            let total = total.parse().ok().filter(|total| *total <= RESULT_BYTES)?;
            let part = script.key.as_ref()?.open(sealed)?;
            (!part.is_empty()).then_some((total, part))
        };
        let (total, part) = read().ok_or("its script printed no part of a result")?;
        self.0.extend(part);
        if (self.0.len() as u64) < total {
            return Ok(None);
        }
        let result = parse_result(&std::mem::take(&mut self.0));
        result.map(Some).ok_or("its result is damaged")
    }
}

fn parse_result(compressed: &[u8]) -> Option<ExecutionResult> {
    let mut bytes = Vec::new();
    let mut reader = flate2::read::GzDecoder::new(compressed).take(OUTPUT_BYTES_MAX);
    reader.read_to_end(&mut bytes).ok()?;
    let (head, output) = bytes.split_at(memchr::memchr(b'\n', &bytes)? + 1);
    let words: Vec<&str> = std::str::from_utf8(head).ok()?.split_whitespace().collect();
    let [end, code, length] = words[..] else {
        return None;
    };
    let (stdout, mut stderr) = output.split_at_checked(length.parse().ok()?)?;
    let outcome = match end {
        "exited" => GuestRunOutcome::Ended(ProcessEnd::Code(code.parse().ok()?)),
        "timed-out" => GuestRunOutcome::TimedOut,
        "not-started" => {
            GuestRunOutcome::NotStarted(String::from_utf8_lossy(std::mem::take(&mut stderr)).into())
        }
        _ => return None,
    };
    Some(ExecutionResult {
        outcome,
        stdout: stdout.to_vec(),
        stderr: stderr.to_vec(),
    })
}
