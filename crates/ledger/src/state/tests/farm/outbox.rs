//! Statuses and notifications, from the event to a simulated destination.

pub(crate) mod failures;
mod limits;
mod notices;
mod statuses;

use oast_model::pipeline::{ApprovalGate, RolloutGate, SecretRef};
use oast_model::resource::{GitHostKind, GitHostSpec, GithubAppSpec, StatusSettings};

use crate::delivery::{self, DeliveryPlanner, NoticeText, PlannedDelivery};
use crate::state::tests::sources::pull_requests::declare;
use crate::state::tests::*;

const MINUTE: Duration = Duration::from_secs(60);

/// A message that a destination has accepted.
struct Received {
    at: Timestamp,
    key: OutboxKey,
    entry: OutboxEntry,
    requests: u32,
}

/// A leader's delivery loop, with destinations that answer at once.
#[derive(Default)]
pub(super) struct Courier {
    planner: DeliveryPlanner,
    received: Vec<Received>,
    /// How every attempt fails.
    failure: Option<DeliveryFailure>,
    attempts: usize,
}

impl Courier {
    /// Sends what is due, and returns the results without recording them.
    fn send(&mut self, world: &World) -> Vec<DeliveryResult> {
        let plan = self.planner.plan(&world.ledger, world.now);
        let mut results = plan.expired;
        for delivery in plan.deliveries {
            self.attempts += 1;
            let attempt = match self.failure {
                Some(failure) => Err((failure, "it broke".to_owned())),
                None => Ok(self.receive(world.now, &delivery)),
            };
            results.push(self.planner.finish(delivery, attempt, world.now));
        }
        results
    }

    fn receive(&mut self, at: Timestamp, delivery: &PlannedDelivery) -> u32 {
        let (key, entry) = (delivery.key.clone(), delivery.entry.clone());
        let is_known = self.received.iter().any(|known| known.key == key);
        let is_created = matches!(entry.message, OutboxMessage::Rollout(_)) && !is_known;
        let requests = 1 + u32::from(is_created);
        self.received.push(Received {
            at,
            key,
            entry,
            requests,
        });
        requests
    }

    fn record(&mut self, world: &mut World, results: Vec<DeliveryResult>) {
        for batch in results.chunks(DELIVERIES_MAX) {
            let results = batch.to_vec();
            world.farm(Command::RecordDeliveries { results });
            batch.iter().for_each(|it| self.planner.release(&it.key));
        }
    }

    /// Delivers everything that is due.
    fn deliver(&mut self, world: &mut World) {
        loop {
            let results = self.send(world);
            if results.is_empty() {
                return;
            }
            self.record(world, results);
        }
    }

    /// Lets time pass, and delivers every few seconds.
    fn wait(&mut self, world: &mut World, time: Duration) {
        let end = world.now + time;
        while world.now < end {
            world.now += Duration::from_secs(2).max(time / 60);
            self.deliver(world);
        }
    }

    /// Lets the farm work until it rests, and delivers after each step.
    pub(super) fn settle(&mut self, world: &mut World) {
        for _ in 0..500 {
            self.deliver(world);
            if !world.work() && !world.reconcile() {
                return self.deliver(world);
            }
        }
        panic!("the farm does not come to rest");
    }

    /// The descriptions of a commit's statuses, in the order of their arrival.
    fn statuses(&self, wanted: &str) -> Vec<String> {
        let describe =
            |it: &Received| match (&it.key.destination, &it.key.subject, &it.entry.message) {
                (
                    OutboxDestination::Statuses(_),
                    OutboxSubject::Commit { commit, .. },
                    OutboxMessage::Run(run),
                ) if commit == wanted => Some(delivery::describe_run(run)),
                _ => None,
            };
        self.received.iter().filter_map(describe).collect()
    }

    fn status(&self, commit: &str) -> String {
        self.statuses(commit).pop().unwrap_or_default()
    }

    fn notices(&self) -> Vec<NoticeText> {
        let text = |it: &Received| match &it.entry.message {
            OutboxMessage::Notice(notice) => Some(NoticeText::of(notice, it.entry.replaced)),
            _ => None,
        };
        self.received.iter().filter_map(text).collect()
    }

    fn titles(&self) -> Vec<String> {
        self.notices().into_iter().map(|it| it.title).collect()
    }
}

/// Turns statuses on, with a host of this kind.
pub(super) fn report_to(world: &mut World, kind: GitHostKind) {
    declare(world, |spec| {
        spec.url = "https://git.example.com/acme/web.git".to_owned();
        spec.statuses = Some(StatusSettings::default());
        spec.host = Some(GitHostSpec {
            kind: Some(kind),
            ..GitHostSpec::default()
        });
    });
}

fn use_app(world: &mut World) {
    report_to(world, GitHostKind::Github);
    declare(world, |spec| {
        let private_key = SecretRef {
            secret: name("app-key"),
        };
        spec.host.as_mut().expect("set above").app = Some(GithubAppSpec { id: 7, private_key });
    });
}

fn team_file(rules: &str) -> String {
    format!("apiVersion: oast/v1\nkind: Team\nname: payments\nspec:\n  notifications: {rules}\n")
}

/// The command that gives the team `payments` these rules, and changes nothing else.
fn rules_command(world: &World, rules: &str) -> Command {
    let parsed = resource::parse_resources("team.yaml", &team_file(rules)).into_result();
    let Resource::Team(read) = parsed.expect("valid").remove(0) else {
        panic!("not a team");
    };
    let mut spec = world
        .ledger
        .teams()
        .get("payments")
        .expect("declared")
        .spec
        .clone();
    spec.notifications = read.notifications;
    Command::ApplyResource {
        resource: Box::new(Resource::Team(spec)),
        expected: None,
    }
}

pub(super) fn notify(world: &mut World, rules: &str) {
    let command = rules_command(world, rules);
    world.farm(command);
}

pub(super) const ONE_RULE: &str = "[{ name: ops, slack: { secret: db } }]";

/// Ends the current task of a run.
fn end_with(world: &mut World, run: RunId, outcome: AttemptOutcome) {
    let token = world.lease(run);
    let ended = world.worker(token, TaskReport::Finished(outcome));
    ended.expect("accepted");
}

fn failure(reason: &str, details: &[&str]) -> AttemptOutcome {
    AttemptOutcome::Failed {
        reason: reason.to_owned(),
        details: details.iter().map(|line| (*line).to_owned()).collect(),
        no_file: false,
        commit: None,
    }
}

fn require_approval(world: &mut World) {
    world.rollouts[0].gates = vec![RolloutGate::Approval(ApprovalGate {
        people: 1,
        by_others: false,
        when: Default::default(),
    })];
}

fn steer(world: &mut World, what: RolloutControl) {
    let open = world.ledger.rollouts().keys().next().copied();
    let command = Command::SteerRollout {
        rollout: open.expect("a rollout is open"),
        what,
        reason: String::new(),
    };
    let ann = Principal::user("ann", TeamRole::Admin, None);
    world.ask(ann, None, command).expect("ann may");
}

/// A farm with two instances that run `web:1`.
fn running_farm() -> World {
    let mut world = World::of_version(4);
    world.resize(2);
    world.push("c1");
    world.settle();
    world
}

/// Uses the outbox, for the recorded log.
pub(crate) fn record(world: &mut World) {
    report_to(world, GitHostKind::Github);
    notify(world, ONE_RULE);
    let mut courier = Courier::default();
    let run = world.push("reported");
    courier.deliver(world);
    end_with(world, run, failure("oast.yaml has 1 problem", &[]));
    courier.failure = Some(DeliveryFailure::Unavailable);
    courier.deliver(world);
}

#[test]
fn a_farm_without_statuses_and_rules_stores_nothing() {
    let mut world = running_farm();
    world.bad = Some(world.version(2));
    world.push("c2");
    world.settle();
    let ledger = &world.ledger;
    assert!(ledger.outbox.is_empty() && ledger.destinations.is_empty() && ledger.topics.is_empty());
}

#[test]
fn only_the_leader_records_deliveries_and_a_repeated_result_changes_no_entry() {
    let mut world = World::of_version(4);
    report_to(&mut world, GitHostKind::Gitea);
    world.push("c1");
    let results = Courier::default().send(&world);
    let command = Command::RecordDeliveries { results };
    assert_eq!(command.since(), 4);
    for role in [TeamRole::Viewer, TeamRole::Operator, TeamRole::Admin] {
        let refused = world.ask(Principal::user("ann", role, None), None, command.clone());
        assert!(matches!(refused, Err(CommandRejection::Denied(_))));
    }
    let entries =
        |world: &World| Vec::from_iter(world.ledger.outbox.iter().map(|(_, it)| it.clone()));
    world.farm(command.clone());
    let once = entries(&world);
    world.farm(command);
    assert!(!once[0].is_waiting && once == entries(&world));
}

/// A rollout that is approved and then one that is rolled back. The leader is replaced once, at each
/// step in turn: before it sends, or after it has sent and before it records.
#[test]
fn a_change_of_leader_at_any_point_loses_nothing() {
    let story = |kill_at: usize, has_sent: bool| {
        let mut world = running_farm();
        report_to(&mut world, GitHostKind::Github);
        notify(
            &mut world,
            "[{ name: ops, slack: { secret: db }, events: [approval, rollback] }]",
        );
        require_approval(&mut world);
        world.bad = Some(world.version(3));
        let (mut courier, mut step) = (Courier::default(), 0);
        let mut settle = |world: &mut World| loop {
            if step == kill_at {
                if has_sent {
                    courier.send(world);
                }
                // The new leader starts from a snapshot.
                let mut loaded = Ledger::for_loading();
                for (key, value) in world.ledger.records() {
                    loaded.load(&key, &value).expect("readable");
                }
                assert_eq!(loaded.digest(), world.ledger.digest());
                courier.planner = DeliveryPlanner::new(&loaded, world.now);
            }
            step += 1;
            courier.deliver(world);
            if !world.work() && !world.reconcile() {
                break;
            }
        };
        world.push("c2");
        settle(&mut world);
        steer(&mut world, RolloutControl::Approve);
        settle(&mut world);
        world.push("c3");
        settle(&mut world);
        courier.wait(&mut world, MINUTE);
        assert_eq!(courier.status("c2"), "Rolled out web:2");
        assert_eq!(courier.status("c3"), "Failed in rollout to web-prod");
        let mut titles = courier.titles();
        assert!(titles.len() <= 2 + usize::from(has_sent), "{titles:?}");
        titles.dedup();
        let expected = [
            "Approval needed: web:2 on fleet web-prod",
            "Rolled back: fleet web-prod from web:3 to web:2",
        ];
        assert_eq!(titles, expected, "killed at {kill_at}");
        assert!(world.ledger.outbox.iter().all(|(_, it)| !it.is_waiting));
        step
    };
    for kill_at in 0..story(usize::MAX, false) {
        story(kill_at, false);
        story(kill_at, true);
    }
}
