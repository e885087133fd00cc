//! Instances that stay unhealthy, and restarts.

use oast_model::pipeline::{ApprovalGate, RolloutGate};
use oast_model::resource::{DriftPolicy, ReplacePolicy};
use oast_model::units::CountOrPercent;

use crate::state::tests::*;

const MINUTE: Duration = Duration::from_secs(60);

/// A fleet on `web:1` in a farm of this cluster version.
fn serving_at(version: u32, instances: u32, strategy: RolloutStrategy) -> World {
    let mut world = World::new(instances);
    world.farm(Command::RaiseVersion { to: version });
    world.rollouts[0].strategy = strategy;
    world.push("c1");
    world.settle();
    assert!(world.runs_everywhere(&world.version(1)));
    world.out_of_service_max = 0;
    world
}

fn serving(instances: u32) -> World {
    serving_at(4, instances, RolloutStrategy::default())
}

fn record(world: &World) -> &FleetRecord {
    world.ledger.fleets().get("web-prod").expect("there")
}

fn instance<'w>(world: &'w mut World, name: &str) -> &'w mut InstanceView {
    let mut all = world.seen.instances.iter_mut();
    all.find(|seen| seen.name.as_str() == name).expect("there")
}

fn hang(world: &mut World, names: &[&str]) {
    for name in names {
        let seen = instance(world, name);
        (seen.healthy, seen.in_rotation) = (false, false);
    }
}

fn declare(world: &mut World, change: impl FnOnce(&mut resource::FleetSpec)) {
    let mut spec = record(world).spec.clone();
    change(&mut spec);
    world.farm(Command::ApplyResource {
        resource: Box::new(Resource::Fleet(spec)),
        expected: None,
    });
}

/// Lets the leader and a worker act until a replacement is done. Returns how long that took, or
/// `None` if the leader has nothing to wait for.
fn next_replacement(world: &mut World) -> Option<Duration> {
    let (began, before) = (world.now, world.replaced.len());
    while world.replaced.len() == before {
        let in_repair = world.ledger.busy_instances(record(world));
        world.unhealthy.observe(&world.seen, &in_repair, world.now);
        if !world.work() && !world.reconcile() {
            return None;
        }
    }
    Some(world.now.since(began))
}

fn minutes_to_replacement(world: &mut World) -> Option<u64> {
    next_replacement(world).map(|took| (took + MINUTE / 2).as_secs() / 60)
}

fn replaced(world: &World) -> Vec<String> {
    let names = |batch: &Vec<InstanceName>| {
        let names: Vec<&str> = batch.iter().map(|name| name.as_str()).collect();
        names.join(" ")
    };
    world.replaced.iter().map(names).collect()
}

fn restart_as(
    world: &mut World,
    who: Principal,
    instances: &[&str],
) -> Result<CommandReply, CommandRejection> {
    let command = Command::RestartFleet {
        fleet: name("web-prod"),
        instances: instances.iter().map(|text| name(text)).collect(),
        reason: "a leak".to_owned(),
    };
    world.ask(who, None, command)
}

fn operator() -> Principal {
    Principal::user("ann", TeamRole::Operator, Some(name("payments")))
}

fn restart(world: &mut World, instances: &[&str]) -> Result<CommandReply, CommandRejection> {
    restart_as(world, operator(), instances)
}

fn last_phase(world: &World) -> Option<RolloutPhase> {
    assert_eq!(record(world).active, None, "{:?}", world.waits);
    record(world).last.map(|(_, phase)| phase)
}

#[test]
fn an_instance_that_stays_unhealthy_for_five_minutes_is_replaced() {
    let mut world = serving(4);
    hang(&mut world, &["a-2"]);
    world.unhealthy.observe(&world.seen, &[], world.now);
    world.now += 4 * MINUTE;
    // One healthy moment restarts its time.
    instance(&mut world, "a-2").healthy = true;
    world.unhealthy.observe(&world.seen, &[], world.now);
    hang(&mut world, &["a-2"]);
    assert_eq!(minutes_to_replacement(&mut world), Some(5));
    assert_eq!(replaced(&world), ["a-2"]);
    assert!(instance(&mut world, "a-2").available());
    assert_eq!(next_replacement(&mut world), None);
}

#[test]
fn time_without_an_observation_does_not_count() {
    let mut world = serving(4);
    hang(&mut world, &["a-2"]);
    world.unhealthy.observe(&world.seen, &[], world.now);
    world.now += 60 * MINUTE;
    world.since = world.now;
    assert_eq!(minutes_to_replacement(&mut world), Some(5));
}

#[test]
fn replacements_stay_within_the_budget() {
    let strategy = RolloutStrategy {
        max_unavailable: CountOrPercent::Count(2),
        ..RolloutStrategy::default()
    };
    let mut world = serving_at(4, 8, strategy);
    hang(&mut world, &["a-1", "a-2", "a-3"]);
    while next_replacement(&mut world).is_some() {}
    assert_eq!(replaced(&world).iter().map(String::len).max(), Some(7));
    assert_eq!(world.replaced.concat().len(), 3);
}

#[test]
fn if_most_are_unhealthy_one_is_tried_at_growing_intervals_until_it_helps() {
    let mut world = serving(4);
    world.bad = Some(world.version(1));
    hang(&mut world, &["a-0", "a-1", "a-2", "a-3"]);
    let pauses = [(); 6].map(|()| minutes_to_replacement(&mut world).expect("it is tried"));
    assert_eq!(pauses, [5, 10, 20, 40, 60, 60]);
    assert_eq!(world.replaced, vec![world.replaced[0].clone(); 6]);
    assert_eq!(world.replaced[0].len(), 1);

    world.bad = None;
    let pauses = [(); 4].map(|()| minutes_to_replacement(&mut world).expect("it is tried"));
    assert_eq!(pauses, [60, 0, 0, 0]);
    assert!(world.seen.instances.iter().all(InstanceView::available));
    assert_eq!(record(&world).failed_replacement, None);
}

#[test]
fn instances_that_a_replacement_does_not_cure_wait_longer_even_if_half_are_healthy() {
    let strategy = RolloutStrategy {
        max_unavailable: CountOrPercent::Count(1),
        ..RolloutStrategy::default()
    };
    let mut world = serving_at(4, 4, strategy);
    world.bad = Some(world.version(1));
    hang(&mut world, &["a-0", "a-1"]);
    let pauses = [(); 5].map(|()| minutes_to_replacement(&mut world).expect("it is tried"));
    assert_eq!(pauses, [5, 0, 20, 40, 60]);
}

#[test]
fn fleets_that_others_also_manage_must_enable_replacement() {
    let mut world = serving(4);
    declare(&mut world, |spec| spec.drift = DriftPolicy::Report);
    hang(&mut world, &["a-0"]);
    assert_eq!(next_replacement(&mut world), None);
    let note = world.waits.clone().expect("a note");
    assert!(note.contains("a-0 is unhealthy") && note.contains("replaceAfter"));
    let enabled = ReplacePolicy::After(TimeSpan::from_secs(120));
    declare(&mut world, |spec| spec.health.replace_after = Some(enabled));
    assert_eq!(minutes_to_replacement(&mut world), Some(2));

    let replace_after = |health: &str, azure: &str| {
        let text = format!(
            "{{ apiVersion: oast/v1, kind: Fleet, name: web, spec: {{ team: shop, provider: azure, \
             sets: [{{ name: a, region: westeurope, count: 2 }}], listen: '203.0.113.1:80', \
             serve: {{ port: 80 }}, channel: {{ image: web, channel: stable }}, \
             health: {{ http: {{ port: 80 }}{health} }}, azure: {{ size: Standard_D2s_v5{azure}, \
             subnet: /subscriptions/s/resourceGroups/g/providers/Microsoft.Network/virtualNetworks/n/subnets/a }} }} }}"
        );
        match &resource::parse_resources("farm.yaml", &text)
            .into_result()
            .expect("valid")[..]
        {
            [Resource::Fleet(spec)] => spec
                .replace_after(FleetDefaults::CURRENT.replace_after)
                .map(|after| after.to_string()),
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(replace_after("", "").as_deref(), Some("5m"));
    assert_eq!(replace_after(", replaceAfter: never", ""), None);
    assert_eq!(replace_after("", ", adopt: true"), None);
    let enabled = replace_after(", replaceAfter: 90s", ", adopt: true");
    assert_eq!(enabled.as_deref(), Some("1m30s"));
}

#[test]
fn protected_instances_and_earlier_cluster_versions_are_left_alone() {
    let mut world = serving(4);
    hang(&mut world, &["a-0"]);
    instance(&mut world, "a-0").protected = Some("under investigation".to_owned());
    assert_eq!(next_replacement(&mut world), None);

    let mut world = serving_at(3, 4, RolloutStrategy::default());
    hang(&mut world, &["a-0"]);
    assert_eq!(next_replacement(&mut world), None);
    world.farm(Command::RaiseVersion { to: 4 });
    assert_eq!(minutes_to_replacement(&mut world), Some(5));
}

#[test]
fn while_a_rollout_waits_only_instances_of_the_stable_version_are_replaced() {
    let mut world = serving(5);
    let approval = ApprovalGate {
        people: 1,
        by_others: true,
        when: Default::default(),
    };
    world.rollouts[0].gates = vec![RolloutGate::Approval(approval)];
    world.push("c2");
    world.settle();
    let new = Some(world.version(2));
    assert_eq!(instance(&mut world, "a-0").version, new);
    hang(&mut world, &["a-0", "a-3"]);
    assert_eq!(next_replacement(&mut world), None);
    world.now += 5 * MINUTE;
    while next_replacement(&mut world).is_some() {}
    assert_eq!(replaced(&world), ["a-3"]);
}

#[test]
fn a_restart_replaces_each_instance_once_within_the_budget_and_without_gates() {
    let mut world = World::new(3);
    world.farm(Command::RaiseVersion { to: 4 });
    world.push("c1");
    world.settle();
    let approval = RolloutGate::Approval(ApprovalGate {
        people: 1,
        by_others: true,
        when: Default::default(),
    });
    let fleet = world
        .ledger
        .fleets
        .get_mut(&name("web-prod"))
        .expect("there");
    fleet.gates = vec![approval];
    world.ledger.drain();
    world.out_of_service_max = 0;
    let before = record(&world).clone();
    restart(&mut world, &[]).expect("accepted");
    world.settle();
    assert_eq!(replaced(&world), ["a-0", "a-1", "a-2"]);
    assert_eq!(world.out_of_service_max, 1);
    assert_eq!(last_phase(&world), Some(RolloutPhase::Succeeded));
    let after = record(&world);
    assert_eq!(
        (&after.target, &after.gates, &after.well),
        (&before.target, &before.gates, &before.well)
    );
}

#[test]
fn a_restart_without_a_budget_adds_an_instance_first() {
    let strategy = RolloutStrategy {
        max_unavailable: CountOrPercent::Count(0),
        max_surge: CountOrPercent::Count(1),
        ..RolloutStrategy::default()
    };
    let mut world = serving_at(4, 2, strategy);
    restart(&mut world, &[]).expect("accepted");
    assert!(world.reconcile() && world.work());
    assert_eq!((world.seen.instances.len(), world.replaced.len()), (3, 0));
    world.settle();
    assert_eq!(replaced(&world), ["a-0", "a-1"]);
    assert_eq!(world.seen.instances.len(), 2);
}

#[test]
fn a_restart_changes_only_the_named_instances() {
    let mut world = serving(4);
    hang(&mut world, &["a-0", "a-3"]);
    restart(&mut world, &["a-3"]).expect("accepted");
    world.settle();
    assert_eq!(replaced(&world), ["a-3"]);
    assert_eq!(last_phase(&world), Some(RolloutPhase::Succeeded));
    assert!(!instance(&mut world, "a-0").healthy);
}

#[test]
fn a_restart_stops_at_the_first_instance_that_does_not_come_back() {
    let mut world = serving(4);
    world.bad = Some(world.version(1));
    restart(&mut world, &[]).expect("accepted");
    world.settle();
    assert_eq!(replaced(&world), ["a-0"]);
    assert_eq!(last_phase(&world), Some(RolloutPhase::Failed));
    assert!(record(&world).barred.is_empty());
}

#[test]
fn an_aborted_restart_leaves_the_remaining_instances_alone() {
    let mut world = serving(4);
    let Ok(CommandReply::Rollout(Some(rollout))) = restart(&mut world, &[]) else {
        panic!("no restart")
    };
    assert!(world.reconcile() && world.work());
    world.farm(Command::AbortRollout {
        rollout,
        reason: Default::default(),
        errored: false,
    });
    world.settle();
    assert_eq!(replaced(&world), ["a-0"]);
    assert_eq!(last_phase(&world), Some(RolloutPhase::RolledBack));
}

#[test]
fn a_restart_is_refused_with_its_reason() {
    let mut world = serving(2);
    let viewer = Principal::user("vic", TeamRole::Viewer, Some(name("payments")));
    let stranger = Principal::user("sam", TeamRole::Admin, Some(name("search")));
    for who in [viewer, stranger] {
        let refused = restart_as(&mut world, who, &[]);
        assert!(matches!(refused, Err(CommandRejection::Denied(_))));
    }
    let why = |world: &mut World, instances: &[&str]| {
        restart(world, instances).expect_err("refused").to_string()
    };
    assert_eq!(why(&mut world, &["a-2"]), "there is no instance `a-2`");
    let freeze = |reason: Option<&str>| Command::Freeze {
        fleet: None,
        reason: reason.map(str::to_owned),
    };
    world.farm(freeze(Some("a sale")));
    assert!(why(&mut world, &[]).contains("frozen"));
    world.farm(freeze(None));
    restart(&mut world, &[]).expect("accepted");
    assert!(why(&mut world, &[]).contains("open rollout"));

    let mut empty = World::new(2);
    empty.farm(Command::RaiseVersion { to: 4 });
    assert!(why(&mut empty, &[]).contains("no instances"));
}

#[test]
fn a_rollout_of_the_current_version_replaces_unhealthy_instances_and_never_rolls_back() {
    let mut world = serving(3);
    let start = |world: &mut World| {
        let command = Command::BeginRollout {
            fleet: name("web-prod"),
            version: Some(world.version(1)),
            by_hand: ByHand::default(),
        };
        world.ask(operator(), None, command).expect("accepted");
        world.settle();
        last_phase(world)
    };
    assert_eq!(start(&mut world), Some(RolloutPhase::Succeeded));
    assert!(world.replaced.is_empty());
    hang(&mut world, &["a-1"]);
    assert_eq!(start(&mut world), Some(RolloutPhase::Succeeded));
    hang(&mut world, &["a-2"]);
    world.bad = Some(world.version(1));
    assert_eq!(start(&mut world), Some(RolloutPhase::Failed));
    assert_eq!(replaced(&world), ["a-1", "a-2"]);
}

#[test]
fn drift_does_not_hide_what_an_unhealthy_instance_waits_for() {
    let strategy = RolloutStrategy {
        max_unavailable: CountOrPercent::Count(0),
        max_surge: CountOrPercent::Count(1),
        ..RolloutStrategy::default()
    };
    let after = ReplacePolicy::After(TimeSpan::from_secs(120));
    for drift in [DriftPolicy::Repair, DriftPolicy::Report] {
        for (policy, remedy, minutes) in [
            (after, "replacement starts at", 2),
            (ReplacePolicy::Never, "`oast fleet restart web-prod a-1`", 0),
        ] {
            let mut world = serving_at(5, 4, strategy.clone());
            world.push("c2");
            world.settle();
            declare(&mut world, |spec| {
                (spec.drift, spec.health.replace_after) = (drift, Some(policy));
            });
            instance(&mut world, "a-0").version = Some(world.version(1));
            hang(&mut world, &["a-1"]);
            let began = world.now;
            world.unhealthy.observe(&world.seen, &[], began);
            world.reconcile();
            let note = world.waits.clone().expect("a note");
            assert!(note.starts_with("a-0 does not run web:2"), "{note}");
            assert!(note.contains(remedy), "{note}");
            assert_eq!(world.now.since(began).as_secs() / 60, minutes);
        }
    }
}

#[test]
fn a_restart_is_suggested_only_if_the_farm_accepts_it() {
    for obstacle in ["none", "revoked", "frozen"] {
        let mut world = serving_at(5, 4, RolloutStrategy::default());
        declare(&mut world, |spec| spec.drift = DriftPolicy::Report);
        let reason = Some("an incident".to_owned());
        if obstacle == "revoked" {
            let version = world.version(1);
            world.farm(Command::RevokeVersion { version, reason });
        } else if obstacle == "frozen" {
            world.farm(Command::Freeze {
                fleet: None,
                reason,
            });
        }
        hang(&mut world, &["a-1"]);
        assert_eq!(next_replacement(&mut world), None);
        let note = world.waits.clone().expect("a note");
        assert_eq!(
            note.contains("oast fleet restart"),
            restart(&mut world, &["a-1"]).is_ok(),
            "{note}"
        );
    }
}
