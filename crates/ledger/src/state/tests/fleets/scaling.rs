//! Autoscaling over a real ledger and planner.

use oast_model::fleet::{CpuLoad, QueriedLoad, RegionHeadroom};
use oast_model::pipeline::{ApprovalGate, RolloutGate};
use oast_model::units::CountOrPercent;

use crate::autoscale::{DemandMemory, ScalingDecision, ScalingInput};
use crate::state::tests::workers::sites;
use crate::state::tests::*;

const MINUTE: Duration = Duration::from_secs(60);
const ONE_SET: &str = "sets: [{ name: a, count: 2, maxCount: 8 }]";

fn parse(keys: &str) -> Result<resource::FleetSpec, String> {
    let text = format!(
        "{{ apiVersion: oast/v1, kind: Fleet, name: web-prod, spec: {{ team: payments,
           provider: local, listen: \"127.0.0.1:8080\", serve: {{ port: 80 }},
           health: {{ http: {{ port: 80 }} }}, channel: {{ image: web, channel: candidate }},
           {keys} }} }}"
    );
    let checked = resource::parse_resources("farm.yaml", &text);
    match checked.value.and_then(|mut found| found.pop()) {
        Some(Resource::Fleet(spec)) => Ok(spec),
        _ => Err(format!("{:?}", checked.problems)),
    }
}

fn apply(world: &mut World, keys: &str) -> CommandReply {
    world.farm(Command::ApplyResource {
        resource: Box::new(Resource::Fleet(parse(keys).expect("a fleet"))),
        expected: None,
    })
}

fn order(world: &World, count: u32) -> Command {
    let fleet = world.ledger.fleets().get("web-prod").expect("there");
    Command::ScaleFleet(Box::new(ScaleFleet {
        fleet: name("web-prod"),
        revision: fleet.revision,
        from: fleet.total(),
        sets: BTreeMap::from([(name("a"), count)]),
        cause: ScaleCause::Minimum,
    }))
}

/// Adds the command to the recorded log.
pub(crate) fn record(world: &mut World) {
    apply(world, &format!("{ONE_SET}, scale: {{ cpu: 60% }}"));
    // A refusal is recorded as well.
    let _ = world.ask(Principal::farm(), None, order(world, 8));
}

/// A farm whose fleet runs web:1, and its leader's memory.
struct ScaledFarm {
    world: World,
    memory: DemandMemory,
}

impl ScaledFarm {
    fn new(sets: &str, scale: &str) -> ScaledFarm {
        let mut world = World::new(0);
        world.farm(Command::RaiseVersion { to: VERSION });
        apply(&mut world, &format!("{sets}, scale: {scale}"));
        world.push("c1");
        world.settle();
        let memory = DemandMemory::default();
        ScaledFarm { world, memory }
    }

    fn fleet(&self) -> &FleetRecord {
        self.world.ledger.fleets().get("web-prod").expect("there")
    }

    /// Spreads CPU usage, in percent of one instance, over the serving instances.
    fn load(&mut self, percent: u64) {
        let instances = self.world.seen.instances.iter();
        self.world.seen.load.cpu = Some(CpuLoad {
            instances: instances.filter(|view| view.available()).count() as u32,
            thousandths: percent * 10,
        });
    }

    fn decide(&mut self) -> ScalingDecision {
        let world = &self.world;
        let input = ScalingInput {
            fleet: world.ledger.fleets().get("web-prod").expect("there"),
            seen: Some(&world.seen),
            now: world.now,
            wall: world.now,
            revoked: false,
            team_room: world.ledger.instance_room(&world.team),
        };
        self.memory.decide(&input).expect("it scales")
    }

    /// Decides, carries the decision out, and returns the reason.
    fn step(&mut self) -> String {
        let decision = self.decide();
        if let Some(change) = decision.change {
            self.world.farm(Command::ScaleFleet(Box::new(change)));
        }
        self.world.settle();
        decision.outlook.reason
    }

    /// The size after each of these minutes. Without a load, the last measurement stays.
    fn minutes(&mut self, count: usize, load: Option<u64>) -> Vec<u32> {
        let minute = |_| {
            self.world.now += MINUTE;
            if let Some(percent) = load {
                self.load(percent);
            }
            self.step();
            self.world.total()
        };
        (0..count).map(minute).collect()
    }

    fn running(&self, number: u32) -> Vec<String> {
        let version = self.world.version(number);
        let all = self.world.seen.instances.iter();
        let found = all.filter(|view| view.version.as_ref() == Some(&version));
        let mut names: Vec<String> = found.map(|view| view.name.to_string()).collect();
        names.sort();
        names
    }

    /// Starts a rollout of web:2 that waits after its first batch.
    fn begin_canary(&mut self) -> RolloutId {
        self.world.rollouts[0].gates = vec![RolloutGate::Approval(ApprovalGate {
            people: 1,
            by_others: false,
            when: Default::default(),
        })];
        self.world.push("c2");
        self.world.settle();
        self.fleet().active.expect("it waits for approval")
    }
}

#[test]
fn a_fleet_grows_at_once_and_shrinks_to_the_peak_of_ten_minutes() {
    let mut farm = ScaledFarm::new(ONE_SET, "{ cpu: 60% }");
    assert_eq!(farm.minutes(1, Some(120)), [2]);
    assert_eq!(farm.minutes(1, Some(290)), [5]);
    assert_eq!(farm.running(1).len(), 5);
    let change = farm.fleet().scaling.changes.last().expect("a change");
    assert_eq!((change.from, change.to), (2, 5));
    assert!(change.cause.to_string().ends_with("target 60%"));
    assert_eq!(farm.minutes(3, Some(170)), [5; 3]);
    assert!(farm.step().contains("scaling in at"));
    let sizes = farm.minutes(12, Some(10));
    assert_eq!(sizes[..6], [5; 6]);
    assert_eq!((sizes[7], sizes[11]), (3, 2));
    assert_eq!(farm.running(1), ["a-0", "a-1"]);
}

#[test]
fn unknown_or_partial_measurements_and_a_new_leader_hold_the_size() {
    let mut farm = ScaledFarm::new(ONE_SET, "{ cpu: 60% }");
    farm.minutes(1, Some(230));
    farm.world.seen.load.cpu = None;
    assert_eq!(farm.minutes(30, None), [4; 30]);
    assert!(
        farm.step()
            .starts_with("holding the size: CPU usage is unknown")
    );
    farm.world.seen.load.cpu = Some(CpuLoad {
        instances: 3,
        thousandths: 0,
    });
    assert_eq!(farm.minutes(30, None), [4; 30]);
    assert_eq!(farm.minutes(8, Some(0)), [4; 8]);
    farm.memory = DemandMemory::default();
    assert_eq!(farm.minutes(9, Some(0)), [4; 9]);
    assert_eq!(farm.minutes(3, Some(0)).last(), Some(&2));
}

#[test]
fn the_highest_demand_wins_within_the_bounds() {
    let scale = r#"{ cpu: 50%, prometheus: { query: "sum(jobs)", perInstance: 0.7 },
        schedule: [{ opens: "0 1 * * *", for: 1h, count: 6 }], scaleInAfter: 2m }"#;
    let mut farm = ScaledFarm::new(ONE_SET, scale);
    let value = |text: &str| Some(QueriedLoad::Value(name(text)));
    farm.world.seen.load.query = value("2.1");
    assert_eq!(farm.minutes(1, Some(60)), [3]);
    // An unknown source holds a scale-in, but not a scale-out.
    farm.world.seen.load.query = Some(QueriedLoad::Unknown("no server".into()));
    assert_eq!(farm.minutes(1, Some(190)), [4]);
    assert_eq!(farm.minutes(5, Some(0)), [4; 5]);
    farm.world.now = Timestamp::from_millis(3_600_000);
    assert_eq!(farm.minutes(1, Some(0)), [6]);
    farm.world.seen.load.query = value("1e30");
    assert!(farm.step().contains("limited to 8 by `maxCount`"));
    farm.world.seen.load.query = value("0");
    assert_eq!(farm.minutes(5, Some(0)).last(), Some(&6));
    assert_eq!(farm.minutes(60, Some(0)).last(), Some(&2));
}

#[test]
fn sets_grow_in_proportion_within_their_quota_and_keep_protected_instances() {
    let sets = "sets: [{ name: a, region: east, count: 1, maxCount: 12 },
        { name: b, region: west, count: 1, maxCount: 4 }, { name: c, count: 1 }]";
    let mut farm = ScaledFarm::new(sets, "{ cpu: 50%, scaleInAfter: 1m }");
    let counts = |farm: &ScaledFarm| -> Vec<u32> {
        let sets = farm.fleet().spec.sets.iter();
        sets.map(|set| set.count).collect()
    };
    farm.minutes(1, Some(450));
    assert_eq!(counts(&farm), [6, 2, 1]);
    farm.world.seen.room = vec![RegionHeadroom {
        region: name("east"),
        instances: 0,
        limit: "10 cores".into(),
    }];
    farm.load(800);
    assert!(farm.step().contains("no quota left in east: 10 cores"));
    assert_eq!(counts(&farm), [6, 4, 1]);
    let mut instances = farm.world.seen.instances.iter_mut();
    let kept = instances.find(|view| view.name.as_str() == "a-2");
    kept.expect("it exists").protected = Some("by hand".into());
    farm.minutes(3, Some(0));
    assert_eq!(counts(&farm), [3, 1, 1]);
}

#[test]
fn apply_keeps_the_size_and_clamps_it_to_new_bounds() {
    let mut farm = ScaledFarm::new(ONE_SET, "{ cpu: 60% }");
    farm.minutes(1, Some(350));
    let mut declare = |sets: &str| {
        let reply = apply(&mut farm.world, &format!("sets: [{{ name: a, {sets}"));
        (farm.world.total(), reply == CommandReply::Unchanged)
    };
    let scale = "}], scale: { cpu: 60% }";
    assert_eq!(declare(&format!("count: 2, most: 8 {scale}")), (6, true));
    assert_eq!(declare(&format!("count: 1, maxCount: 4 {scale}")).0, 4);
    assert_eq!(declare(&format!("count: 5, maxCount: 9 {scale}")).0, 5);
    assert_eq!(declare("count: 7 }]").0, 7);
    assert_eq!(declare(&format!("count: 1, maxCount: 6 {scale}")).0, 6);
    let changes = &farm.fleet().scaling.changes;
    assert!(matches!(changes[..], [SizeChange { from: 7, to: 6, .. }]));
}

#[test]
fn a_rollout_scales_out_on_the_good_release_and_never_in() {
    for (unavailable, surge, blue_green) in [(1, 0, false), (0, 1, false), (0, 0, true)] {
        let mut farm = ScaledFarm::new(ONE_SET, "{ cpu: 60% }");
        let strategy = &mut farm.world.rollouts[0].strategy;
        strategy.max_unavailable = CountOrPercent::Count(unavailable);
        strategy.max_surge = CountOrPercent::Count(surge);
        strategy.blue_green = blue_green;
        let rollout = farm.begin_canary();
        let (canary, generation) = (farm.running(2), farm.fleet().generation);
        assert_eq!(farm.minutes(1, Some(230)), [4]);
        assert!(farm.running(1).ends_with(&["a-2".into(), "a-3".into()]));
        assert_eq!(farm.minutes(20, Some(0)), [4; 20]);
        assert_eq!(
            (farm.running(2), farm.fleet().generation),
            (canary, generation)
        );
        let shrink = order(&farm.world, 3);
        let refused = farm.world.ask(Principal::farm(), None, shrink);
        assert!(refused.is_err_and(|why| why.to_string().contains("during a rollout")));
        let open = farm.world.ledger.rollouts.get_mut(&rollout);
        open.expect("it is open").gates.clear();
        // The next batch is due, but the added instance comes first.
        farm.load(290);
        farm.step();
        let first = (name("a-4"), farm.world.version(1));
        assert!(farm.world.deployed.contains_key(&first));
        assert_eq!(farm.running(2), ["a-0", "a-1", "a-2", "a-3", "a-4"]);
        assert_eq!(farm.fleet().last, Some((rollout, RolloutPhase::Succeeded)));
    }
}

#[test]
fn only_the_leader_scales_and_only_from_the_size_that_it_saw() {
    let mut farm = ScaledFarm::new(ONE_SET, "{ cpu: 60% }");
    let world = &mut farm.world;
    let (grow, beyond) = (order(world, 4), order(world, 9));
    for role in [TeamRole::Viewer, TeamRole::Operator, TeamRole::Admin] {
        let denied = world.ask(Principal::user("ann", role, None), None, grow.clone());
        assert!(matches!(denied, Err(CommandRejection::Denied(_))));
    }
    assert!(world.ask(Principal::farm(), None, beyond).is_err());
    assert_eq!(world.farm(grow.clone()), CommandReply::Done);
    assert!(world.ask(Principal::farm(), None, grow).is_err());
    let state = |farm: &ScaledFarm| {
        let (ledger, seen) = (&farm.world.ledger, Some(&farm.world.seen));
        crate::status::of_fleet(ledger, farm.fleet(), seen, None, Timestamp::EPOCH)
            .summary
            .state
    };
    assert_eq!(state(&farm), "scaling");
    farm.world.settle();
    assert_eq!(state(&farm), "healthy");
    farm.world.seen.instances.pop();
    assert_eq!(state(&farm), "degraded");
}

#[test]
fn impossible_scaling_is_an_error() {
    let cpu = "scale: { cpu: 60% }";
    let schedule = r#"scale: { schedule: [{ opens: "0 7 * * *", for: 1h, count: 9 }] }"#;
    let query = "scale: { prometheus: { query: up, perInstance: 0 } }";
    for (set, keys, expected) in [
        ("count: 3, maxCount: 2", cpu, "less than `count` (3)"),
        ("count: 3", cpu, "requires a maximum size"),
        ("count: 0, maxCount: 2", cpu, "would never grow"),
        ("count: 1, maxCount: 2, most: 3", cpu, "is an alias for"),
        ("count: 1, maxCount: 8", schedule, "sets allow only 8"),
        ("count: 1, maxCount: 8", query, "must be greater than 0"),
        ("count: 1, maxCount: 8", "scale: {}", "requires `cpu`"),
        ("count: 1, maxCount: 8", "scale: { cpu: 0.6 }", "1% to 99%"),
        ("count: 1, maxCount: 8", "scale: { cpu: 100% }", "1% to 99%"),
        (
            "count: 1, most: 8",
            "workers: {}, scale: { cpu: 9% }",
            "task queue",
        ),
        (
            "count: 1",
            "metrics: { port: 1, errors: \"sum(x)\" }",
            "valid counter name",
        ),
    ] {
        let found = parse(&format!("sets: [{{ name: a, {set} }}], {keys}"));
        let found = found.expect_err(expected);
        assert!(found.contains(expected), "{expected} in {found}");
    }
}

#[test]
fn max_count_is_printed_as_most_only_for_a_worker_fleet() {
    for (keys, printed) in [("workers: {}", "most"), ("scale: { cpu: 60% }", "maxCount")] {
        let fleet = parse(&format!("{ONE_SET}, {keys}")).expect("a fleet");
        let value = resource::file::to_value(&Resource::Fleet(fleet));
        assert_eq!(value["spec"]["sets"][0][printed], 8);
    }
}

#[test]
fn a_version_without_services_is_not_rolled_out_through_a_built_in_comparison() {
    let mut farm = ScaledFarm::new(ONE_SET, "{ cpu: 60% }");
    farm.world.rollouts[0].gates = vec![RolloutGate::Compare(oast_model::pipeline::CompareGate {
        is_built_in: true,
        ..Default::default()
    })];
    farm.world.push("c2");
    farm.world.settle();
    assert_eq!((farm.fleet().active, farm.running(1).len()), (None, 2));
}

#[test]
fn the_teams_quota_limits_growth_and_never_stops_shrinking() {
    let mut farm = ScaledFarm::new(ONE_SET, "{ cpu: 60% }");
    sites::declare_team(&mut farm.world, "quota: { instances: 4 }");
    farm.load(400);
    let reason = farm.step();
    assert!(
        reason.ends_with("limited to 4 by the team's `quota.instances`"),
        "{reason}"
    );
    assert_eq!(farm.fleet().total(), 4);
    let more = order(&farm.world, 5);
    assert!(farm.world.ask(Principal::farm(), None, more).is_err());
    sites::declare_team(&mut farm.world, "quota: { instances: 1 }");
    assert_eq!(farm.minutes(2, Some(400)), [4, 4]);
    assert_eq!(farm.minutes(30, Some(10)).last(), Some(&2));
}
