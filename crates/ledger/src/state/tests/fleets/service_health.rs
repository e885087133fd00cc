//! Fleets without HTTP, the daemon's report in a soak, and the key that signs tickets.

use oast_model::bake::BakedContainer;
use oast_model::feature::UsesFeatures;
use oast_model::fleet::{GuestReport, ServiceCondition, ServiceReport};
use oast_model::pipeline::{AppService, AppSpec};
use oast_model::resource::{FleetSpec, HealthProbe};

use crate::state::tests::teams::secret_values;
use crate::state::tests::*;

fn parse(keys: &str) -> Result<FleetSpec, String> {
    let text = format!(
        "{{ apiVersion: oast/v1, kind: Fleet, name: web-prod, spec: {{ team: payments, provider: local, \
         sets: [{{ name: a, count: 2 }}], channel: {{ image: web, channel: candidate }}, {keys} }} }}"
    );
    match resource::parse_resources("farm.yaml", &text)
        .into_result()
        .map(|mut all| all.remove(0))
    {
        Ok(Resource::Fleet(spec)) => Ok(spec),
        other => Err(format!("{other:?}")),
    }
}

fn declare(world: &mut World, spec: FleetSpec) -> Result<CommandReply, CommandRejection> {
    let command = Command::ApplyResource {
        resource: Box::new(Resource::Fleet(spec)),
        expected: None,
    };
    world.ask(Principal::farm(), None, command)
}

fn serving() -> World {
    let mut world = World::new(2);
    world.farm(Command::RaiseVersion { to: 4 });
    world.push("c1");
    world.settle();
    world
}

fn report(state: ServiceCondition, restarted_at: Option<Timestamp>) -> GuestReport {
    let service = ServiceReport {
        name: "queue".to_owned(),
        state,
        restarts: u32::from(restarted_at.is_some()),
        last_exit: restarted_at.map(|_| "exit code 3".to_owned()),
        last_error: restarted_at.map(|_| "no such table: jobs".to_owned()),
        restarted_at,
        ..ServiceReport::default()
    };
    GuestReport {
        revision: Some(0),
        services: vec![service],
        ..GuestReport::default()
    }
}

/// Rolls out a second version until its canary soaks, and gives the canary a report.
fn soak_with(report: impl FnOnce(Timestamp) -> GuestReport) -> World {
    let mut world = serving();
    world.rollouts[0].strategy.soak = TimeSpan::from_secs(60);
    world.push("c2");
    while !matches!(canary_phase(&world), Some(BatchPhase::Soaking { .. })) {
        assert!(world.work() || world.reconcile(), "{:?}", world.waits);
    }
    let canary = world.seen.instances.last_mut().expect("a canary");
    canary.merge_guest(report(world.now));
    // One decision ends the soak's wait, and the next one judges.
    for _ in 0..2 {
        if matches!(canary_phase(&world), Some(BatchPhase::Soaking { .. })) {
            world.reconcile();
        }
    }
    world
}

fn canary_phase(world: &World) -> Option<BatchPhase> {
    let active = world.ledger.fleets().get("web-prod")?.active?;
    let rollout = world.ledger.rollouts().get(&active)?;
    Some(rollout.batches.first()?.phase.clone())
}

#[test]
fn a_check_for_any_status_below_500_needs_version_5() {
    let with = |status: &str| {
        parse(&format!(
            "health: {{ http: {{ port: 80, status: {status} }} }}"
        ))
    };
    assert!(with("0").is_err() && with("<400").is_err());
    let (exact, lenient) = (with("404").expect("valid"), with("<500").expect("valid"));
    let status = |spec: &FleetSpec| spec.health.http.as_ref().expect("a check").exact_status();
    assert_eq!((status(&exact), status(&lenient)), (Some(404), None));
    let version = |spec: &FleetSpec| spec.features().cluster_version();
    assert_eq!((version(&exact), version(&lenient)), (4, 5));
}

#[test]
fn the_keys_decide_what_the_provider_checks() {
    let spec = |keys: &str| parse(keys).expect("valid");
    assert_eq!(spec("").probe(), HealthProbe::Daemon);
    assert_eq!(spec("").instance_port(), None);
    assert_eq!(spec("serve: { port: 25 }").probe(), HealthProbe::Tcp(25));
    let tcp = spec("serve: { port: 25 }, health: { tcp: { port: 26 } }");
    assert_eq!(tcp.probe(), HealthProbe::Tcp(26));
    assert_eq!(tcp.instance_port(), Some(25));
    let command = spec("serve: { port: 25 }, health: { command: 'test -e \"$HOME\"' }");
    assert_eq!(command.probe(), HealthProbe::Daemon);
    let http = spec("health: { http: { port: 9000 } }");
    assert!(matches!(http.probe(), HealthProbe::Http(_)));
    assert_eq!(http.instance_port(), Some(9000));
    for (keys, problem) in [
        ("health: { tcp: { port: 1 }, command: x }", "only one of"),
        ("health: { tcp: 25 }", "tcp: { port: 25 }"),
        ("health: { command: ' ' }", "is empty"),
        (
            "rollout: { gates: [{ http: { path: / } }] }",
            "needs a port",
        ),
    ] {
        let errors = parse(keys).expect_err(keys);
        assert!(errors.contains(problem), "{errors}");
    }
}

#[test]
fn only_a_fleet_that_omits_a_former_key_needs_the_feature() {
    assert!(fleet(1).features().is_empty());
    let http = "health: { http: { port: 80 } }";
    for keys in [
        format!("serve: {{ port: 80 }}, {http}"),
        "listen: '127.0.0.1:80', serve: { port: 80 }".to_owned(),
    ] {
        let features = parse(&keys).expect("valid").features();
        assert!(features.contains(Feature::ServiceHealth), "{keys}");
    }
}

#[test]
fn a_fleet_without_a_port_check_needs_a_version_with_an_app() {
    let mut world = serving();
    let refused = declare(&mut world, parse("").expect("valid")).expect_err("no app");
    assert!(refused.to_string().contains("has no `app`"), "{refused}");
    for fleet in ["queue-a", "queue-b"] {
        let spec = FleetSpec {
            name: name(fleet),
            ..parse("").expect("valid")
        };
        declare(&mut world, spec).expect("no address is taken twice");
    }
    let queue = world.ledger.fleets().get("queue-a").expect("there");
    let blocker = world.ledger.rollout_blocker(queue, &world.version(1));
    assert!(
        blocker
            .expect("refused")
            .to_string()
            .contains("add `app.services`")
    );
}

#[test]
fn an_exit_during_the_soak_fails_the_batch_and_an_earlier_one_does_not() {
    let world = soak_with(|now| report(ServiceCondition::Active, Some(now)));
    let phase = format!("{:?}", canary_phase(&world));
    let reason = "service queue exited during the soak (exit code 3): no such table: jobs";
    assert!(
        phase.contains("Failed") && phase.contains(reason),
        "{phase}"
    );

    let before = Timestamp::from_millis(1);
    let world = soak_with(|_| report(ServiceCondition::Active, Some(before)));
    assert_eq!(canary_phase(&world), Some(BatchPhase::Passed));
}

#[test]
fn a_soak_does_not_pass_while_the_services_are_unknown() {
    let world = soak_with(|_| GuestReport {
        unreachable: Some("connection refused".to_owned()),
        ..GuestReport::default()
    });
    let waits = world.waits.clone().expect("it waits");
    assert!(waits.ends_with("is unknown: connection refused"), "{waits}");
}

#[test]
fn a_soak_passes_only_with_an_answer_from_its_end() {
    let polled = |time: Timestamp| GuestReport {
        polled_at: Some(time),
        ..report(ServiceCondition::Active, None)
    };
    let mut world = soak_with(polled);
    let waits = world.waits.clone().expect("it waits");
    assert!(waits.ends_with("to report its services"), "{waits}");
    let canary = world.seen.instances.last_mut().expect("a canary");
    canary.merge_guest(polled(world.now));
    world.reconcile();
    assert_eq!(canary_phase(&world), Some(BatchPhase::Passed));
}

#[test]
fn an_instance_without_a_release_is_repaired_and_an_unreachable_one_is_not() {
    let mut world = serving();
    world.seen.instances[0].merge_guest(GuestReport {
        unreachable: Some("no answer".to_owned()),
        ..GuestReport::default()
    });
    assert!(world.seen.instances[0].available() && !world.reconcile());

    world.seen.instances[0].merge_guest(GuestReport::default());
    assert!(!world.seen.instances[0].healthy && world.reconcile() && world.work());
    assert!(world.replaced.is_empty(), "its disk stays");
    assert!(world.seen.instances.iter().all(InstanceView::available));
}

#[test]
fn an_instance_whose_services_were_left_stopped_is_resumed() {
    let mut world = serving();
    let view = &mut world.seen.instances[0];
    view.healthy = false;
    view.merge_guest(GuestReport {
        standby: true,
        ..report(ServiceCondition::Stopped, None)
    });
    assert!(view.healthy && !view.in_rotation);
    assert!(world.reconcile() && world.work() && world.replaced.is_empty());
}

#[test]
fn metric_changes_are_distinguished_from_state_changes() {
    let mut before = serving().seen;
    before.instances[0].merge_guest(report(ServiceCondition::Active, None));
    let mut after = before.clone();
    let guest = after.instances[0].guest.as_mut().expect("a report");
    guest.cpu_millicores = Some(250);
    assert!(before.differs_only_in_figures(&after));
    after.instances[0].merge_guest(report(ServiceCondition::Restarting, None));
    assert!(!before.differs_only_in_figures(&after));
}

/// Stores an authority whose public key and ciphertext are `key`.
pub(crate) fn authority(key: &str, previous: Option<&str>) -> Command {
    let encrypted = |data: &str| Ciphertext {
        key: "k".to_owned(),
        data: data.to_owned(),
        sealed_for: None,
    };
    Command::MaintainSecrets(Box::new(SecretUpkeep::SetInstanceAuthority {
        authority: InstanceAuthority {
            public_key: key.to_owned(),
            private_key: encrypted(key),
        },
        previous: previous.map(encrypted),
    }))
}

#[test]
fn the_first_authority_stays_until_a_member_replaces_exactly_that_one() {
    let mut world = serving();
    let admin = Principal::user("ann", TeamRole::Admin, None);
    assert!(world.ask(admin, None, authority("mine", None)).is_err());
    assert_eq!(world.farm(authority("one", None)), CommandReply::Done);
    assert_eq!(world.farm(authority("two", None)), CommandReply::Unchanged);
    world.farm(secret_values::signing_key("s", "k", KeyChangeCause::First));
    let replace = || authority("three", Some("one"));
    assert_eq!(world.farm(replace()), CommandReply::Done);
    assert_eq!(world.farm(replace()), CommandReply::Unchanged);
}

/// Pushes a version whose container `site` runs as `web`, and with another command as `queue`.
fn push_container(world: &mut World, commit: &str, ports: &[u16], has_health_check: bool) {
    let queue = AppService {
        args: vec!["work".to_owned()],
        ..AppService::of_stage("site")
    };
    let services = [("web", AppService::of_stage("site")), ("queue", queue)];
    world.commands.app = Some(Box::new(AppSpec {
        services: services.map(|(name, one)| (name.to_owned(), one)).into(),
        ..AppSpec::default()
    }));
    let container = BakedContainer {
        layers: vec![Digest::of(commit.as_bytes())],
        ports: ports.to_vec(),
        has_health_check,
    };
    world.commands.containers = [("site".to_owned(), container)].into();
    world.push(commit);
    world.settle();
}

#[test]
fn a_fleet_takes_its_port_and_check_from_the_container_of_each_version() {
    let mut world = World::new(2);
    world.farm(Command::RaiseVersion { to: 4 });
    let listens = "listen: '127.0.0.1:8080'";
    declare(&mut world, parse(listens).expect("valid")).expect("declared");
    push_container(&mut world, "c1", &[3000], true);
    push_container(&mut world, "c2", &[4000], false);
    push_container(&mut world, "c3", &[80, 443], false);
    let record = world.ledger.fleets().get("web-prod").expect("the fleet");
    assert_eq!(record.good, Some(name("web:2")), "web:3 has two ports");
    assert_eq!(record.spec.serve, None, "the declaration is unchanged");
    let refusal = world.ledger.health_mismatch(&record.spec, &name("web:3"));
    assert!(
        refusal
            .expect("refused")
            .to_string()
            .contains("the ports 80, 443")
    );
    assert_eq!(world.ledger.watched_fleet(record).served_port(), Some(4000));

    let batch = |keys: &str, version: &str| {
        let mut record = record.clone();
        record.spec = parse(keys).expect("valid");
        world.ledger.fleet_of_batch(&record, Some(&name(version)))
    };
    let first = batch(listens, "web:1");
    assert_eq!(first.served_port(), Some(3000));
    assert_eq!(first.probe(), HealthProbe::Daemon);
    assert_eq!(batch(listens, "web:2").probe(), HealthProbe::Tcp(4000));
    let own = batch("serve: { port: 9 }, health: { tcp: { port: 8 } }", "web:1");
    assert!(own.served_port() == Some(9) && !own.health.of_containers);
    let queue = batch("services: [queue]", "web:1");
    assert!(queue.serve.is_none() && !queue.health.of_containers);
    let deployed = world.ledger.versions().get(&name::<VersionRef>("web:1"));
    let deployed = deployed.expect("published").deploy();
    assert_eq!(deployed.layers.last(), Some(&Digest::of(b"c1")));
}

#[test]
fn listen_without_serve_is_refused_for_a_version_that_exposes_nothing() {
    let mut world = serving();
    let spec = parse("listen: '127.0.0.1:8080'").expect("valid");
    let refusal = declare(&mut world, spec).expect_err("refused").to_string();
    assert!(refusal.contains("exposes no port"), "{refusal}");
}
