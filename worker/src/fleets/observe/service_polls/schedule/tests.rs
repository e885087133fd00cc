use oast_model::ids::Seq;
use serde_json::json;

use super::*;
use crate::fleets::fleet::{cloud_set, image_ref};
use crate::fleets::provider::SetObservation;
use crate::fleets::windows_status::parse_status;

const WELL: &str = "shop:2+0\nqueue active 0 0";
const DOWN: &str = "shop:2+0\nqueue failed 1 0 exit code 3";

fn at(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn name(id: u32) -> InstanceName {
    format!("a-{id}").parse().expect("a name")
}

/// A fleet whose first instances soak for so many seconds.
fn fleet(count: u32, soaking: u32, soak: u64) -> (FleetWatch, FleetObservation) {
    let probe = json!({
        "rollout": RolloutId(Seq::from_u64(9)), "batch": 0, "gates": [], "soak": format!("{soak}s"),
        "instances": Vec::from_iter((0..soaking).map(name)),
    });
    let version = json!({"image": "shop", "number": 2});
    let watch = json!({"probe": probe, "polled_versions": [version], "fleet": {
        "name": "shop", "team": "shop", "provider": "local", "sets": [{"name": "a", "count": count}],
        "health": {"tcp": {"port": 80}, "interval": "2s", "timeout": "2s", "healthy_after": 1, "unhealthy_after": 3},
        "drain": {"timeout": "30s"}, "channel": {"image": "shop", "channel": "candidate"},
    }});
    let watch: FleetWatch = serde_json::from_value(watch).expect("a watch");
    let set = cloud_set(&watch.fleet, &watch.fleet.sets[0]);
    let image = image_ref(&oast_model::fleet::DeployImage {
        version: watch.polled_versions[0].clone(),
        layers: Vec::new(),
        disk: oast_model::digest::Digest::of(b"disk"),
        run: None,
        route: None,
        app: None,
    });
    let instance = |id: u32| InstanceObservation {
        set: set.clone(),
        id: id.to_string(),
        etag: String::new(),
        image: image.clone(),
        phase: ProvisioningPhase::Running,
        health: ProviderHealth::Healthy,
        note: String::new(),
        draining: false,
        drained: false,
        connections: 0,
        requests: None,
        memory_kills: None,
        direct: None,
        replaced: 0,
        zone: None,
        protected: None,
        logs: Default::default(),
        rejection: None,
        daemon: None,
    };
    let sets = vec![SetObservation {
        instances: (0..count).map(instance).collect(),
        name: set,
        etag: String::new(),
        address: None,
        model: None,
        problem: None,
        owner: None,
    }];
    let room = Vec::new();
    (watch, FleetObservation { sets, room })
}

fn answer(output: &str) -> Result<GuestReport, String> {
    parse_status(output, Timestamp::EPOCH).ok_or_else(|| output.to_owned())
}

/// The seconds at which each instance is asked, if all answer at once.
fn poll_times(
    (watch, observation): &(FleetWatch, FleetObservation),
    until: u64,
    output: impl Fn(&InstanceName) -> &'static str,
) -> BTreeMap<InstanceName, Vec<u64>> {
    let (mut schedule, mut now) = (PollSchedule::default(), Duration::ZERO);
    let mut times: BTreeMap<InstanceName, Vec<u64>> = BTreeMap::new();
    schedule.follow(watch, observation, now);
    while now < at(until) {
        let (polls, next) = schedule.take_due(now);
        assert!(polls.len() <= POLLS_MAX);
        if polls.is_empty() {
            now = next.expect("a later poll");
        }
        for poll in polls {
            schedule.record(&poll, answer(output(&poll.name)), now);
            times.entry(poll.name).or_default().push(now.as_secs());
        }
    }
    times
}

#[test]
fn an_instance_is_asked_each_minute_of_its_soak_at_its_end_and_otherwise_every_five_minutes() {
    let times = poll_times(&fleet(2, 1, 90), 400, |_| WELL);
    assert_eq!(times[&name(0)][..3], [60, 92, 152]);
    assert_eq!(times[&name(1)], [63, 363]);
}

#[test]
fn a_large_fleet_takes_turns_but_its_soak_and_a_faulty_instance_do_not_wait_for_them() {
    let output = |asked: &InstanceName| if *asked == name(0) { DOWN } else { WELL };
    let times = poll_times(&fleet(200, 50, 10), 300, output);
    assert!((0..50).all(|id| times[&name(id)][0] == 12));
    assert_eq!(times[&name(0)][..3], [12, 72, 132]);
    let turns = times.values().flatten().filter(|time| **time != 12);
    assert_eq!(turns.count(), (300 - 60) / 3);
}

#[test]
fn a_report_outlasts_a_failed_poll_but_not_its_machine() {
    let (watch, mut observation) = fleet(2, 1, 10);
    let mut schedule = PollSchedule::default();
    schedule.follow(&watch, &observation, at(0));
    let is_unknown = |schedule: &PollSchedule| {
        let report = schedule.report_of(&name(0)).expect("it soaks");
        report.unreachable.is_some() && report.services.is_empty()
    };
    assert!(is_unknown(&schedule) && schedule.report_of(&name(1)).is_none());
    let ask = |schedule: &mut PollSchedule, time: u64| schedule.take_due(at(time)).0.remove(0);
    for (time, output) in [(12, DOWN), (72, "no answer")] {
        let poll = ask(&mut schedule, time);
        schedule.record(&poll, answer(output), at(time));
    }
    let report = schedule.report_of(&name(0)).expect("a report");
    assert!(report.unreachable.is_some() && report.services[0].restarts == 1);

    let late = ask(&mut schedule, 132);
    observation.sets[0].instances[0].replaced += 1;
    schedule.follow(&watch, &observation, at(133));
    schedule.record(&late, answer(WELL), at(134));
    assert!(late.name == name(0) && is_unknown(&schedule));
}
