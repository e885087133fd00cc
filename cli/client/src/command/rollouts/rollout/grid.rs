//! `oast rollout watch` in a terminal: the track of the rollout and every instance as a cell,
//! redrawn whenever something changes.

mod track;

use std::cell::RefCell;
use std::fmt::Write as _;
use std::io::Write as _;
use std::time::Duration;

use oast_daemon::clock::{Clock as _, SystemClock, with_timeout};
use oast_daemon::exit::ProcessExit;
use oast_proto::v1;

use super::{format_waiting, gate_result_label};
use crate::client::FarmClient;
use crate::command::runs::follow::{FollowEnd, FollowEvent, StreamFollower};
use crate::command::runs::progress::gate_label;
use crate::output::{
    format_elapsed, format_phase, inline_text, now_ms, print_note, state_or_phase,
    strip_control_sequences,
};

/// Cells per row.
const ROW: usize = 4;
/// Longer names are truncated.
const NAME: usize = 14;
/// Maximum number of instances drawn. For a larger fleet, only instances that are in neither their
/// old nor their target state are drawn.
const CELLS_MAX: usize = 200;
/// How often the track is fetched. It has a countdown in seconds.
const TRACK_INTERVAL: Duration = Duration::from_secs(1);
/// How long one such call may take.
const TRACK_TIMEOUT: Duration = Duration::from_secs(3);
/// Clears the screen and moves the cursor to the top.
const CLEAR: &str = "\u{1b}[H\u{1b}[2J";

/// The latest state from each source, and what the terminal shows.
#[derive(Default)]
struct WatchScreen {
    rollout: Option<v1::Rollout>,
    fleet: Option<v1::Fleet>,
    overview: Option<v1::RolloutOverview>,
    shown: String,
}

impl WatchScreen {
    fn redraw(&mut self) -> std::io::Result<()> {
        let Some(rollout) = &self.rollout else {
            return Ok(());
        };
        let track = self.overview.as_ref();
        let track = track.map(|overview| track::format_track(overview, now_ms()));
        let text = draw_grid(rollout, &track.unwrap_or_default(), self.fleet.as_ref());
        if text != self.shown {
            let mut out = std::io::stdout().lock();
            write!(out, "{CLEAR}{text}")?;
            out.flush()?;
            self.shown = text;
        }
        Ok(())
    }
}

/// Fetches the track and redraws. The streams report an unreachable farm, and a member of an
/// earlier version has no track, so a failed call only leaves the track out.
async fn refresh_track(
    client: &FarmClient,
    id: &str,
    screen: &RefCell<WatchScreen>,
) -> std::io::Result<()> {
    let request = v1::GetRolloutOverviewRequest {
        rollout: id.to_owned(),
    };
    let mut fleets = client.member().fleets();
    let answer = fleets.get_rollout_overview(request);
    let answer = with_timeout(&SystemClock, TRACK_TIMEOUT, answer).await;
    let answer = answer.ok().and_then(Result::ok);
    let mut screen = screen.borrow_mut();
    screen.overview = answer.map(tonic::Response::into_inner);
    screen.redraw()
}

/// Prints the track once, for output that cannot be redrawn. A failed call only leaves it out.
pub async fn print_track(client: &FarmClient, id: &str) {
    let answer = client.call(|member| {
        let request = v1::GetRolloutOverviewRequest {
            rollout: id.to_owned(),
        };
        async move { member.fleets().get_rollout_overview(request).await }
    });
    if let Ok(Ok(overview)) = with_timeout(&SystemClock, TRACK_TIMEOUT, answer).await {
        print_note(track::format_track(&overview, now_ms()));
    }
}

/// Returns only if the terminal fails.
async fn keep_track_fresh(
    client: &FarmClient,
    id: &str,
    screen: &RefCell<WatchScreen>,
) -> std::io::Error {
    loop {
        if let Err(error) = refresh_track(client, id, screen).await {
            return error;
        }
        SystemClock.sleep(TRACK_INTERVAL).await;
    }
}

/// Draws until the rollout ends. Returns how it ended, or none if the user stopped watching.
pub async fn follow_rollout(
    client: &FarmClient,
    id: &str,
    fleet: &str,
    limit: Option<Duration>,
) -> anyhow::Result<Option<v1::Rollout>> {
    let mut follower = StreamFollower::new(client);
    follower.rollout(id);
    let screen = RefCell::new(WatchScreen::default());
    let mut is_requested = false;
    let following = follower.until_end(limit, |event, follower| {
        let mut screen = screen.borrow_mut();
        match event {
            FollowEvent::Rollout(now) => screen.rollout = Some(now),
            FollowEvent::Fleet(now) => screen.fleet = Some(now),
            _ => {}
        }
        if !std::mem::replace(&mut is_requested, true) {
            follower.fleet_in_background(fleet);
        }
        Ok(screen.redraw()?)
    });
    let follow_end = tokio::select! {
        follow_end = following => follow_end?,
        error = keep_track_fresh(client, id, &screen) => return Err(error.into()),
    };
    if follow_end != FollowEnd::Itself {
        print_note(format!(
            "\nrollout {id} is still in progress. To follow it: oast rollout watch {fleet}"
        ));
        return Ok(None);
    }
    refresh_track(client, id, &screen).await?;
    Ok(screen.into_inner().rollout)
}

/// Exit code 0 if the rollout succeeded, 1 if it did not, and the Ctrl-C code if the wait was
/// interrupted.
pub fn rollout_exit_code(rollout: Option<&v1::Rollout>) -> ProcessExit {
    rollout.map_or(ProcessExit::Interrupted, super::exit_of)
}

fn draw_grid(rollout: &v1::Rollout, track: &str, fleet: Option<&v1::Fleet>) -> String {
    let (change, to) = (rollout.describe_change(), rollout.new_release());
    let mut text = format!(
        "{} {}: {change}  {}  {}\n{track}\n",
        strip_control_sequences(&rollout.fleet),
        rollout.id,
        format_phase(rollout.shown_stage(state_or_phase(rollout.status.as_ref(), &rollout.phase))),
        format_elapsed(rollout.began_at_ms, rollout.ended_at_ms),
    );
    let Some(fleet) = fleet else {
        text.push_str(&inline_text(&format_waiting(rollout.waiting.as_ref())));
        return text;
    };
    let runs = |instance: &&v1::Instance| instance.release_name() == to && instance.healthy;
    let updated_count = fleet.instances.iter().filter(runs).count();
    let _ = writeln!(
        text,
        "{updated_count} of {} instances run {to}\n",
        fleet.total
    );
    let touched: Vec<&str> = rollout
        .batches
        .last()
        .map(|batch| batch.instances.iter().map(String::as_str).collect())
        .unwrap_or_default();
    let settled = |instance: &&v1::Instance| instance.healthy && instance.in_rotation;
    let many = fleet.instances.len() > CELLS_MAX;
    let visible_instances: Vec<&v1::Instance> = fleet
        .instances
        .iter()
        .filter(|instance| !many || !settled(instance) || touched.contains(&instance.name.as_str()))
        .take(CELLS_MAX)
        .collect();
    for row in visible_instances.chunks(ROW) {
        let cells: Vec<String> = row
            .iter()
            .map(|instance| instance_cell(instance, &to))
            .collect();
        let _ = writeln!(text, "  {}", cells.join("  ").trim_end());
    }
    if let Some(batch) = rollout.batches.last() {
        let _ = writeln!(
            text,
            "\nbatch {} ({}): {}",
            rollout.batches.len(),
            strip_control_sequences(rollout.shown_stage(&batch.kind)),
            format_phase(rollout.shown_phase(batch))
        );
        for reading in batch.readings.iter().filter(|r| r.outcome != "open") {
            let _ = writeln!(
                text,
                "  {} {}: {}",
                gate_label(rollout, reading),
                gate_result_label(&reading.outcome),
                strip_control_sequences(&reading.measured)
            );
        }
    }
    // The leader's note on the fleet is more recent, and identical while the rollout is waiting.
    let waits = format_waiting(rollout.waiting.as_ref());
    let first = if waits.is_empty() {
        &fleet.note
    } else {
        &waits
    };
    for line in [first, &rollout.reason] {
        if !line.is_empty() {
            let _ = writeln!(text, "{}", inline_text(line));
        }
    }
    text
}

/// Draws an instance with a symbol, so that colour is never the only cue: `+` new version, `-` old
/// version, `~` in transition, `!` unhealthy.
fn instance_cell(instance: &v1::Instance, to: &str) -> String {
    let (mark, colour) = match (instance.state.as_str(), instance.healthy) {
        ("creating" | "missing", _) => ('~', 33),
        ("running", true) if !instance.in_rotation => ('~', 33),
        ("running", true) if instance.release_name() == to => ('+', 32),
        ("running", true) => ('-', 37),
        _ => ('!', 31),
    };
    let name: String = strip_control_sequences(&instance.name)
        .chars()
        .take(NAME)
        .collect();
    format!("\u{1b}[{colour}m{mark} {name:<NAME$}\u{1b}[0m")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_instance_has_a_cell_with_a_mark() {
        let instance = |name: &str, version: &str, state: &str| v1::Instance {
            name: name.into(),
            version: version.into(),
            state: state.into(),
            healthy: state == "running",
            in_rotation: state == "running",
            ..Default::default()
        };
        let fleet = v1::Fleet {
            total: 3,
            instances: vec![
                instance("web-0", "web:2", "running"),
                instance("web-1", "web:2", "creating"),
                instance("web-2", "web:1", "running"),
            ],
            ..Default::default()
        };
        let rollout = v1::Rollout {
            fleet: "web-prod".into(),
            id: "ro-7".into(),
            to: "web:2".into(),
            phase: "rolling".into(),
            waiting: Some(v1::Waiting {
                kind: "approval".into(),
                text: "awaiting approval (0 of 1)".into(),
                ..v1::Waiting::default()
            }),
            ..Default::default()
        };
        let text = draw_grid(&rollout, "", Some(&fleet));
        assert!(text.ends_with("awaiting approval (0 of 1)\n"), "{text}");
        assert!(text.contains("1 of 3 instances run web:2"), "{text}");
        for cell in ["+ web-0", "~ web-1", "- web-2"] {
            assert!(text.contains(cell), "{cell} in {text}");
        }
    }
}
