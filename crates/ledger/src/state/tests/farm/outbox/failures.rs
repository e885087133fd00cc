//! A fleet's failure and recovery, from the observation to the status and the message.

use oast_model::fleet::{
    GuestReport, InstanceFigures, ObservedFleet, ReleaseFigures, RequestCounts, ServiceCondition,
    ServiceReport,
};
use oast_model::task::{CommandEnd, FailedExit};

use super::*;
use crate::monitor::{FleetSighting, IncidentMonitor};
use crate::rollout::health_change;
use crate::state::tests::rollouts::script::{self, prod};
use crate::status::{self, StatusLevel, StatusSummary};

const DOWN: &str = "Down: fleet web-prod";
const FAILING: &str = "Failing: fleet web-prod";
const RECOVERED: &str = "Recovered: fleet web-prod";
const NOTHING: [&str; 0] = [];

/// A farm whose leader examines its fleets every second. They show `world.seen`.
struct WatchedFarm {
    world: World,
    courier: Courier,
    monitor: IncidentMonitor,
    seconds: u64,
    has_watcher: bool,
    /// What the fleet `api` shows instead.
    of_api: Option<ObservedFleet>,
}

impl WatchedFarm {
    /// Three instances that went from `web:1` to `web:2`.
    fn new() -> WatchedFarm {
        let mut world = script::running(2);
        notify(
            &mut world,
            "[{ name: ops, slack: { secret: db }, events: [failure, recovery] }]",
        );
        WatchedFarm {
            world,
            courier: Courier::default(),
            monitor: IncidentMonitor::default(),
            seconds: 0,
            has_watcher: true,
            of_api: None,
        }
    }

    fn pass(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.seconds += 1;
            self.world.now += Duration::from_secs(1);
            let (world, now) = (&self.world, Duration::from_secs(self.seconds));
            let sighting = |fleet: &FleetRecord| match (self.has_watcher, &self.of_api) {
                (true, Some(seen)) if fleet.spec.name.as_str() == "api" => {
                    FleetSighting::Fresh(seen)
                }
                (true, _) => FleetSighting::Fresh(&world.seen),
                (false, _) => FleetSighting::Unwatched("no worker".to_owned()),
            };
            let changes = self
                .monitor
                .examine(&world.ledger, now, world.now, sighting);
            if !changes.is_empty() {
                self.world.farm(Command::RecordIncidents { changes });
            }
            self.courier.deliver(&mut self.world);
        }
    }

    /// Lets the first instances fail their check, and the others pass it.
    fn break_instances(&mut self, count: usize) {
        for (place, view) in self.world.seen.instances.iter_mut().enumerate() {
            view.healthy = place >= count;
        }
    }

    fn count_requests(&mut self, errors: u64, total: u64) {
        let counts = Some(RequestCounts { total, errors });
        self.world.seen.releases = vec![ReleaseFigures {
            release: prod(&self.world)
                .good_release()
                .expect("it runs")
                .to_string(),
            instances: 3,
            requests: counts,
            recent_requests: counts,
            last_error: (errors > 0).then(|| "OperationalError: no database".to_owned()),
            ..ReleaseFigures::default()
        }];
    }

    fn report(&mut self, place: usize, change: impl FnOnce(&mut GuestReport)) {
        let service = ServiceReport {
            name: "web".to_owned(),
            state: ServiceCondition::Active,
            ..ServiceReport::default()
        };
        let mut report = GuestReport {
            revision: Some(prod(&self.world).releases.good.0),
            services: vec![service],
            ..GuestReport::default()
        };
        change(&mut report);
        self.world.seen.instances[place].guest = Some(report);
    }

    fn copy_fleet(&mut self, new_name: &str) {
        let mut copy = prod(&self.world).clone();
        copy.spec.name = name(new_name);
        self.world.ledger.fleets.insert(name(new_name), copy);
        self.world.ledger.drain();
    }

    fn status(&self) -> StatusSummary {
        let World { ledger, seen, .. } = &self.world;
        status::of_fleet(ledger, prod(&self.world), Some(seen), None, self.world.now).summary
    }

    fn titles(&self) -> Vec<String> {
        self.courier.titles()
    }

    fn last_text(&self) -> String {
        let notice = self.courier.notices().pop().expect("a message");
        notice.lines.join("\n")
    }
}

fn change_to(report: Option<FleetFault>) -> Command {
    let change = IncidentChange {
        fleet: name("web-prod"),
        report: report.map(FaultReport::from),
        lasted_ms: 10_000,
    };
    Command::RecordIncidents {
        changes: vec![change],
    }
}

const NONE_SERVES: FleetFault = FleetFault::OutOfService {
    serving: 0,
    total: 3,
};

/// An outage and its end, for the recorded log.
pub(crate) fn record(world: &mut World) {
    for report in [Some(NONE_SERVES), None] {
        assert_eq!(world.farm(change_to(report)), CommandReply::Done);
    }
}

#[test]
fn an_outage_gives_one_message_with_its_cause_and_the_way_back_and_one_at_its_end() {
    let mut farm = WatchedFarm::new();
    script::declare(&mut farm.world, "settings: { env: { URL: wrong } }");
    farm.world.settle();
    farm.pass(90);
    farm.break_instances(3);
    farm.count_requests(1, 1_000);
    farm.pass(10);
    assert_eq!(farm.titles(), NOTHING);
    farm.pass(1);
    assert_eq!(farm.titles(), [DOWN]);
    let text = farm.last_text();
    for part in [
        "Problem: 0 of 3 instances in service\nError: OperationalError: no database\nSince: ",
        "Last change: web:2 to web:2+1 in ",
        "Commit: c2\nSettings: adds env.URL\n",
        "To roll back to web:2: oast rollout rollback web-prod",
    ] {
        assert!(text.contains(part), "{part:?} is not in:\n{text}");
    }
    assert_eq!(farm.courier.notices()[0].path, "/fleets/web-prod");
    farm.pass(289);
    farm.break_instances(0);
    farm.pass(60);
    assert_eq!(farm.titles(), [DOWN]);
    farm.pass(600);
    assert_eq!(farm.titles(), [DOWN, RECOVERED]);
    assert!(farm.last_text().starts_with("Lasted: 5m, from "));
    assert_eq!(prod(&farm.world).incidents.events.len(), 2);
}

#[test]
fn the_boot_mode_of_an_instance_is_not_given_as_its_error() {
    use oast_model::fleet::InstanceState::{Creating, Running};
    for (state, note, expected) in [
        (Running, "own init", None),
        (Creating, "own init", Some(" is starting")),
        (Running, "status 500", Some(": status 500")),
    ] {
        let mut farm = WatchedFarm::new();
        farm.break_instances(3);
        for view in &mut farm.world.seen.instances {
            (view.state, view.note) = (state, note.to_owned());
        }
        farm.pass(11);
        let text = farm.last_text();
        let error = text.lines().find(|line| line.starts_with("Error: "));
        let is_expected = match (error, expected) {
            (Some(error), Some(end)) => error.ends_with(end),
            (error, expected) => error == expected,
        };
        assert!(is_expected, "{text}");
    }
}

#[test]
fn no_rollback_is_advised_after_a_rollback_or_for_a_lost_provider() {
    let mut farm = WatchedFarm::new();
    farm.world.seen.error = Some("connection refused".to_owned());
    farm.pass(11);
    assert_eq!(farm.titles(), ["State unknown: fleet web-prod"]);
    assert!(!farm.last_text().contains("roll back"));
    farm.world.seen.error = None;
    script::move_to(&mut farm.world, 1, true);
    farm.world.settle();
    farm.break_instances(3);
    farm.pass(11);
    let text = farm.last_text();
    assert!(text.contains("Last change: web:2 to web:1"), "{text}");
    assert!(!text.contains("roll back"), "{text}");
}

#[test]
fn failed_requests_make_a_fleet_failing_and_stop_its_healthy_time() {
    let mut farm = WatchedFarm::new();
    let is_ill = |WatchedFarm { world, .. }: &WatchedFarm| {
        let seen = Some(&world.seen);
        health_change(&world.ledger, prod(world), seen, MINUTE, world.now) == Some(false)
    };
    for (errors, total) in [(0, 0), (4, 4), (49, 1_000)] {
        farm.count_requests(errors, total);
        assert_eq!((farm.status().state, is_ill(&farm)), ("healthy", false));
    }
    farm.count_requests(60, 600);
    assert_eq!((farm.status().state, is_ill(&farm)), ("failing", true));
    assert_eq!(
        farm.status().reason,
        "web:2 failed 60 of 600 requests (10%) within a minute: OperationalError: no database"
    );
    farm.pass(11);
    assert_eq!(farm.titles(), [FAILING]);
    farm.count_requests(u64::MAX, 7);
    assert!(farm.status().reason.contains("(100%)"));
    // A release that was rolled back fails nobody any more.
    farm.world.seen.releases[0].instances = 0;
    assert_eq!(farm.status().state, "healthy");
}

#[test]
fn a_release_that_failed_requests_recovers_only_by_answering_some() {
    let mut farm = WatchedFarm::new();
    farm.count_requests(30, 30);
    farm.pass(60);
    for (errors, total) in [(0, 0), (2, 2)] {
        farm.count_requests(errors, total);
        farm.pass(600);
        let StatusSummary { state, reason, .. } = farm.status();
        let expected = "web:2 has had too few requests since it failed 30 of 30";
        assert_eq!((state, reason.as_str()), ("unknown", expected));
    }
    assert_eq!(farm.titles(), [FAILING]);
    farm.count_requests(0, 1);
    farm.pass(61);
    assert_eq!(farm.titles(), [FAILING, RECOVERED]);
    farm.count_requests(0, 0);
    assert_eq!(farm.status().state, "healthy");
}

#[test]
fn fleets_share_a_message_only_if_they_fail_alike_or_have_failed_together() {
    let mut farm = WatchedFarm::new();
    farm.copy_fleet("api");
    let well = farm.world.seen.clone();
    farm.count_requests(30, 300);
    let failing = std::mem::replace(&mut farm.world.seen, well.clone());
    let now = Some(farm.world.now);
    farm.report(1, |report| report.services[0].oom_killed_at = now);
    let killed = farm.world.seen.clone();
    for (seconds, of_api, of_prod) in [
        (5, &failing, &well),
        (60, &failing, &killed),
        (20, &well, &killed),
        (90, &well, &well),
    ] {
        (farm.of_api, farm.world.seen) = (Some(of_api.clone()), of_prod.clone());
        farm.pass(seconds);
    }
    let separate = [
        "Failing: fleet api",
        FAILING,
        "Recovered: fleet api",
        RECOVERED,
    ];
    assert_eq!(farm.titles(), separate);
    (farm.of_api, farm.world.seen) = (None, failing);
    farm.pass(11);
    let other = "Other fleets: web-prod\nProblem of web-prod: web:2 failed 30 of 300 requests";
    assert!(farm.last_text().contains(other), "{}", farm.last_text());
}

#[test]
fn repeated_exits_and_one_kill_for_memory_count_for_ten_minutes() {
    for (restarts, last_exit, is_killed, expected) in [
        (1, "exit code 1", false, ""),
        (9, "exit code 0", false, ""),
        (
            2,
            "exit code 1",
            false,
            "service web on a-1 has exited 2 times (exit code 1): KeyError",
        ),
        (0, "", true, "service web on a-1 ran out of memory"),
    ] {
        let mut farm = WatchedFarm::new();
        let now = Some(farm.world.now);
        farm.report(1, |report| {
            let service = &mut report.services[0];
            (service.restarts, service.restarted_at) = (restarts, now);
            service.last_exit = Some(last_exit.to_owned());
            service.last_error = Some("KeyError".to_owned());
            service.oom_killed_at = now.filter(|_| is_killed);
        });
        farm.pass(590);
        assert_eq!(farm.status().reason, expected);
        farm.pass(80);
        assert_eq!(farm.status().state, "healthy");
        let count = if expected.is_empty() { 0 } else { 2 };
        assert_eq!(farm.titles(), [FAILING, RECOVERED][..count]);
    }
}

#[test]
fn a_kill_that_a_new_watcher_cannot_date_still_counts_for_ten_minutes() {
    let mut farm = WatchedFarm::new();
    let at = Some(farm.world.now);
    farm.report(1, |it| it.services[0].undated_kills_seen_at = at);
    assert_eq!(farm.status().state, "healthy", "it may be very old");
    farm.report(1, |it| it.services[0].oom_killed_at = at);
    farm.pass(500);
    let at = Some(farm.world.now);
    farm.report(1, |it| it.services[0].undated_kills_seen_at = at);
    farm.pass(590);
    assert_eq!(farm.status().state, "failing");
    farm.pass(80);
    assert_eq!(farm.titles(), [FAILING, RECOVERED]);
}

#[test]
fn a_service_that_exited_only_while_its_instance_started_is_not_failing() {
    for (exit_second, expected) in [(5, "healthy"), (70, "failing")] {
        let mut farm = WatchedFarm::new();
        let exited_at = farm.world.now + Duration::from_secs(exit_second);
        farm.pass(200);
        farm.report(1, |report| {
            let service = &mut report.services[0];
            (service.restarts, service.restarted_at) = (3, Some(exited_at));
            report.figures = Some(InstanceFigures {
                uptime_ms: 200_000,
                ..InstanceFigures::default()
            });
        });
        assert_eq!(farm.status().state, expected);
    }
}

#[test]
fn missing_figures_are_unknown_and_end_no_incident() {
    let mut farm = WatchedFarm::new();
    let unread = |requests: Option<RequestCounts>| {
        Some(InstanceFigures {
            requests,
            scrape_error: Some("status 500".to_owned()),
            ..InstanceFigures::default()
        })
    };
    farm.report(0, |it| it.figures = unread(Some(RequestCounts::default())));
    assert_eq!(farm.status().state, "healthy", "it has no counter yet");
    for (uptime_ms, level) in [(5_000, StatusLevel::Active), (60_000, StatusLevel::Warning)] {
        let figures = unread(None).map(|it| InstanceFigures { uptime_ms, ..it });
        farm.report(0, |it| it.figures.clone_from(&figures));
        assert_eq!(
            (farm.status().state, farm.status().level),
            ("unknown", level)
        );
    }
    farm.report(0, |it| it.unreachable = Some("timed out".to_owned()));
    assert_eq!(farm.status().state, "unknown");
    assert_eq!(farm.status().reason, "no figures from a-0: timed out");
    farm.count_requests(100, 100);
    farm.pass(11);
    farm.count_requests(0, 0);
    (0..3).for_each(|place| farm.report(place, |it| it.figures = unread(None)));
    farm.pass(600);
    assert_eq!(farm.titles(), [FAILING, "State unknown: fleet web-prod"]);
    (0..3).for_each(|place| farm.report(place, |_| ()));
    farm.world.seen.releases[0].recent_requests = None;
    assert!(farm.status().reason.ends_with("upgrade it"));
}

#[test]
fn a_worse_fault_is_news_only_if_it_comes_later() {
    for (seconds, expected) in [(30, &[FAILING][..]), (120, &[FAILING, DOWN])] {
        let mut farm = WatchedFarm::new();
        farm.count_requests(10, 100);
        farm.pass(seconds);
        farm.break_instances(3);
        farm.pass(100);
        farm.break_instances(0);
        farm.pass(100);
        assert_eq!(farm.titles(), expected);
        // The first fault has not ended, and must not hide the next outage.
        farm.break_instances(3);
        farm.pass(11);
        assert_eq!(farm.titles(), [expected, &[DOWN]].concat());
    }
}

#[test]
fn another_failure_during_an_incident_has_its_own_event_and_a_message_if_it_began_later() {
    for (killed_after, messages) in [(0, 1), (40, 1), (120, 2)] {
        let mut farm = WatchedFarm::new();
        farm.count_requests(10, 100);
        farm.pass(killed_after);
        let killed_at = farm.world.now + Duration::from_secs(1);
        farm.report(1, |it| it.services[0].oom_killed_at = Some(killed_at));
        farm.pass(125 - killed_after);
        farm.count_requests(0, 100);
        farm.pass(62);
        let events = &prod(&farm.world).incidents.events;
        let fault = |event: &IncidentEvent| event.report.as_ref().unwrap().fault.to_string();
        assert_eq!(events.len(), 2, "{events:?}");
        assert_eq!(fault(&events[1]), farm.status().reason);
        assert!(events[1].at.as_millis().abs_diff(killed_at.as_millis()) < 1_000);
        assert_eq!(farm.titles(), [FAILING, FAILING][..messages]);
        assert_eq!(farm.last_text().contains("out of memory"), messages == 2);
        farm.pass(700);
        assert_eq!(farm.titles()[messages..], [RECOVERED]);
    }
}

#[test]
fn faults_that_take_turns_for_an_hour_are_each_announced_once() {
    for (turn, events_max) in [(15, 3), (90, 20)] {
        let mut farm = WatchedFarm::new();
        let began_at = farm.world.now + Duration::from_secs(1);
        while farm.seconds < 3_600 {
            farm.report(1, |_| ());
            farm.count_requests(10, 100);
            farm.pass(turn);
            farm.count_requests(0, 100);
            let now = Some(farm.world.now);
            farm.report(1, |it| it.services[0].oom_killed_at = now);
            farm.pass(turn);
        }
        farm.pass(700);
        let incidents = &prod(&farm.world).incidents;
        assert_eq!(incidents.events.len(), events_max);
        let beginning = incidents.beginnings().last().expect("an incident");
        assert!(beginning.since(began_at) < Duration::from_secs(1));
        assert_eq!(farm.titles().len(), if turn == 15 { 2 } else { 3 });
    }
}

#[test]
fn a_release_that_fails_like_the_one_before_it_has_one_message_if_it_began_later() {
    for (replaced_after, messages) in [(30, 1), (120, 2)] {
        let mut farm = WatchedFarm::new();
        farm.count_requests(10, 100);
        let first = farm.world.seen.releases[0].release.clone();
        farm.pass(replaced_after);
        for (release, events) in [("web:1", 2), (first.as_str(), 3), ("web:1", 4)] {
            farm.world.seen.releases[0].release = release.to_owned();
            farm.pass(120);
            assert_eq!(prod(&farm.world).incidents.events.len(), events);
            assert_eq!(farm.titles(), [FAILING, FAILING][..messages]);
        }
        assert_eq!(farm.last_text().contains("web:1 failed"), messages == 2);
    }
}

#[test]
fn an_approver_is_not_told_that_a_canary_which_fails_requests_is_healthy() {
    let mut farm = WatchedFarm::new();
    script::declare(&mut farm.world, script::APPROVAL);
    script::deploy(&mut farm.world, "c3");
    let mut notes_with = |errors: u64, total: u64| {
        farm.count_requests(errors, total);
        farm.world.seen.releases[0].release = script::open(&farm.world).new_release().to_string();
        farm.pass(11);
        let World { ledger, seen, .. } = &farm.world;
        ledger.describe_trial(script::open(&farm.world), Some(seen), farm.world.now)
    };
    let healthy = ["The instance that has passed is still healthy."];
    assert_eq!(notes_with(0, 40), healthy);
    assert_eq!(
        notes_with(10, 40),
        [
            "Warning: web:3 failed 10 of 40 requests (25%) within a minute: OperationalError: no database."
        ]
    );
    assert_eq!(
        notes_with(0, 0),
        ["Warning: web:3 has had too few requests since it failed 10 of 40."]
    );
    assert_eq!(notes_with(0, 40), healthy);
}

#[test]
fn a_shortage_is_announced_only_if_no_repair_ends_it() {
    let mut farm = WatchedFarm::new();
    farm.break_instances(1);
    farm.pass(300);
    assert_eq!((farm.status().state, farm.titles().len()), ("degraded", 0));
    farm.pass(1);
    assert_eq!(farm.titles(), ["Degraded: fleet web-prod"]);
}

#[test]
fn a_fleet_that_flaps_for_an_hour_gives_few_messages_and_never_a_stale_all_clear() {
    for (down, up, most) in [(10, 10, 2), (5, 5, 2), (20, 70, 6), (20, 600, 12)] {
        let mut farm = WatchedFarm::new();
        while farm.seconds < 3_600 {
            farm.break_instances(3);
            farm.pass(down);
            if down > 10 {
                assert_eq!(farm.titles().pop().as_deref(), Some(DOWN));
            }
            farm.break_instances(0);
            farm.pass(up);
        }
        farm.pass(1_000);
        let titles = farm.titles();
        assert!((2..=most).contains(&titles.len()), "{up}: {titles:?}");
        assert_eq!(titles.last().map(String::as_str), Some(RECOVERED));
    }
}

#[test]
fn a_lost_worker_gives_each_rule_one_message_about_its_own_fleets() {
    let mut farm = WatchedFarm::new();
    notify(
        &mut farm.world,
        "[{ name: all, slack: { secret: db } }, { name: one, slack: { secret: db }, fleets: [queue] }]",
    );
    farm.copy_fleet("api");
    farm.has_watcher = false;
    farm.pass(20);
    farm.copy_fleet("queue");
    farm.pass(100);
    assert_eq!(farm.titles(), NOTHING);
    farm.pass(600);
    assert!(
        farm.courier.notices()[0]
            .lines
            .contains(&"Other fleets: queue, web-prod".to_owned())
    );
    farm.has_watcher = true;
    farm.pass(600);
    let expected = [
        "State unknown: fleet api and 2 more",
        "State unknown: fleet queue",
        "Recovered: fleet api and 2 more",
        "Recovered: fleet queue",
    ];
    assert_eq!(farm.titles(), expected);
}

#[test]
fn a_teams_first_rule_is_told_of_an_outage_that_goes_on() {
    let mut farm = WatchedFarm::new();
    notify(&mut farm.world, "[]");
    farm.break_instances(3);
    farm.pass(100);
    notify(&mut farm.world, ONE_RULE);
    farm.pass(100);
    assert_eq!(farm.titles(), [DOWN]);
}

#[test]
fn slow_rollouts_and_growth_give_no_event_but_an_outage_right_after_them_does() {
    let mut farm = WatchedFarm::new();
    // Each batch takes longer than any fault may last.
    let mut batches = 0;
    let mut settle_slowly = |farm: &mut WatchedFarm| {
        while farm.world.work() || farm.world.reconcile() {
            let active = prod(&farm.world).active;
            let batch = active.and_then(|_| script::open(&farm.world).open_batch());
            let Some(batch) = batch.filter(|it| it.phase == BatchPhase::Running).cloned() else {
                continue;
            };
            let before = farm.world.seen.clone();
            let instances = &mut farm.world.seen.instances;
            instances.retain(|view| !batch.instances.contains(&view.name));
            farm.pass(310);
            farm.world.seen = before;
            batches += 1;
        }
    };
    for count in [1, 0, 2] {
        script::edit(&mut farm.world, |spec| spec.sets[0].count = count);
        farm.pass(310);
        farm.world.settle();
        farm.world.push(&format!("of {count}"));
        settle_slowly(&mut farm);
    }
    assert_eq!(batches, 3);
    assert_eq!(prod(&farm.world).incidents.events, []);
    script::edit(&mut farm.world, |spec| spec.sets[0].count = 0);
    farm.world.settle();
    script::edit(&mut farm.world, |spec| spec.sets[0].count = 2);
    farm.world.settle();
    farm.break_instances(2);
    farm.pass(11);
    assert_eq!(farm.titles(), [DOWN]);
}

#[test]
fn a_batch_hides_no_outage_that_its_strategy_does_not_allow() {
    let mut farm = WatchedFarm::new();
    let strategy = "rollout: { strategy: { blueGreen: true } }";
    script::declare(&mut farm.world, strategy);
    farm.world.push("c3");
    let is_whole = |world: &World| {
        let batch = prod(world)
            .active
            .and_then(|_| script::open(world).open_batch());
        batch.is_some_and(|it| it.phase == BatchPhase::Running && it.instances.len() == 3)
    };
    while !is_whole(&farm.world) {
        assert!(farm.world.work() || farm.world.reconcile());
    }
    farm.pass(20);
    assert_eq!(farm.titles(), NOTHING);
    farm.break_instances(usize::MAX);
    farm.pass(11);
    assert_eq!(farm.titles(), [DOWN]);
}

#[test]
fn every_lasting_outage_gives_one_failure_and_one_recovery_across_changes_of_leader() {
    for seed in 1..=12_u64 {
        let (mut farm, mut state) = (WatchedFarm::new(), seed);
        let mut below = |limit: u64| {
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            (state >> 33) % limit
        };
        let mut expected = Vec::new();
        for _ in 0..5 {
            let is_lasting = below(3) > 0;
            let down = if is_lasting {
                40 + below(200)
            } else {
                below(10)
            };
            for (broken, seconds, settled) in [(3, down, 12), (0, 1_200, 500)] {
                farm.break_instances(broken);
                let first_term = below(seconds.saturating_sub(settled).max(1));
                farm.pass(first_term);
                // The new leader has no observation until the workers have reconnected.
                (farm.monitor, farm.has_watcher) = (IncidentMonitor::default(), false);
                farm.pass(below(5));
                farm.has_watcher = true;
                farm.pass(seconds - first_term);
            }
            expected.extend([DOWN, RECOVERED].into_iter().filter(|_| is_lasting));
            assert_eq!(farm.titles(), expected, "seed {seed}");
        }
    }
}

#[test]
fn only_the_leader_records_incidents_and_a_repeated_command_records_nothing() {
    let WatchedFarm { mut world, .. } = WatchedFarm::new();
    let down = change_to(Some(NONE_SERVES));
    assert_eq!(down.since(), 5);
    let admin = Principal::user("ann", TeamRole::Admin, None);
    for who in [admin, Principal::worker("w1")] {
        let result = world.ask(who, None, down.clone());
        assert!(matches!(result, Err(CommandRejection::Denied(_))));
    }
    assert_eq!(world.farm(change_to(None)), CommandReply::Unchanged);
    for _ in 0..30 {
        assert_eq!(world.farm(down.clone()), CommandReply::Done);
        assert_eq!(world.farm(down.clone()), CommandReply::Unchanged);
        world.farm(change_to(None));
    }
    assert_eq!(prod(&world).incidents.events.len(), 20);
}

#[test]
fn a_job_is_announced_when_it_begins_to_fail_and_when_it_works_again() {
    let mut farm = WatchedFarm::new();
    script::edit(&mut farm.world, |spec| {
        let job = r#"[{ "command": "migrate", "cron": "* * * * *", "timezone": "UTC" }]"#;
        spec.jobs = serde_json::from_str(job).expect("a job");
    });
    let run_job = |farm: &mut WatchedFarm, fails: bool| {
        farm.pass(60);
        let world = &mut farm.world;
        let end = CommandEnd::Failed {
            exit: FailedExit::Code(3),
            line: "no such table".to_owned(),
        };
        world
            .commands
            .ends
            .extend(fails.then(|| ("migrate".to_owned(), end)));
        let start = CommandStart::Job {
            command: "migrate".to_owned(),
            since: prod(world).commands.jobs["migrate"].since,
            now: world.now,
        };
        let fleet = name("web-prod");
        world.farm(Command::StartCommand { fleet, start });
        world.settle();
        farm.pass(2);
    };
    for fails in [false, true, true] {
        run_job(&mut farm, fails);
    }
    let failed = "Job failed: migrate on fleet web-prod";
    assert_eq!(farm.titles(), [failed]);
    assert!(
        farm.last_text()
            .starts_with("Result: migrate exited with code 3: no such table")
    );
    assert_eq!(farm.status().state, "failing");
    run_job(&mut farm, false);
    assert_eq!(
        farm.titles(),
        [failed, "Recovered: job migrate on fleet web-prod"]
    );
    assert_eq!(farm.status().state, "healthy");
}
