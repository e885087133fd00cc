//! Output formats: text for users, JSON for programs, names for shell scripts.
//!
//! Results go to standard output, everything else to standard error. Untrusted text (log lines,
//! commit subjects, reasons) is stripped of control sequences, except colours in logs. `anstream`
//! disables colours without a terminal or when NO_COLOR is set.

mod layout;

use std::fmt::Write as _;
use std::io::{self, IsTerminal, Write};

use clap::{Args, ValueEnum};
use oast_daemon::clock::{Clock, SystemClock};
use oast_daemon::config::process_env;
use oast_daemon::exit::ProcessExit;
use oast_model::terminal::{self, LinePiece};
use serde::Serialize;

use crate::fail::CliError;
pub use crate::sanitize::{inline_text, refusal_text, strip_control_sequences};
pub use layout::{
    ColumnRules, adapt_to_terminal, format_facts, format_table, is_narrower_than, prefixed_line,
    table_with,
};

/// Output format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum OutputFormat {
    /// Human-readable text.
    #[default]
    Text,
    /// Text with all columns and no truncation.
    Wide,
    /// One JSON value.
    Json,
    /// The same value as YAML.
    Yaml,
    /// One JSON value per line, for each list item or watch event.
    Jsonl,
    /// Only names or IDs, one per line.
    Name,
}

/// The flag of commands that print a result.
#[derive(Args, Clone, Copy, Debug, Default)]
pub struct OutputArgs {
    /// Output format: text, wide, json, yaml, jsonl or name
    #[arg(short = 'o', long = "output", global = true, value_enum, hide_possible_values = true, value_name = "FORMAT", default_value_t = OutputFormat::Text)]
    pub format: OutputFormat,
}

impl OutputArgs {
    /// Prints a single object.
    pub fn one<T: Serialize>(
        self,
        name: &str,
        value: &T,
        text: impl FnOnce() -> String,
    ) -> io::Result<()> {
        let mut out = anstream::stdout().lock();
        match self.format {
            OutputFormat::Text | OutputFormat::Wide => out.write_all(text().as_bytes())?,
            OutputFormat::Json => writeln!(out, "{}", to_json(value, true)?)?,
            OutputFormat::Yaml => out.write_all(to_yaml(value)?.as_bytes())?,
            OutputFormat::Jsonl => writeln!(out, "{}", to_json(value, false)?)?,
            OutputFormat::Name => writeln!(out, "{}", strip_control_sequences(name))?,
        }
        out.flush()
    }

    /// Prints a list. For an empty list it prints a message to standard error, so that the result
    /// is not mistaken for no output.
    pub fn list<T: Serialize>(
        self,
        items: &[T],
        name: impl Fn(&T) -> &str,
        empty: &str,
        text: impl FnOnce(&[T]) -> String,
    ) -> io::Result<()> {
        let mut out = anstream::stdout().lock();
        match self.format {
            OutputFormat::Text | OutputFormat::Wide if items.is_empty() => print_note(empty),
            OutputFormat::Text | OutputFormat::Wide => out.write_all(text(items).as_bytes())?,
            OutputFormat::Json => writeln!(out, "{}", to_json(&items, true)?)?,
            OutputFormat::Yaml => out.write_all(to_yaml(&items)?.as_bytes())?,
            OutputFormat::Jsonl => {
                for item in items {
                    writeln!(out, "{}", to_json(item, false)?)?;
                }
            }
            OutputFormat::Name => {
                for item in items {
                    writeln!(out, "{}", strip_control_sequences(name(item)))?;
                }
            }
        }
        out.flush()
    }

    /// Whether the format is human-readable.
    pub fn is_text(self) -> bool {
        matches!(self.format, OutputFormat::Text | OutputFormat::Wide)
    }

    /// The format for an endless stream: single-document formats become one value per line.
    pub fn streaming(self) -> OutputArgs {
        match self.format {
            OutputFormat::Json | OutputFormat::Yaml => OutputArgs {
                format: OutputFormat::Jsonl,
            },
            _ => self,
        }
    }
}

fn to_yaml<T: Serialize + ?Sized>(value: &T) -> io::Result<String> {
    let value = serde_json::to_value(value).map_err(io::Error::other)?;
    Ok(oast_model::document::print::to_yaml(&value))
}

fn to_json<T: Serialize + ?Sized>(value: &T, pretty: bool) -> io::Result<String> {
    let text = if pretty {
        serde_json::to_string_pretty(value)
    } else {
        serde_json::to_string(value)
    };
    text.map_err(io::Error::other)
}

/// Prints a line to standard error.
pub fn print_note(text: impl AsRef<str>) {
    // Ignore errors, because the terminal may be gone.
    let _ = writeln!(anstream::stderr().lock(), "{}", text.as_ref());
}

/// The text, or `-` for a table cell without a value.
pub fn or_dash(text: &str) -> String {
    if text.is_empty() { "-" } else { text }.to_owned()
}

/// What remains visible of a program's output: of an overwritten line, only its last state.
pub fn output_lines(text: &str) -> String {
    text.split('\n')
        .map(terminal::plain_text)
        .collect::<Vec<_>>()
        .join("\n")
}

/// The line's final visible content, keeping colours and stripping all other control sequences.
pub fn sanitize_keeping_colours(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for piece in terminal::split_pieces(text) {
        match piece {
            LinePiece::Text(text) => out.push_str(text),
            LinePiece::Look(codes) => {
                // Writing to a string does not fail.
                let _ = write!(out, "\u{1b}[{codes}m");
            }
        }
    }
    out
}

/// The current time in Unix milliseconds.
pub fn now_ms() -> u64 {
    SystemClock.wall().as_millis()
}

/// The time up to which ages are counted. `OAST_TEST_NOW_MS` fixes it for snapshots of the output.
fn display_time_ms() -> u64 {
    let fixed = process_env("OAST_TEST_NOW_MS").and_then(|text| text.parse().ok());
    fixed.unwrap_or_else(now_ms)
}

/// Formats a duration: `850ms`, `4.2s`, `3m05s`, `2h10m`, `5d`.
pub fn format_duration_ms(ms: u64) -> String {
    let seconds = ms / 1000;
    match ms {
        0..1000 => format!("{ms}ms"),
        1000..60_000 => format!("{}.{}s", seconds, ms % 1000 / 100),
        60_000..3_600_000 => format!("{}m{:02}s", seconds / 60, seconds % 60),
        3_600_000..172_800_000 => format!("{}h{:02}m", seconds / 3600, seconds % 3600 / 60),
        _ => format!("{}d", seconds / 86_400),
    }
}

/// Formats how long ago a time was; empty for an unset time.
pub fn format_time_ago(at_ms: u64) -> String {
    match at_ms {
        0 => String::new(),
        at => format!("{} ago", format_age(display_time_ms().saturating_sub(at))),
    }
}

/// Formats an age, less precisely than a duration: `4s`, `3m`, `2h`, `2h10m`, `5d`.
fn format_age(ms: u64) -> String {
    match ms {
        0..60_000 => format!("{}s", ms / 1000),
        60_000..3_600_000 => format!("{}m", ms / 60_000),
        _ => format_duration_ms(ms).replace("h00m", "h"),
    }
}

/// Formats how long something took; empty until it has ended.
pub fn format_took(from_ms: u64, to_ms: u64) -> String {
    match to_ms {
        0 => String::new(),
        _ => format_elapsed(from_ms, to_ms),
    }
}

/// Formats the duration between two times, or until now if the end is unset.
pub fn format_elapsed(from_ms: u64, to_ms: u64) -> String {
    let to = if to_ms == 0 { display_time_ms() } else { to_ms };
    if from_ms == 0 {
        String::new()
    } else {
        format_duration_ms(to.saturating_sub(from_ms))
    }
}

/// Formats a byte count with a binary unit.
pub fn format_bytes(count: u64) -> String {
    const UNITS: [&str; 4] = ["KiB", "MiB", "GiB", "TiB"];
    if count < 1024 {
        return format!("{count} B");
    }
    let mut value = count as f64 / 1024.0;
    let mut unit = 0;
    while value >= 1023.95 && unit + 1 < UNITS.len() {
        value /= 1024.0;
        unit += 1;
    }
    format!("{value:.1} {}", UNITS[unit])
}

/// `1 file`, `2 files`.
pub fn format_count(number: usize, noun: &str) -> String {
    if number == 1 {
        format!("1 {noun}")
    } else {
        format!("{number} {noun}s")
    }
}

/// The state of a run or rollout. Members of earlier versions send only the phase.
pub fn state_or_phase<'a>(
    status: Option<&'a oast_proto::v1::StatusSummary>,
    phase: &'a str,
) -> &'a str {
    status.map_or(phase, |status| &status.state)
}

/// Formats a phase with a symbol, so that it stands out at a glance.
pub fn format_phase(word: &str) -> String {
    let (colour, sign) = match word {
        "succeeded" | "done" | "passed" | "healthy" | "recovered" => (32, "\u{2714}"),
        "failed" | "errored" | "rolled_back" | "unhealthy" | "down" | "job_failed" => {
            (31, "\u{2716}")
        }
        "cancelled" | "skipped" => (33, "-"),
        "paused" | "awaiting_approval" | "stalled" | "frozen" | "failing" | "degraded" => (33, "!"),
        "pending" | "waiting" | "planned" | "not run" => (2, "."),
        _ => (36, ">"),
    };
    let sign = if crate::validate::supports_unicode() || sign.is_ascii() {
        sign
    } else if colour == 32 {
        "+"
    } else {
        "x"
    };
    format!("\u{1b}[{colour}m{sign} {}\u{1b}[0m", word.replace('_', " "))
}

/// Abbreviates a commit id, as Git does.
pub fn short_commit(commit: &str) -> &str {
    commit.get(..10).unwrap_or(commit)
}

/// Asks for confirmation before an irreversible action. Without a terminal, `--yes` is required.
pub fn confirm_action(question: &str, yes: bool) -> anyhow::Result<bool> {
    if yes {
        return Ok(true);
    }
    let Some(yes) = ask_yes_no(question)? else {
        return Err(CliError::usage(format!(
            "cannot ask for confirmation without a terminal: {question}"
        ))
        .hint("add --yes to confirm")
        .into());
    };
    if !yes {
        print_note("Nothing was changed.");
    }
    Ok(yes)
}

/// Whether a person can answer a question.
pub fn can_ask() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}

/// Asks a question whose default is no. None without a terminal.
pub fn ask_yes_no(question: &str) -> io::Result<Option<bool>> {
    if !can_ask() {
        return Ok(None);
    }
    let mut err = anstream::stderr().lock();
    write!(err, "{question} [y/N] ")?;
    err.flush()?;
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    let answer = answer.trim().to_ascii_lowercase();
    Ok(Some(matches!(answer.as_str(), "y" | "yes")))
}

/// The exit code when the user declines a confirmation.
pub const DECLINED: ProcessExit = ProcessExit::Interrupted;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_colours_pass_from_a_log_to_the_terminal() {
        assert_eq!(
            sanitize_keeping_colours("a\u{1b}[31mred\u{1b}[0m\tb"),
            "a\u{1b}[31mred\u{1b}[0m\tb"
        );
        assert_eq!(
            sanitize_keeping_colours("\u{1b}]0;t\u{7}x\u{1b}[2Jy\r"),
            "xy"
        );
        assert_eq!(
            sanitize_keeping_colours("10%\r\u{1b}[32m100%\r"),
            "\u{1b}[32m100%"
        );
        assert_eq!(sanitize_keeping_colours("\u{1b}["), "");
        assert_eq!(output_lines("10%\r100%\r\n\u{1b}[1mdone"), "100%\ndone");
        assert_eq!(
            strip_control_sequences("a\u{1b}[31mred\u{1b}[0m\u{202e}"),
            r"ared\u{202e}"
        );
    }

    #[test]
    fn durations_and_sizes_are_formatted_for_humans() {
        let spans = [
            (0, "0ms"),
            (4_250, "4.2s"),
            (185_000, "3m05s"),
            (7_800_000, "2h10m"),
            (432_000_000, "5d"),
        ];
        for (ms, text) in spans {
            assert_eq!(format_duration_ms(ms), text);
        }
        let ages = [4_250, 185_000, 3_610_000, 7_800_000].map(format_age);
        assert_eq!(ages, ["4s", "3m", "1h", "2h10m"]);
        for (n, text) in [
            (0, "0 B"),
            (1536, "1.5 KiB"),
            (1 << 30, "1.0 GiB"),
            ((1 << 20) - 1, "1.0 MiB"),
        ] {
            assert_eq!(format_bytes(n), text);
        }
    }
}
