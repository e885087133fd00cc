//! Prints and follows the logs of a fleet's instances.

use std::io::Write as _;

use oast_daemon::exit::ProcessExit;
use oast_proto::v1;
use serde::Serialize;

use crate::command::fleets::evidence::log_text;
use crate::command::runs::follow::{FollowEnd, FollowEvent, StreamFollower};
use crate::command::runs::run::parse_time_ms;
use crate::context::ConnectArgs;
use crate::fail::CliError;
use crate::json;
use crate::output::{OutputArgs, OutputFormat, print_note, strip_control_sequences};

/// Past lines if neither their number nor a start is given.
const TAIL: u32 = 100;

/// Arguments of `oast fleet logs`.
#[derive(Debug, clap::Args)]
pub struct FleetLogsArgs {
    /// Fleet name
    pub fleet: String,
    /// Print new lines until Ctrl-C, including those of new instances
    #[arg(short, long)]
    pub follow: bool,
    /// Number of past lines, at most 10000 [default: 100, or 10000 with --since]
    #[arg(short = 'n', long, value_name = "N")]
    pub tail: Option<u32>,
    #[command(flatten)]
    pub filters: FleetLogFilters,
}

/// The options that only a fleet's log has.
#[derive(Clone, Debug, Default, PartialEq, Eq, clap::Args)]
pub struct FleetLogFilters {
    /// Only this instance, such as a-0; may be repeated
    #[arg(long = "instance", value_name = "INSTANCE")]
    instances: Vec<String>,
    /// Only this service, or a systemd unit such as ssh.service; may be repeated
    #[arg(short, long = "unit", value_name = "UNIT")]
    units: Vec<String>,
    /// Only instances of this version (web:3) or release (web:3+2)
    #[arg(long, value_name = "RELEASE")]
    release: Option<String>,
    /// Only lines since this time, such as 2h (ago) or 2026-11-23T06:00:00Z
    #[arg(long, value_name = "TIME", value_parser = parse_time_ms)]
    since: Option<u64>,
    /// Only lines until this time
    #[arg(long, value_name = "TIME", value_parser = parse_time_ms, conflicts_with = "follow")]
    until: Option<u64>,
    /// Only lines that contain this text, in any case
    #[arg(long, value_name = "TEXT")]
    search: Option<String>,
    /// Print only the text, without time, instance and unit
    #[arg(long)]
    no_prefix: bool,
}

/// A notice in a stream of JSON lines.
#[derive(Serialize)]
struct NoticeLine {
    notice: json::FleetLogNotice,
}

/// Prints the lines.
pub async fn print_fleet_logs(
    connect: &ConnectArgs,
    output: OutputArgs,
    args: &FleetLogsArgs,
) -> anyhow::Result<ProcessExit> {
    if output.format == OutputFormat::Name {
        let error = CliError::usage("logs cannot be printed with -o name");
        return Err(error.hint("use -o text or -o jsonl").into());
    }
    let client = connect.client()?;
    let micros = |ms: Option<u64>| ms.unwrap_or(0).saturating_mul(1000);
    let request = v1::TailFleetLogsRequest {
        fleet: args.fleet.clone(),
        instances: args.filters.instances.clone(),
        units: args.filters.units.clone(),
        release: args.filters.release.clone().unwrap_or_default(),
        since_us: micros(args.filters.since),
        until_us: micros(args.filters.until),
        tail: args
            .tail
            .or_else(|| args.filters.since.is_none().then_some(TAIL)),
        follow: args.follow,
        search: args.filters.search.clone().unwrap_or_default(),
    };
    let mut follower = StreamFollower::new(&client);
    follower.fleet_logs(request.clone());
    let mut is_empty = true;
    let follow_end = follower.until_end(None, |event, _| {
        match event {
            FollowEvent::FleetLines(found) => {
                if !found.lines.iter().all(|line| request.finds(line)) {
                    let error = CliError::usage("this farm is too old to search logs");
                    return Err(error.hint("upgrade it, or leave out --search").into());
                }
                is_empty &= found.lines.is_empty();
                print_log_lines(found, output, args)?;
            }
            FollowEvent::Resumed => print_note("(connection lost; resuming after the last line)"),
            _ => {}
        }
        Ok(())
    });
    if follow_end.await? == FollowEnd::Interrupted {
        return Ok(ProcessExit::Interrupted);
    }
    if is_empty {
        print_note("No log lines match.");
    }
    Ok(ProcessExit::Ok)
}

fn print_log_lines(
    log_lines: v1::FleetLogLines,
    output: OutputArgs,
    args: &FleetLogsArgs,
) -> anyhow::Result<()> {
    let mut out = anstream::stdout().lock();
    for line in log_lines.lines {
        let text = match output.is_text() {
            true if args.filters.no_prefix => log_text(&line, None),
            true => {
                let release = (output.format == OutputFormat::Wide).then_some(&line.release);
                let origin = [Some(&line.instance), release, Some(&line.unit)];
                let origin: Vec<&str> = origin.into_iter().flatten().map(String::as_str).collect();
                log_text(&line, Some(&origin.join(" ")))
            }
            false => json_line(&json::FleetLogLine::from(line))?,
        };
        writeln!(out, "{text}")?;
    }
    for notice in log_lines.notices {
        if output.is_text() {
            out.flush()?;
            print_note(format!("({})", strip_control_sequences(&notice.text)));
        } else {
            let notice = notice.into();
            writeln!(out, "{}", json_line(&NoticeLine { notice })?)?;
        }
    }
    Ok(out.flush()?)
}

/// JSON that is safe in a terminal: `serde_json` leaves C1 controls as they are.
fn json_line(value: &impl Serialize) -> serde_json::Result<String> {
    let text = serde_json::to_string(value)?;
    if !text.contains(char::is_control) {
        return Ok(text);
    }
    let escape = |c: char| match c.is_control() {
        true => format!("\\u{:04x}", u32::from(c)),
        false => c.to_string(),
    };
    Ok(text.chars().map(escape).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_keeps_a_lines_text_and_has_no_control_character() {
        let text = "a\u{1b}[2J\u{9b}2J\n";
        let printed = json_line(&text).unwrap();
        assert!(!printed.contains(char::is_control), "{printed:?}");
        assert_eq!(serde_json::from_str::<String>(&printed).unwrap(), text);
    }
}
