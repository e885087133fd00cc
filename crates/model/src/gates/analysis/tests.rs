//! Simulated services, sampled each second and judged as a worker does it.

use serde_json::json;

use super::*;
use crate::feature::{Feature, UsesFeatures};
use crate::fleet::GateReading;
use crate::fleet::{
    FigureHistory, GuestReport, InstanceFigures, InstanceView, ObservedFleet, RequestCounts,
};
use crate::pipeline::{self, RolloutGate};
use crate::resource::ScalePolicy;

const MIB: u64 = 1 << 20;

/// What a service does in one second.
#[derive(Clone, Copy)]
struct Second {
    cpu_ms: u64,
    memory: u64,
    restarts: u64,
    oom_kills: u64,
    lines: u64,
    requests: u64,
    failures: u64,
}

const CALM: Second = Second {
    cpu_ms: 100,
    memory: 100 * MIB,
    restarts: 0,
    oom_kills: 0,
    lines: 0,
    requests: 20,
    failures: 0,
};

fn parse(keys: &str) -> Result<CompareGate, String> {
    let text = format!(
        "{{ apiVersion: oast/v1, name: web, team: shop, bake: {{ from: debian-12 }},
           publish: {{ image: web, channel: stable }},
           rollout: [{{ fleet: web, gates: [{{ compare: {keys} }}] }}] }}"
    );
    let checked = pipeline::parse_pipeline("oast.yaml", &text);
    match checked
        .value
        .map(|mut file| file.rollout.remove(0).gates.remove(0))
    {
        Some(RolloutGate::Compare(gate)) => Ok(gate),
        _ => Err(format!("{:?}", checked.problems)),
    }
}

/// Instance 0 runs revision 2 of the same version as the others.
fn fleet(old: u64) -> ObservedFleet {
    let view = |number: u64| {
        let view = json!({
            "name": format!("a-{number}"), "version": { "image": "web", "number": 1 },
            "state": "running", "healthy": true, "in_rotation": true, "replaced": 0, "note": "",
        });
        let guest = GuestReport {
            revision: Some(if number == 0 { 2 } else { 1 }),
            figures: Some(InstanceFigures {
                uptime_ms: 1_000,
                millicores: 2_000,
                memory_limit_bytes: 1024 * MIB,
                requests: Some(RequestCounts::default()),
                ..InstanceFigures::default()
            }),
            ..GuestReport::default()
        };
        InstanceView {
            guest: Some(guest),
            ..serde_json::from_value(view).expect("an instance")
        }
    };
    ObservedFleet {
        instances: (0..=old).map(view).collect(),
        ..ObservedFleet::default()
    }
}

fn figures(view: &mut InstanceView) -> &mut InstanceFigures {
    let guest = view.guest.as_mut().expect("a daemon");
    guest.figures.as_mut().expect("figures")
}

fn advance(view: &mut InstanceView, second: Second) {
    let figures = figures(view);
    figures.uptime_ms += 1_000;
    figures.cpu_ms += second.cpu_ms;
    figures.memory_bytes = second.memory;
    figures.restarts += second.restarts;
    figures.oom_kills += second.oom_kills;
    figures.error_lines += second.lines;
    if let Some(counts) = &mut figures.requests {
        counts.total += second.requests;
        counts.errors += second.failures;
    }
}

/// The first result that is not unknown with its second, or else the one after 400 seconds.
fn soak(
    keys: &str,
    seen: ObservedFleet,
    behave: impl FnMut(bool, u64) -> Second,
) -> (GateOutcome, u64, GateReading) {
    measure(
        keys,
        |outcome, time| outcome != GateOutcome::Unknown || time == 400,
        seen,
        behave,
    )
}

/// The first result at which `is_over` holds, with its second.
fn measure(
    keys: &str,
    is_over: fn(GateOutcome, u64) -> bool,
    mut seen: ObservedFleet,
    mut behave: impl FnMut(bool, u64) -> Second,
) -> (GateOutcome, u64, GateReading) {
    let gate = parse(keys).expect("a gate");
    let batch = [seen.instances[0].name.clone()];
    let (mut history, mut evidence) = (FigureHistory::default(), CanaryEvidence::default());
    let mut time = 0;
    loop {
        for (place, view) in seen.instances.iter_mut().enumerate() {
            if view
                .guest
                .as_ref()
                .is_some_and(|guest| guest.figures.is_some())
            {
                advance(view, behave(place == 0, time));
            }
        }
        let now = Duration::from_secs(time);
        let increases = history.record(now, &seen, None);
        let is_old = |view: &InstanceView| view.name != batch[0];
        evidence.add(&gate, now, (&seen, &increases), &batch, is_old);
        let reading = judge_canary(&gate, &evidence).into_reading(0);
        let outcome = reading.outcome;
        if is_over(outcome, time) {
            return (outcome, time, reading);
        }
        time += 1;
    }
}

type Change = fn(&mut Second, u64);

fn canary(keys: &str, old: u64, change: Change) -> (GateOutcome, u64, GateReading) {
    soak(keys, fleet(old), |is_new, time| {
        let mut second = CALM;
        if is_new {
            change(&mut second, time);
        }
        second
    })
}

#[test]
fn a_reading_has_the_figures_of_both_releases_for_a_chart() {
    let (_, _, reading) = canary("{}", 3, |_, _| {});
    let gate = RolloutGate::Compare(parse("{}").unwrap());
    let figures = crate::gates::gate_figures(&gate, &reading);
    let memory = figures.iter().find(|figure| figure.name == "Memory");
    let memory = memory.unwrap();
    assert_eq!(
        (memory.old, memory.new, memory.max),
        (Some(100.0), 100.0, Some(328.0))
    );
    assert_eq!(figures.len(), 5, "{reading:?}");
}

#[test]
fn faults_fail_the_canary_in_time() {
    let faults: [(Change, u64, &str); 8] = [
        (|s, t| s.restarts = u64::from(t == 3), 3, "crashes"),
        (|s, t| s.oom_kills = u64::from(t == 0), 0, "out of memory"),
        (
            |s, t| s.failures = u64::from(t % 3 == 0),
            40,
            "more requests fail",
        ),
        (
            |s, t| s.lines = 12 * u64::from(t % 9 == 0),
            80,
            "more errors are logged",
        ),
        (|s, t| s.memory += 3 * MIB * t, 60, "keeps growing"),
        (
            |s, t| s.memory = 80 * MIB + MIB * t / 3,
            180,
            "keeps growing",
        ),
        (|s, _| s.memory = 400 * MIB, 180, "more memory"),
        (|s, _| s.cpu_ms = 900, 180, "more CPU"),
    ];
    for (fault, deadline, expected) in faults {
        let (outcome, time, reading) = canary("{}", 2, fault);
        assert_eq!(outcome, GateOutcome::Shut, "{expected}: {reading:?}");
        assert!(
            time <= deadline && reading.measured.contains(expected),
            "{time}: {reading:?}"
        );
    }
}

#[test]
fn a_short_period_still_finds_a_leak_and_intermittent_errors() {
    let faults: [Change; 2] = [|s, t| s.memory += 4 * MIB * t, |s, _| s.failures = 2];
    for fault in faults {
        let (outcome, time, reading) = canary("{ for: 5s }", 2, fault);
        assert!(
            outcome == GateOutcome::Shut && time <= 15,
            "{time}: {reading:?}"
        );
    }
}

#[test]
fn a_start_a_cold_cache_one_burst_and_little_traffic_pass() {
    let harmless: [Change; 8] = [
        |_, _| {},
        |s, t| s.cpu_ms = if t < 100 { 2_000 } else { 100 },
        |s, t| s.memory = (10 + t).min(100) * MIB,
        |s, t| s.memory = (60 + 4 * t).min(190) * MIB,
        |s, t| s.memory = (80 + t % 7 * 10) * MIB,
        |s, t| (s.lines, s.failures) = if t < 10 { (30, 5) } else { (0, 0) },
        |s, t| (s.lines, s.failures) = if t == 40 { (500, 20) } else { (0, 0) },
        |s, t| (s.requests, s.failures) = (u64::from(t % 30 == 0), u64::from(t == 30)),
    ];
    for (case, change) in harmless.into_iter().enumerate() {
        let (outcome, time, reading) = canary("{}", 2, change);
        assert_eq!(outcome, GateOutcome::Open, "case {case}: {reading:?}");
        assert!((60..=180).contains(&time), "case {case} took {time} s");
    }
    let (_, time, reading) = canary("{}", 2, |_, _| {});
    assert_eq!(
        (time, reading.measured.as_str()),
        (
            60,
            "no worse than the old release; \
             1 new instance in 60s, without warm-up: 0 restarts, 0 OOM kills, 0.10 cores, 100 MiB, 0 error lines, 0 of 880 requests failed; \
             2 old instances: 0 restarts, 0 OOM kills, 0.10 cores, 100 MiB, 0 error lines, 0 of 1760 requests failed"
        )
    );
}

/// In how many rounds a release does not pass against one that is equally noisy.
fn false_alarms(rounds: u64, is_over: fn(GateOutcome, u64) -> bool) -> usize {
    // Pseudo-random, the same every time.
    let mut state = 0x2545_f491_4f6c_dd1d_u64;
    let mut roll = |sides: u64| {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state % sides
    };
    let is_failure = |round: &u64| {
        let rarity = [2, 10, 30, 100][(round % 4) as usize];
        let noise = |_, _| Second {
            cpu_ms: roll(800),
            memory: (80 + roll(40)) * MIB,
            lines: u64::from(roll(rarity) == 0) * (1 + roll(30)),
            requests: 3 + roll(30),
            failures: u64::from(roll(rarity) == 0) * (1 + roll(3)),
            ..CALM
        };
        measure("{}", is_over, fleet([1, 2, 9][(round % 3) as usize]), noise).0 != GateOutcome::Open
    };
    (0..rounds).filter(is_failure).count()
}

#[test]
fn an_equally_noisy_release_lasts_through_a_long_wait() {
    assert_eq!(
        false_alarms(12, |outcome, time| outcome == GateOutcome::Shut
            || time == 1_800),
        0
    );
}

#[test]
fn equally_noisy_releases_fail_in_at_most_one_of_a_hundred_soaks() {
    let failures = false_alarms(300, |outcome, time| {
        outcome != GateOutcome::Unknown || time == 400
    });
    assert!(failures <= 3, "{failures} of 300");
}

#[test]
fn without_a_baseline_only_crashes_and_a_leak_towards_the_limit_fail() {
    let (outcome, time, reading) = canary("{}", 0, |s, _| (s.lines, s.cpu_ms) = (9, 2_000));
    assert_eq!((outcome, time), (GateOutcome::Open, 60));
    assert!(reading.measured.contains("no old release"), "{reading:?}");
    let faults: [Change; 2] = [
        |s, t| s.restarts = u64::from(t == 50),
        |s, t| s.memory += 2 * MIB * t,
    ];
    for fault in faults {
        assert_eq!(canary("{}", 0, fault).0, GateOutcome::Shut);
    }
}

#[test]
fn a_canary_that_is_not_measured_never_passes() {
    let mut silent = fleet(2);
    silent.instances[0].guest = None;
    let mut unread = fleet(2);
    figures(&mut unread.instances[0]).scrape_error = Some("status 404".into());
    for (seen, expected) in [(silent, "a-0 cannot be measured"), (unread, "status 404")] {
        let (outcome, _, reading) = soak("{}", seen, |_, _| CALM);
        assert!(
            outcome == GateOutcome::Unknown && reading.measured.contains(expected),
            "{reading:?}"
        );
    }
}

#[test]
fn keys_select_the_kind_of_comparison_and_what_it_judges() {
    let noisy: Change = |s, _| s.lines = 1;
    assert_eq!(canary("{ ignore: [logs] }", 2, noisy).0, GateOutcome::Open);
    assert_eq!(
        canary("{ maxRatio: 9 }", 2, |s, _| s.cpu_ms = 900).0,
        GateOutcome::Open
    );
    let queries = r#"errors: "e{a=~'$instances'}", requests: "r{a=~'$instances'}""#;
    let is_new = |keys: &str| {
        let features = parse(keys).expect("a gate").features();
        features.contains(Feature::ReleaseAnalysis)
    };
    assert!(is_new("{}") && !is_new(&format!("{{ {queries} }}")));
    for (keys, expected) in [
        (format!("{{ {queries}, for: 1m }}"), "does not apply"),
        (
            "{ url: \"http://127.0.0.1:9\" }".to_owned(),
            "requires the `errors` and `requests` queries",
        ),
        (
            "{ errors: \"e{a=~'$instances'}\" }".to_owned(),
            "needs the key `requests`",
        ),
    ] {
        assert!(parse(&keys).expect_err(expected).contains(expected));
    }
}

#[test]
fn releases_are_summed_apart_and_cpu_is_measured_after_the_warm_up() {
    let scale = json!({ "cpu": 60, "scale_in_after": "10m", "warmup": "10s", "window": "5s" });
    let scale: ScalePolicy = serde_json::from_value(scale).expect("a policy");
    let (mut seen, mut history) = (fleet(2), FigureHistory::default());
    // The old instances have run for long, and what they counted then is left out.
    for view in &mut seen.instances[1..] {
        (figures(view).uptime_ms, figures(view).restarts) = (900_000, 7);
    }
    let mut measured = Vec::new();
    for time in 0..40 {
        // The last instance falls silent, and the first one's own counters start again.
        for view in &mut seen.instances[..if time < 15 { 3 } else { 2 }] {
            advance(
                view,
                Second {
                    cpu_ms: 1_000,
                    ..CALM
                },
            );
        }
        if time == 30 {
            figures(&mut seen.instances[0]).requests = Some(RequestCounts {
                total: 5,
                errors: 1,
            });
        }
        history.record(Duration::from_secs(time), &seen, Some(&scale));
        let load = history.cpu_load(&scale).unwrap_or_default();
        measured.push((load.instances, load.thousandths));
    }
    let expected = [(0, 0), (2, 1_000), (3, 1_500), (2, 1_000)];
    assert_eq!([4, 12, 13, 39].map(|time| measured[time]), expected);
    let [old, new] = history.releases().try_into().expect("two releases");
    assert_eq!(
        (old.release.as_str(), old.instances, old.restarts),
        ("web:1+1", 1, 0)
    );
    assert_eq!((new.release.as_str(), new.cpu_ms), ("web:1+2", 39_000));
    let counts = RequestCounts {
        total: 38 * 20 + 5,
        errors: 1,
    };
    assert_eq!(new.requests, Some(counts));
}

#[test]
fn the_warm_up_of_a_new_instance_begins_with_its_services_and_not_with_its_boot() {
    let scale = json!({ "scale_in_after": "10m", "warmup": "2s", "window": "5s" });
    let scale: ScalePolicy = serde_json::from_value(scale).expect("a policy");
    let (mut seen, mut history) = (fleet(0), FigureHistory::default());
    history.record(Duration::ZERO, &ObservedFleet::default(), Some(&scale));
    figures(&mut seen.instances[0]).uptime_ms = 90_000;
    let is_warming_up = [100, 101, 102].map(|time| {
        advance(&mut seen.instances[0], CALM);
        history.record(Duration::from_secs(time), &seen, Some(&scale));
        history.is_warming_up(&seen.instances[0].name, &scale)
    });
    assert_eq!(is_warming_up, [true, true, false]);
}

#[test]
fn a_counter_that_does_not_exist_yet_passes_only_while_the_old_release_is_quiet_too() {
    for (old_requests, expected) in [(0, GateOutcome::Open), (5, GateOutcome::Unknown)] {
        let mut seen = fleet(2);
        figures(&mut seen.instances[0]).scrape_error = Some("no counter".into());
        let (outcome, _, reading) = soak("{}", seen, |is_new, _| Second {
            requests: if is_new { 0 } else { old_requests },
            ..CALM
        });
        assert_eq!(outcome, expected, "{reading:?}");
        assert!(reading.measured.contains("no counter"), "{reading:?}");
    }
}

#[test]
fn a_canary_does_not_pass_against_an_old_release_that_is_not_measured() {
    let mut silent = fleet(1);
    silent.instances[1].guest = Some(GuestReport::default());
    let mut uncounted = fleet(1);
    figures(&mut uncounted.instances[1]).requests = None;
    for seen in [silent, uncounted] {
        let (outcome, _, reading) = soak("{}", seen, |is_new, _| Second {
            failures: 20 * u64::from(is_new),
            ..CALM
        });
        assert_eq!(outcome, GateOutcome::Unknown, "{reading:?}");
    }
}

#[test]
fn a_good_hour_does_not_hide_a_bad_minute() {
    let is_over = |outcome: GateOutcome, time: u64| outcome == GateOutcome::Shut || time == 3_660;
    let (outcome, time, reading) = measure("{}", is_over, fleet(2), |is_new, time| Second {
        failures: if is_new && time > 3_600 {
            10
        } else {
            u64::from(time % 3 == 0)
        },
        ..CALM
    });
    assert!(
        outcome == GateOutcome::Shut && time > 3_600,
        "{time}: {reading:?}"
    );
}
