//! Checks whether a policy's deployment windows are open. The leader puts the result into the
//! command, so members agree even if their clocks or time zone data differ.

use oast_model::fleet::{GateOutcome, GateReading};
use oast_model::pipeline::cron::{CronSchedule, find_time_zone};
use oast_model::pipeline::{RolloutGate, WindowGate};
use oast_model::time::Timestamp;

/// Evaluates each window gate at `now`.
pub fn evaluate_window_gates(gates: &[RolloutGate], now: Timestamp) -> Vec<GateReading> {
    let windows = gates.iter().zip(0..);
    windows
        .filter_map(|(gate, place)| match gate {
            RolloutGate::Window(window) => Some(window_reading(place, window, now)),
            _ => None,
        })
        .collect()
}

/// Whether a window is open; `None` if it cannot be evaluated.
pub(crate) fn is_window_open(window: &WindowGate, now: Timestamp) -> Option<bool> {
    let outcome = evaluate_window(window, now).0;
    (outcome != GateOutcome::Unknown).then_some(outcome == GateOutcome::Open)
}

fn window_reading(gate: u16, window: &WindowGate, now: Timestamp) -> GateReading {
    let (outcome, measured) = evaluate_window(window, now);
    GateReading {
        values: None,
        gate,
        instance: None,
        outcome,
        measured,
    }
}

/// A window is open if it last opened within its duration. Daylight saving time affects only the
/// start: a seven-hour window always lasts seven hours.
fn evaluate_window(window: &WindowGate, now: Timestamp) -> (GateOutcome, String) {
    let (Ok(schedule), Some(zone)) = (
        window.opens.parse::<CronSchedule>(),
        find_time_zone(&window.timezone),
    ) else {
        let why = format!("`{}` in {} cannot be read", window.opens, window.timezone);
        return (GateOutcome::Unknown, why);
    };
    let length = window.length.as_millis();
    let since = Timestamp::from_millis(now.as_millis().saturating_sub(length));
    let opened = schedule.next_after(since, &zone);
    match opened.filter(|opened| *opened <= now) {
        Some(opened) => {
            let until = Timestamp::from_millis(opened.as_millis() + length);
            (GateOutcome::Open, format!("open until {until}"))
        }
        None => match opened {
            Some(next) => (GateOutcome::Shut, format!("the next window opens {next}")),
            None => (GateOutcome::Shut, "no further window will open".to_owned()),
        },
    }
}

#[cfg(test)]
mod tests {
    use oast_model::units::TimeSpan;

    use super::*;

    fn at(text: &str) -> Timestamp {
        let moment: jiff::Timestamp = text.parse().expect("a moment");
        Timestamp::from_millis(u64::try_from(moment.as_millisecond()).expect("after 1970"))
    }

    #[test]
    fn a_window_follows_local_time_across_a_daylight_saving_change() {
        let gates = [RolloutGate::Window(WindowGate {
            opens: "0 9 * * *".to_owned(),
            length: TimeSpan::from_secs(7 * 3600),
            timezone: "Europe/Berlin".to_owned(),
        })];
        let outcome = |text: &str| evaluate_window_gates(&gates, at(text))[0].outcome;
        // The day before summer time: 09:00 is 08:00 UTC.
        assert_eq!(outcome("2027-03-27T07:59:59Z"), GateOutcome::Shut);
        assert_eq!(outcome("2027-03-27T08:00:00Z"), GateOutcome::Open);
        assert_eq!(outcome("2027-03-27T14:59:59Z"), GateOutcome::Open);
        assert_eq!(outcome("2027-03-27T15:00:00Z"), GateOutcome::Shut);
        // The day after: 07:00 UTC.
        assert_eq!(outcome("2027-03-28T06:59:59Z"), GateOutcome::Shut);
        assert_eq!(outcome("2027-03-28T07:00:00Z"), GateOutcome::Open);
    }
}
