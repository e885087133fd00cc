//! Settings and secrets of a fleet, and the rollouts between releases.

use oast_model::fleet::GuestReport;
use oast_model::pipeline::{AppService, AppSpec, ApprovalGate, ApprovalTime, RolloutGate};
use oast_model::reason::ReasonCode;
use oast_model::release::{ReleaseSettings, SettingsMismatch};
use oast_model::resource::{FleetPolicy, FleetSpec, SettingValue};

use crate::state::tests::teams::secret_values;
use crate::state::tests::*;

type Answer = Result<CommandReply, CommandRejection>;

fn app(needs: &[&str]) -> Option<Box<AppSpec>> {
    let service = |name: &str| (name.to_owned(), AppService::of_command(name));
    Some(Box::new(AppSpec {
        needs: needs.iter().map(ToString::to_string).collect(),
        services: [service("web"), service("queue")].into(),
        ..AppSpec::default()
    }))
}

/// The fleet with these variables, written `NAME=TEXT` or `NAME=@SECRET`.
fn spec(count: u32, env: &str) -> FleetSpec {
    let mut spec = fleet(count);
    for (key, text) in env.split(' ').filter_map(|pair| pair.split_once('=')) {
        let value = match text.strip_prefix('@') {
            Some(secret) => SettingValue::Secret(name(secret)),
            None => SettingValue::Text(text.to_owned()),
        };
        spec.settings.env.insert(key.to_owned(), value);
    }
    spec
}

fn ask(world: &mut World, command: Command) -> Answer {
    world.ask(Principal::user("ann", TeamRole::Admin, None), None, command)
}

fn declare(world: &mut World, spec: FleetSpec) -> Answer {
    let (resource, expected) = (Box::new(Resource::Fleet(spec)), None);
    ask(world, Command::ApplyResource { resource, expected })
}

fn apply(world: &mut World, env: &str) -> Answer {
    declare(world, spec(world.total(), env))
}

fn hold(world: &mut World, env: &str) {
    let (resource, expected) = (Box::new(Resource::Fleet(spec(world.total(), env))), None);
    ask(world, Command::ApplyHeld { resource, expected }).expect("held");
}

fn secret(fleet: &str, value: &str) -> Command {
    Command::StoreSecret(Box::new(StoreSecret {
        scope: SecretScope::Fleet(name("payments"), name(fleet)),
        name: name("db"),
        value: Ciphertext {
            key: "k".to_owned(),
            data: value.to_owned(),
            sealed_for: None,
        },
        branches: None,
        pipelines: None,
        pull_requests: None,
        origin: None,
    }))
}

pub(crate) fn rotate(world: &mut World, value: &str) {
    ask(world, secret("web-prod", value)).expect("stored");
}

fn delete_secret() -> Command {
    Command::DeleteFleetSecret {
        fleet: name("web-prod"),
        name: name("db"),
    }
}

fn restart(world: &mut World, instances: &[&str]) {
    let command = Command::RestartFleet {
        fleet: name("web-prod"),
        instances: instances.iter().map(|one| name(one)).collect(),
        reason: String::new(),
    };
    ask(world, command).expect("a restart");
}

fn begin(world: &mut World, number: Option<u32>, by_hand: ByHand) -> Answer {
    let command = Command::BeginRollout {
        fleet: name("web-prod"),
        version: number.map(|number| world.version(number)),
        by_hand,
    };
    ask(world, command)
}

fn roll_back(world: &mut World) {
    begin(world, None, ByHand::default()).expect("a rollback");
    world.settle();
}

/// Adds the commands of releases to the recorded log.
pub(crate) fn record(world: &mut World) {
    hold(world, "LOG=info DB=@db");
    rotate(world, "ciphertext");
    ask(world, delete_secret()).expect("not in use");
    hold(world, "");
}

/// Three instances of `web:1+1`.
fn serving() -> World {
    let mut world = World::of_version(4);
    world.commands.app = app(&["DB"]);
    declare(&mut world, spec(3, "LOG=info DB=@db")).expect("a new fleet may lack its secrets");
    rotate(&mut world, "first");
    world.push("c1");
    world.settle();
    assert_eq!(running(&world), "web:1+1 LOG=info db=1");
    world
}

fn stored(world: &World) -> &FleetRecord {
    world.ledger.fleets().get("web-prod").expect("the fleet")
}

fn active(world: &World) -> &Rollout {
    let id = stored(world).active.expect("a rollout is active");
    world.ledger.rollouts().get(&id).expect("it is open")
}

/// What every instance has accepted, which must be the good release.
fn running(world: &World) -> String {
    let describe = |one: &ReleaseSettings| {
        let mut text = one.release.to_string();
        for (key, value) in &one.settings.env {
            if let SettingValue::Text(value) = value {
                text = format!("{text} {key}={value}");
            }
        }
        let secrets = one.secrets.iter();
        secrets.fold(text, |text, (name, version)| {
            format!("{text} {name}={version}")
        })
    };
    let names: Vec<InstanceName> = instance_names(&stored(world).spec).collect();
    let first = &world.accepted[&names[0]];
    assert!(names.iter().all(|name| world.accepted[name] == *first));
    assert_eq!(stored(world).good_release().as_ref(), Some(&first.release));
    describe(first)
}

fn kept_values(world: &World) -> Vec<&str> {
    let values = world.ledger.secret_values().iter();
    values.map(|(_, value)| value.data.as_str()).collect()
}

fn mismatch(answer: Answer) -> SettingsMismatch {
    match answer {
        Err(CommandRejection::Settings(problem)) => problem.cause,
        other => panic!("{other:?}"),
    }
}

/// Works until the next rollout has begun.
fn push_until_rollout(world: &mut World, commit: &str) -> RunId {
    let run = world.push(commit);
    while stored(world).active.is_none() {
        assert!(world.work(), "no rollout began");
    }
    run
}

#[test]
fn a_changed_setting_is_a_rollout_with_a_canary_that_replaces_each_instance_once() {
    let mut world = serving();
    apply(&mut world, "LOG=debug DB=@db").expect("applied");
    assert_eq!(active(&world).settings.describe(), ["changes env.LOG"]);
    assert!(world.reconcile());
    assert_eq!(active(&world).phase, RolloutPhase::Canary);
    assert!(!active(&world).skips_waits());
    world.settle();
    assert_eq!(running(&world), "web:1+2 LOG=debug db=1");
    assert_eq!(world.replaced.concat().len(), 3);
    assert_eq!(world.out_of_service_max, 1);
}

#[test]
fn a_block_is_in_effect_only_while_the_fleet_declares_the_failed_settings() {
    let mut world = serving();
    let blocks = |world: &World| -> Vec<u64> {
        let found = world.ledger.blocks_in_effect(stored(world));
        found.iter().map(|revision| revision.0).collect()
    };
    apply(&mut world, "LOG=info DB=@db FAULT=1").expect("applied");
    world.settle();
    assert_eq!(blocks(&world), [2]);
    apply(&mut world, "LOG=debug DB=@db").expect("applied");
    world.settle();
    assert_eq!(blocks(&world), Vec::<u64>::new());
}

#[test]
fn failed_settings_return_to_the_previous_release_and_are_blocked_instead_of_the_version() {
    let mut world = serving();
    rotate(&mut world, "second");
    apply(&mut world, "LOG=info DB=@db FAULT=1").expect("applied");
    let failed = active(&world).id;
    world.settle();
    assert_eq!(
        stored(&world).last,
        Some((failed, RolloutPhase::RolledBack))
    );
    assert_eq!(running(&world), "web:1+1 LOG=info db=1");
    assert!(stored(&world).barred.is_empty());
    let again = begin(&mut world, Some(1), ByHand::default());
    assert_eq!(mismatch(again), SettingsMismatch::Blocked(failed));

    let run = push_until_rollout(&mut world, "c2");
    let run = world.ledger.runs().get(&run).expect("open");
    let reason = ReasonCode::LastGoodSettings { rollout: failed };
    assert_eq!(run.fleets()[0].reason, Some(&reason.into()));
    world.settle();
    assert_eq!(running(&world), "web:2+3 LOG=info db=2");

    let retry = ByHand {
        again: true,
        ..ByHand::default()
    };
    begin(&mut world, Some(2), retry).expect("tried again");
    assert_eq!(active(&world).new_release().to_string(), "web:2+2");
}

#[test]
fn a_failed_version_takes_its_held_settings_back_with_it() {
    let mut world = serving();
    hold(&mut world, "LOG=debug DB=@db");
    world.settle();
    assert_eq!(running(&world), "web:1+1 LOG=info db=1");
    world.bad = Some(world.version(2));
    world.push("c2");
    world.settle();
    assert_eq!(running(&world), "web:1+1 LOG=info db=1");
    assert!(stored(&world).barred.contains(&world.version(2)));
    world.push("c3");
    world.settle();
    assert_eq!(running(&world), "web:3+3 LOG=debug db=1");
}

#[test]
fn repairs_new_instances_and_restarts_of_one_instance_get_the_good_release() {
    let mut world = serving();
    hold(&mut world, "LOG=debug DB=@db");
    rotate(&mut world, "second");
    world.seen.instances.pop();
    declare(&mut world, spec(4, "LOG=debug DB=@db")).expect("resized");
    world.settle();
    restart(&mut world, &["a-0"]);
    world.settle();
    assert_eq!(running(&world), "web:1+1 LOG=info db=1");
}

#[test]
fn a_new_secret_version_waits_for_a_restart_and_old_values_go_when_nothing_uses_them() {
    let mut world = serving();
    hold(&mut world, "LOG=debug DB=@db");
    rotate(&mut world, "second");
    rotate(&mut world, "third");
    world.settle();
    assert_eq!(world.ledger.outdated_secrets(stored(&world)).len(), 1);
    assert_eq!(kept_values(&world), ["first", "third"]);
    restart(&mut world, &[]);
    assert!(!active(&world).skips_waits(), "it has a canary and gates");
    rotate(&mut world, "fourth");
    assert_eq!(kept_values(&world), ["first", "third", "fourth"]);
    world.settle();
    assert_eq!(running(&world), "web:1+2 LOG=info db=3");
    assert_eq!(kept_values(&world), ["third", "fourth"]);
}

#[test]
fn a_rotation_that_was_aborted_is_left_out_until_the_secret_is_set_again() {
    let mut world = serving();
    rotate(&mut world, "wrong");
    restart(&mut world, &[]);
    assert!(world.reconcile() && world.work());
    roll_back(&mut world);
    assert_eq!(running(&world), "web:1+1 LOG=info db=1");
    apply(&mut world, "LOG=debug DB=@db").expect("applied");
    world.settle();
    assert_eq!(running(&world), "web:1+3 LOG=debug db=1");
    rotate(&mut world, "right");
    restart(&mut world, &[]);
    world.settle();
    assert_eq!(running(&world), "web:1+4 LOG=debug db=3");
}

#[test]
fn a_restart_tries_secret_versions_again_that_were_rolled_back() {
    let mut world = serving();
    rotate(&mut world, "not yet valid");
    restart(&mut world, &[]);
    assert!(world.reconcile() && world.work());
    roll_back(&mut world);
    assert_eq!(running(&world), "web:1+1 LOG=info db=1");
    restart(&mut world, &[]);
    world.settle();
    assert_eq!(running(&world), "web:1+2 LOG=info db=2");
    assert!(stored(&world).releases.blocked.is_empty());
}

#[test]
fn manual_rollbacks_restore_version_and_plain_settings_but_keep_the_running_secrets() {
    let mut world = serving();
    hold(&mut world, "LOG=warn DB=@db");
    world.push("c2");
    world.settle();
    apply(&mut world, "LOG=debug DB=@db").expect("applied");
    world.settle();
    rotate(&mut world, "second");
    restart(&mut world, &[]);
    world.settle();
    rotate(&mut world, "not rolled out");
    assert_eq!(running(&world), "web:2+4 LOG=debug db=2");
    roll_back(&mut world);
    assert_eq!(running(&world), "web:2+5 LOG=warn db=2");
    roll_back(&mut world);
    assert_eq!(running(&world), "web:1+6 LOG=info db=2");
    // The rejected settings are still declared.
    world.push("c3");
    world.settle();
    assert_eq!(running(&world), "web:3+7 LOG=info db=3");
}

#[test]
fn a_rollback_reaches_a_version_without_app() {
    let mut world = World::of_version(4);
    world.push("c1");
    world.settle();
    assert_eq!(
        mismatch(apply(&mut world, "LOG=info")),
        SettingsMismatch::NoApp
    );
    hold(&mut world, "LOG=info");
    world.commands.app = app(&[]);
    world.push("c2");
    world.settle();
    assert_eq!(running(&world), "web:2+1 LOG=info");
    roll_back(&mut world);
    assert!(world.runs_everywhere(&world.version(1)) && world.accepted.is_empty());
    assert!(stored(&world).releases.good.is_none());
}

#[test]
fn settings_applied_during_a_rollout_follow_it_in_a_rollout_of_their_own() {
    let mut world = serving();
    push_until_rollout(&mut world, "c2");
    assert!(world.reconcile() && world.work());
    apply(&mut world, "LOG=debug DB=@db").expect("applied");
    assert_eq!(active(&world).new_release().to_string(), "web:2+1");
    world.settle();
    assert_eq!(running(&world), "web:2+2 LOG=debug db=1");
    assert_eq!(stored(&world).releases.pending, None);
}

#[test]
fn settings_that_do_not_fit_are_refused_before_anything_is_drained() {
    let mut world = serving();
    let missing = SettingsMismatch::Missing(vec!["DB".to_owned()]);
    assert_eq!(mismatch(apply(&mut world, "LOG=info")), missing);
    let unknown = SettingsMismatch::UnknownSecrets(vec![name("bd")]);
    assert_eq!(mismatch(apply(&mut world, "DB=@bd")), unknown);
    let mut selecting = spec(3, "LOG=info DB=@db");
    selecting.services = vec!["wbe".to_owned()];
    let refused = declare(&mut world, selecting).expect_err("no such service");
    assert!(
        refused.to_string().contains("it has `queue`, `web`"),
        "{refused}"
    );
    rotate(&mut world, &"x".repeat(800_000));
    let large = apply(&mut world, "DB=@db OTHER=@db");
    assert_eq!(mismatch(large), SettingsMismatch::TooLarge);

    let last = stored(&world).last;
    world.commands.app = app(&["DB", "CACHE"]);
    world.push("c2");
    world.settle();
    assert!(world.ledger.runs().is_empty());
    assert_eq!(stored(&world).last, last);
}

#[test]
fn a_fleet_selects_its_services() {
    let mut world = serving();
    assert_eq!(
        world.accepted[&name::<InstanceName>("a-0")].services,
        ["queue", "web"]
    );
    let mut selecting = spec(3, "LOG=info DB=@db");
    selecting.services = vec!["queue".to_owned()];
    declare(&mut world, selecting).expect("applied");
    world.settle();
    assert_eq!(
        world.accepted[&name::<InstanceName>("a-2")].services,
        ["queue"]
    );
}

#[test]
fn the_gates_of_a_fleets_policy_apply_to_its_settings() {
    let mut world = serving();
    let mut guarded = spec(3, "LOG=debug DB=@db");
    guarded.rollout = Some(Box::new(FleetPolicy {
        strategy: RolloutStrategy::default(),
        gates: vec![RolloutGate::Approval(ApprovalGate {
            people: 1,
            by_others: true,
            when: ApprovalTime::Before,
        })],
        on_failure: OnFailure::Rollback,
        after: None,
        sources: None,
    }));
    declare(&mut world, guarded).expect("applied");
    world.settle();
    assert!(active(&world).awaits_approval() && active(&world).batches.is_empty());
    let approve = Command::SteerRollout {
        rollout: active(&world).id,
        what: RolloutControl::Approve,
        reason: String::new(),
    };
    assert!(ask(&mut world, approve).is_err(), "ann applied them");
}

#[test]
fn a_plan_ends_when_settings_or_secrets_change() {
    let mut world = serving();
    let changes: [fn(&mut World); 2] = [
        |world| rotate(world, "second"),
        |world| hold(world, "LOG=debug DB=@db"),
    ];
    for change in changes {
        let plan = PlanId::of(&world.ledger, stored(&world), &world.version(1));
        change(&mut world);
        let by_hand = ByHand {
            plan,
            ..ByHand::default()
        };
        let refused = begin(&mut world, Some(1), by_hand).expect_err("outdated");
        assert!(refused.to_string().contains("plan again"), "{refused}");
    }
    begin(&mut world, Some(1), ByHand::default()).expect("without a plan");
    world.settle();
    assert_eq!(running(&world), "web:1+2 LOG=debug db=2");
}

#[test]
fn a_daemon_that_reports_other_settings_is_replaced_and_an_unreachable_one_is_not() {
    let mut world = serving();
    let mut report = GuestReport {
        revision: Some(7),
        unreachable: Some("timed out".to_owned()),
        ..GuestReport::default()
    };
    world.seen.instances[0].guest = Some(report.clone());
    world.settle();
    assert!(world.replaced.is_empty());
    report.unreachable = None;
    world.seen.instances[0].guest = Some(report);
    let drifted = world.seen.instances[0].name.clone();
    world.settle();
    assert_eq!(world.replaced, [[drifted]]);
}

#[test]
fn only_the_batches_of_its_own_fleet_receive_a_secret() {
    let mut world = serving();
    let mut other = spec(1, "DB=@db");
    (other.name, other.listen) = (name("web-test"), None);
    declare(&mut world, other).expect("a second fleet");
    ask(&mut world, secret("web-test", "of the other")).expect("stored");
    ask(&mut world, secret_values::store("k", "of the team", None)).expect("stored");
    apply(&mut world, "LOG=debug DB=@db").expect("applied");
    rotate(&mut world, "later");
    assert!(world.reconcile());
    let grant = Command::GrantLease {
        task: active(&world).batches[0].task,
        worker: name("w1"),
        incarnation: 1,
    };
    let CommandReply::Lease(token) = world.farm(grant) else {
        panic!("no lease");
    };
    let assignment = world.ledger.assignment(token).expect("work");
    let own = stored(&world).secret_id(&name("db"), 1);
    assert_eq!(world.ledger.fleet_secrets_for(&assignment), [own]);
    assert!(world.ledger.secrets_for(&assignment).is_empty());

    let settings = assignment.work.settings().expect("a release");
    assert!(settings.resolve(&BTreeMap::new()).is_err());
    let values = BTreeMap::from([("db".to_owned(), "first".to_owned())]);
    let resolved = settings.resolve(&values).expect("complete");
    assert_eq!(resolved.env["DB"], "first");
    assert_eq!(resolved.env["OAST_RELEASE"], "web:1+2");
    assert_eq!(resolved.secret_env, BTreeSet::from(["DB".to_owned()]));
    assert!(!format!("{resolved:?}").contains("first"));
}

#[test]
fn a_secret_is_managed_by_its_teams_administrators_and_stays_while_it_is_in_use() {
    let mut world = serving();
    for who in [
        Principal::user("bob", TeamRole::Operator, Some(name("payments"))),
        Principal::user("eve", TeamRole::Admin, Some(name("ads"))),
    ] {
        for command in [secret("web-prod", "x"), delete_secret()] {
            assert!(world.ask(who.clone(), None, command).is_err());
        }
    }
    assert!(ask(&mut world, secret("nowhere", "x")).is_err());
    let refused = ask(&mut world, delete_secret()).expect_err("in use");
    assert!(refused.to_string().contains("release web:1+1"), "{refused}");
    apply(&mut world, "DB=plain").expect("applied");
    assert!(
        ask(&mut world, delete_secret()).is_err(),
        "it may roll back"
    );
    world.settle();
    ask(&mut world, delete_secret()).expect("unused");
    assert!(kept_values(&world).is_empty());
    let unknown = SettingsMismatch::UnknownSecrets(vec![name("db")]);
    assert_eq!(
        mismatch(begin(&mut world, None, ByHand::default())),
        unknown
    );
    let set_again = ask(&mut world, secret("web-prod", "new"));
    assert_eq!(set_again, Ok(CommandReply::Revision(2)));
}

#[test]
fn a_deleted_fleet_leaves_no_secret_and_no_revision() {
    let mut world = serving();
    declare(&mut world, spec(0, "LOG=info DB=@db")).expect("emptied");
    world.settle();
    let delete = Command::DeleteResource {
        kind: resource::ResourceKind::Fleet,
        name: "web-prod".to_owned(),
    };
    ask(&mut world, delete).expect("deleted");
    let release = Command::ReleaseName {
        kind: RetainedKind::Fleet,
        name: "web-prod".to_owned(),
        keep_copies: false,
    };
    ask(&mut world, release).expect("released");
    assert!(kept_values(&world).is_empty() && world.ledger.revisions.is_empty());
}

#[test]
fn an_azure_fleet_without_the_daemon_takes_references_and_what_fits_its_user_data() {
    let mut world = World::of_version(4);
    world.commands.app = Some(Box::default());
    declare(&mut world, spec(1, "")).expect("a new fleet");
    world.push("c1");
    world.settle();
    let choose = |world: &World, env: &str| {
        let mut fleet = stored(world).clone();
        let azure = serde_json::json!({"size": "", "subnet": ""});
        fleet.spec = FleetSpec {
            provider: ProviderKind::Azure,
            azure: serde_json::from_value(azure).expect("settings"),
            ..spec(1, env)
        };
        let intent = SettingsIntent::Declared;
        let request = fleet.settings_request(world.version(1), intent, "ann");
        let chosen = world.ledger.choose_settings(&fleet, &request);
        chosen.map_err(|problem| problem.cause)
    };
    let long = |kib: usize| format!("TEXT={}", "x".repeat(kib << 10));
    assert!(choose(&world, &long(46)).is_ok());
    let refused = choose(&world, &long(47));
    assert!(matches!(refused, Err(SettingsMismatch::UserData(_))));

    rotate(&mut world, "stored");
    let refused = SettingsMismatch::StoredSecret(name("db"));
    assert_eq!(choose(&world, "DB=@db"), Err(refused));
    ask(&mut world, delete_secret()).expect("not in use");
    let url = "https://shop.vault.azure.net/secrets/db/0a1b";
    let mut mirrored = secret("web-prod", "mirrored");
    if let Command::StoreSecret(store) = &mut mirrored {
        store.origin = Some(VaultOrigin {
            vault: "shop.vault.azure.net".to_owned(),
            expires_at: None,
            reference: Some(url.to_owned()),
        });
    }
    world.farm(mirrored);
    let secrets = choose(&world, "DB=@db")
        .expect("a reference")
        .content
        .secrets;
    let references: Vec<_> = secrets
        .values()
        .map(|one| one.reference.as_deref())
        .collect();
    assert_eq!(references, [Some(url)]);
}

#[test]
fn the_note_of_an_apply_describes_the_new_declaration() {
    let mut world = serving();
    world.farm(Command::RaiseVersion { to: VERSION });
    apply(&mut world, "LOG=info DB=@db FAULT=1").expect("applied");
    world.settle();
    let assert_note = |world: &World, spec: &FleetSpec, part: &str| {
        let note = world.ledger.settings_delay_note(stored(world), spec, false);
        assert!(
            note.as_ref().is_some_and(|note| note.contains(part)),
            "{note:?}"
        );
    };
    let mut spec = stored(&world).spec.clone();
    assert_note(&world, &spec, "is not running its declared settings");
    spec.serve = Some(ServeSpec { port: 81 });
    assert_note(&world, &spec, "oast rollout start web-prod web:1");
    super::script::freeze(&mut world, true);
    assert_note(&world, &spec, "The fleet is frozen.");
}
