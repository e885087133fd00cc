//! Renamed teams, and objects that move to another team.

use oast_model::names::scoped::NameLookup;
use oast_model::pipeline::{AppService, AppSpec, SecretRef};
use oast_model::resource::{ResourceKind, SettingValue};

use super::boundary::{apply, of, repository};
use crate::state::runs::run;
use crate::state::tests::runs::cache::{bake_commit, chain, reuses};
use crate::state::tests::runs::revoked::{STEPS, admin, image, layer, text_pipeline};
use crate::state::tests::*;

type Answer = Result<CommandReply, CommandRejection>;

fn farm_admin() -> Principal {
    admin(TeamRole::Admin, None)
}

fn add_team(world: &mut World, team: &str) -> Answer {
    let team = Resource::Team(resource::TeamSpec::new(name(team)));
    apply(world, farm_admin(), team)
}

/// `payments` has the repository `web` and the fleet `web-prod`. `ads` and `ops` have nothing.
fn farm() -> World {
    let mut world = World::of_version(4);
    for team in ["ads", "ops"] {
        add_team(&mut world, team).expect("a new team");
    }
    world
}

fn renaming(team: &str, to: &str) -> Command {
    let (team, to) = (name(team), name(to));
    Command::Reorganize(Reorganization::Rename { team, to })
}

fn moving(kind: ScopedKind, key: &str, to: &str) -> Command {
    let (key, to) = (key.to_owned(), name(to));
    Command::Reorganize(Reorganization::Move { kind, key, to })
}

fn ask(world: &mut World, command: Command) -> Answer {
    let answer = world.ask(farm_admin(), None, command);
    assert!(world.ledger.indexes_are_consistent());
    answer
}

fn rename(world: &mut World, team: &str, to: &str) -> Answer {
    ask(world, renaming(team, to))
}

fn give(world: &mut World, kind: ScopedKind, key: &str, to: &str) -> Answer {
    ask(world, moving(kind, key, to))
}

fn delete(world: &mut World, kind: ResourceKind, name: &str) -> Answer {
    let name = name.to_owned();
    ask(world, Command::DeleteResource { kind, name })
}

#[track_caller]
fn assert_refused(answer: Answer, parts: &[&str]) {
    let text = answer.expect_err("a refusal").to_string();
    for part in parts {
        assert!(text.contains(part), "{part}: {text}");
    }
}

fn store(world: &mut World, scope: SecretScope, secret: &str) {
    world.farm(Command::StoreSecret(Box::new(StoreSecret {
        value: Ciphertext {
            key: "k".to_owned(),
            data: format!("{secret} of {}", scope.team()),
            sealed_for: None,
        },
        scope,
        name: name(secret),
        branches: None,
        pipelines: None,
        pull_requests: None,
        origin: None,
    })));
}

fn set_secret(world: &mut World, team: &str, secret: &str) {
    store(world, SecretScope::Team(name(team)), secret);
}

fn add_token(world: &mut World, team: &str) {
    world.farm(Command::CreateToken {
        hash: "hash".into(),
        name: "ci".into(),
        role: TeamRole::Operator,
        team: Some(name(team)),
        ttl_ms: None,
        person: None,
    });
}

fn cancel_runs(world: &mut World) {
    for run in world.ledger.runs().keys().copied().collect::<Vec<_>>() {
        let reason = String::new();
        world.farm(Command::CancelRun { run, reason });
    }
}

/// `web-prod` runs `web:2` with its secret `db`, and ran `web:1` before.
fn serving() -> World {
    let mut world = farm();
    world.commands.app = Some(Box::new(AppSpec {
        services: [("web".to_owned(), AppService::of_command("web"))].into(),
        ..AppSpec::default()
    }));
    let mut spec = fleet(3);
    let secret = SettingValue::Secret(name("db"));
    spec.settings.env.insert("DB".to_owned(), secret);
    apply(&mut world, farm_admin(), Resource::Fleet(spec)).expect("declared");
    let scope = SecretScope::Fleet(name("payments"), name("web-prod"));
    store(&mut world, scope, "db");
    set_secret(&mut world, "payments", "npm");
    for commit in ["c1", "c2"] {
        world.push(commit);
        world.settle();
    }
    world
}

fn stored(world: &World) -> &FleetRecord {
    world.ledger.fleets().get("web-prod").expect("the fleet")
}

/// The tables that mention a text.
fn tables_naming(world: &World, text: &str) -> BTreeSet<&'static str> {
    let has_text = |bytes: &[u8]| String::from_utf8_lossy(bytes).contains(text);
    let records = world.ledger.records();
    let naming = records.filter(|(key, value)| has_text(key) || has_text(value));
    naming.filter_map(|(key, _)| table_name(key[0])).collect()
}

fn text(team: &str, image: &str, from: &str) -> String {
    format!(
        "apiVersion: oast/v1\nname: {image}\nteam: {team}\ntriggers: [{{ git: {{}} }}]\nbake:\n  from: {from}\npublish: {{ image: {image}, channel: stable }}\n"
    )
}

fn on(image: &str) -> String {
    format!("{{ image: {image}, channel: stable }}")
}

fn publish(world: &mut World, team: &str, name_of_image: &str, from: &str) {
    world.team = name(team);
    let (run, token) = world.bake(&text(team, name_of_image, from));
    let baked = image(&[&layer(&run.to_string(), None, "")]);
    world.end_task(token, WorkOutput::Baked(baked));
    let token = world.lease(run);
    world.end_task(token, WorkOutput::Published);
}

/// Whether a team's bake gets the base that it names, under the name that its worker looks for.
fn gets_base(world: &mut World, team: &str, base: &str) -> bool {
    world.team = name(team);
    let (_, token) = world.bake(&text(team, "probe", &on(base)));
    let work = world.ledger.assignment(token).expect("a live lease").work;
    cancel_runs(world);
    let WorkOrder::Bake { bake, images, .. } = work else {
        panic!("no bake");
    };
    let (wanted, _) = bake.from.image().expect("an image");
    images.iter().any(|named| named.version.image == *wanted)
}

/// Adds a rename and a move to the recorded log.
pub(crate) fn record(world: &mut World) {
    add_team(world, "lab").expect("a new team");
    add_team(world, "shop").expect("a new team");
    let spec = Resource::Repository(repository("notes", "lab", "farm:notes"));
    apply(world, farm_admin(), spec).expect("a new repository");
    world.farm(renaming("lab", "research"));
    world.farm(moving(ScopedKind::Repository, "notes", "shop"));
}

#[test]
fn only_a_farm_administrator_reorganizes_and_a_repetition_changes_nothing() {
    let mut world = farm();
    for command in [
        renaming("payments", "billing"),
        moving(ScopedKind::Fleet, "web-prod", "ads"),
    ] {
        let operator = admin(TeamRole::Operator, None);
        for who in [of("payments"), of("ads"), operator, Principal::worker("w1")] {
            let answer = world.ask(who, None, command.clone());
            assert!(matches!(answer, Err(CommandRejection::Denied(_))));
        }
        assert_eq!(command.since(), 4);
        assert_eq!(ask(&mut world, command.clone()), Ok(CommandReply::Done));
        assert_eq!(ask(&mut world, command), Ok(CommandReply::Unchanged));
    }
    assert_refused(rename(&mut world, "none", "x"), &["no team `none`"]);
    let absent = give(&mut world, ScopedKind::Fleet, "web-prod", "none");
    assert_refused(absent, &["no team `none`"]);
}

#[test]
fn a_rename_reaches_every_record_while_work_continues() {
    let mut world = serving();
    add_token(&mut world, "payments");
    let (worker, teams) = (name("w1"), [name("payments")].into());
    world.farm(Command::ReserveWorker { worker, teams });
    let (deployed, key) = (world.deployed.clone(), world.ledger.fleet_key(&fleet(3)));
    let run = world.push("c3");
    let token = world.lease(run);

    rename(&mut world, "payments", "billing").expect("renamed");
    // History counts stay under the name of their records, and a value names what its tag covers.
    let kept = ["finished", "former team names", "secret values"];
    assert_eq!(tables_naming(&world, "payments"), kept.into());
    assert_eq!(world.ledger.fleet_key(&stored(&world).spec), key);
    assert!(!world.reconcile() && world.deployed == deployed);
    let assignment = world.ledger.assignment(token).expect("still leased");
    assert_eq!(assignment.team.as_str(), "billing");
    assert_eq!(assignment.cache_owner.as_deref(), Some("payments"));
    assert_eq!(assignment.former_teams, [name::<TeamName>("payments")]);
    let value = world.ledger.secret_value(&name("billing"), &name("npm"));
    assert_eq!(value.expect("kept").sealed_for, Some(name("payments")));

    // The worker reports a pipeline that still names `payments`.
    let output = world.carry_out(token, assignment.work);
    world.end_task(token, output);
    world.settle();
    assert!(world.runs_everywhere(&world.version(3)));
    let ledger = &world.ledger;
    assert!(ledger.may_reach(&of("billing"), AccessVerb::View, &name("payments"), run.0));
}

#[test]
fn a_renamed_team_keeps_its_private_layers() {
    let text = STEPS.replace("run: first", "run: { command: first, caches: [/c] }");
    let (mut world, layers) = (farm(), chain());
    let token = bake_commit(&mut world, "ads", &text);
    world.steps(token, &layers.each_ref());
    rename(&mut world, "ads", "sales").expect("renamed");
    assert_eq!(reuses(&mut world, "sales", &text, &layers), [true; 3]);
    let others = reuses(&mut world, "ops", &text, &layers);
    assert_eq!(others, [true, false, false]);
}

#[test]
fn no_other_team_gets_a_former_name_or_anything_filed_under_a_new_one() {
    let mut world = farm();
    rename(&mut world, "ads", "sales").expect("renamed");
    assert_refused(add_team(&mut world, "ads"), &["renamed to `sales`"]);
    let stale = delete(&mut world, ResourceKind::Team, "ads");
    assert_refused(stale, &["renamed to `sales`"]);
    assert_refused(rename(&mut world, "ops", "ads"), &["former name"]);
    assert_refused(rename(&mut world, "ops", "sales"), &["already"]);
    add_token(&mut world, "future");
    assert_refused(rename(&mut world, "ops", "future"), &["token `ci`"]);

    for (team, to) in [("sales", "ads"), ("ads", "leads"), ("leads", "sales")] {
        rename(&mut world, team, to).expect("its own or a free name");
        assert_eq!(world.ledger.cache_owner(&name(to)), "ads");
    }
    set_secret(&mut world, "ads", "npm");
    let (team, secret) = (name("ads"), name("npm"));
    world.farm(Command::DeleteSecret { team, name: secret });
    delete(&mut world, ResourceKind::Team, "sales").expect("it has nothing");
    for former in ["sales", "leads"] {
        let mut tables = tables_naming(&world, former);
        tables.remove("usage");
        assert_eq!(tables, ["deleted teams"].into());
    }
    assert_refused(rename(&mut world, "ops", "leads"), &["deleted team"]);
    add_team(&mut world, "ads").expect("the name is free");
    assert!(world.ledger.recreation_of(&name("ads")).is_some());
}

#[test]
fn qualified_keys_and_shared_names_survive_a_rename() {
    let mut world = farm();
    for team in ["payments", "ads"] {
        publish(&mut world, team, "base", "debian-12");
    }
    let spec = Resource::Repository(repository("web", "ads", "farm:site"));
    apply(&mut world, of("ads"), spec.clone()).expect("its own");
    let grant = ImageAudience {
        all: false,
        teams: [name("ops")].into(),
    };
    let (image, change) = (name("ads/base"), AudienceChange::Grant(grant));
    world.farm(Command::ShareImage { image, change });
    rename(&mut world, "ads", "sales").expect("renamed");
    rename(&mut world, "ops", "sre").expect("renamed");

    let unchanged = apply(&mut world, of("sales"), spec);
    assert_eq!(unchanged, Ok(CommandReply::Unchanged), "the old file");
    for text in ["web", "ads/web", "sales/web"] {
        let found = (world.ledger).lookup(ScopedKind::Repository, &of("sales"), text);
        assert_eq!(found, NameLookup::Found("ads/web".into()), "{text}");
    }
    let record = world.ledger.repositories().get("ads/web").expect("its key");
    let printed = resource::file::to_yaml(&Resource::Repository(record.spec.clone()));
    assert!(
        resource::parse_resources("file", &printed)
            .into_result()
            .is_ok()
    );

    assert!(gets_base(&mut world, "sales", "base"));
    for base in ["ads/base", "sales/base"] {
        assert!(gets_base(&mut world, "sre", base), "{base}");
        assert!(!gets_base(&mut world, "payments", base), "{base}");
    }
    publish(&mut world, "sales", "base", "debian-12");
    assert_eq!(
        world.ledger.images().get("ads/base").expect("kept").newest,
        2
    );
}

#[test]
fn a_moved_fleet_keeps_its_instances_and_secrets_and_rolls_back() {
    let mut world = serving();
    let (deployed, key) = (world.deployed.clone(), world.ledger.fleet_key(&fleet(3)));
    give(&mut world, ScopedKind::Fleet, "web-prod", "ads").expect("idle");
    world.settle();
    assert_eq!(world.deployed, deployed);
    assert_eq!(world.ledger.fleet_key(&stored(&world).spec), key);
    let values = world.ledger.secret_values().keys();
    let owners: Vec<String> = values
        .map(|id| format!("{} {}", id.scope.team(), id.name))
        .collect();
    assert_eq!(owners, ["payments npm", "ads db"]);

    let back = Command::BeginRollout {
        fleet: name("web-prod"),
        version: None,
        by_hand: ByHand::default(),
    };
    assert!(world.ask(of("payments"), None, back.clone()).is_err());
    world.ask(of("ads"), None, back).expect("its own fleet");
    while world.ledger.tasks().is_empty() {
        assert!(world.reconcile());
    }
    let task = *world.ledger.tasks().keys().next().expect("a batch");
    let (worker, incarnation) = (name("w1"), 1);
    let grant = Command::GrantLease {
        task,
        worker,
        incarnation,
    };
    let CommandReply::Lease(token) = world.farm(grant) else {
        panic!("no lease");
    };
    let assignment = world.ledger.assignment(token).expect("leased");
    assert_eq!(assignment.cache_owner.as_deref(), Some("payments"));
    assert!(world.ledger.secrets_for(&assignment).is_empty());
    let given = world.ledger.fleet_secrets_for(&assignment);
    assert!(matches!(&given[..], [id] if world.ledger.secret_values().contains(id)));
    let output = world.carry_out(token, assignment.work);
    world.end_task(token, output);
    world.settle();
    assert!(world.runs_everywhere(&world.version(1)));
}

#[test]
fn the_old_team_is_told_where_its_objects_are_and_creates_no_second_ones() {
    let mut world = serving();
    give(&mut world, ScopedKind::Image, "web", "ads").expect("idle");
    let moved = "was moved from team `payments` to team `ads`";
    let file = apply(&mut world, of("payments"), Resource::Fleet(fleet(3)));
    assert_refused(file, &["fleet `web-prod`", moved]);
    let resolve = |who: &Principal, text: &str| {
        (world.ledger).resolve_name(ScopedKind::Fleet, who, None, text)
    };
    let told = resolve(&of("payments"), "web-prod").expect_err("moved");
    assert!(told.to_string().contains(moved), "{told}");
    assert_eq!(
        resolve(&of("ads"), "payments/web-prod"),
        Ok("web-prod".into())
    );
    let hidden = resolve(&of("ops"), "payments/web-prod");
    assert!(matches!(hidden, Err(CommandRejection::NotFound { .. })));
    let problems = run::source_problems(&world.ledger, &name("payments"), &pipeline());
    assert!(problems.len() == 2 && problems.iter().all(|one| one.to_string().contains(moved)));
    world.push("c3");
    world.settle();
    assert_eq!(world.ledger.versions().len(), 2);

    give(&mut world, ScopedKind::Image, "web", "payments").expect("back");
    world.push("c4");
    world.settle();
    assert!(world.runs_everywhere(&world.version(3)));
}

#[test]
fn a_move_lists_all_obstacles_and_takes_connected_fleets_along() {
    let mut world = serving();
    let second = |team: &str, port: u16| resource::FleetSpec {
        name: name("web-test"),
        team: name(team),
        listen: Some(([127, 0, 0, 1], port).into()),
        ..fleet(1)
    };
    for (team, port) in [("payments", 81), ("ads", 82)] {
        apply(&mut world, of(team), Resource::Fleet(second(team, port))).expect("its own");
    }
    let run = world.push("c3");
    world.work();
    let refused = give(&mut world, ScopedKind::Fleet, "web-prod", "ads");
    let open = format!("open run `{run}`");
    assert_refused(refused, &["own fleet `web-test`", "own image `web`", &open]);
    cancel_runs(&mut world);
    let change = Reorganization::Move {
        kind: ScopedKind::Fleet,
        key: "web-prod".into(),
        to: name("ops"),
    };
    let plan = world.ledger.plan_reorganization(&farm_admin(), &change);
    let plan = plan.expect("no obstacle");
    let moved = ["fleet web-prod", "fleet web-test", "image web"];
    let moved = moved.map(|one| format!("{one} moves from team payments to team ops"));
    assert_eq!(plan.changes, moved);
    let hint = "oast resource move repository web --to ops";
    assert!(plan.notes.iter().any(|note| note.contains(hint)));
}

#[test]
fn the_old_team_builds_on_a_moved_image_only_once_it_is_shared() {
    let mut world = farm();
    for team in ["payments", "ads"] {
        publish(&mut world, team, "base", "debian-12");
    }
    give(&mut world, ScopedKind::Image, "ads/base", "ops").expect("idle");
    assert!(gets_base(&mut world, "ops", "base"));
    assert!(!gets_base(&mut world, "ads", "base"));
    let grant = ImageAudience {
        all: false,
        teams: [name("ads")].into(),
    };
    let (image, change) = (name("ads/base"), AudienceChange::Grant(grant));
    world.farm(Command::ShareImage { image, change });
    assert!(gets_base(&mut world, "ads", "base"));

    // A dependent run waits for its own team's image, whose key names another team.
    world.team = name("ops");
    let (producer, _) = world.bake(&text("ops", "base", "debian-12"));
    let run = world.submit();
    let token = world.lease(run);
    let source = SourceOutput {
        tree: Digest::of(b"tree"),
        pipeline: text_pipeline(&text("ops", "app", &on("base"))),
        subject: None,
        author: None,
        doubts: Vec::new(),
        ineffective: Vec::new(),
        history: None,
    };
    world.end_task(token, WorkOutput::Source(Box::new(source)));
    let waiting = world.ledger.runs().get(&run).expect("open");
    assert_eq!(waiting.after, Some(producer));
}

#[test]
fn a_repository_takes_its_history_and_only_the_secrets_that_nothing_else_uses() {
    let mut world = farm();
    let named = |secret: &str| {
        Some(SecretRef {
            secret: name(secret),
        })
    };
    let mut site = repository("site", "payments", "farm:site");
    (site.webhook_secret, site.credentials) = (named("hook"), named("login"));
    let mut other = repository("other", "payments", "https://git.example/other.git");
    other.credentials = named("login");
    let sibling = repository("docs", "payments", "farm:site");
    for spec in [site, other, sibling] {
        apply(&mut world, farm_admin(), Resource::Repository(spec)).expect("declared");
    }
    for secret in ["hook", "login", "npm"] {
        set_secret(&mut world, "payments", secret);
    }
    let refused = give(&mut world, ScopedKind::Repository, "site", "ads");
    assert_refused(refused, &["oast secret set login --team ads"]);
    set_secret(&mut world, "ads", "login");
    give(&mut world, ScopedKind::Repository, "site", "ads").expect("moved");

    let values = world.ledger.secret_values().iter();
    let values = values.filter(|(id, _)| id.scope.team().as_str() == "ads");
    let values: Vec<&str> = values.map(|(_, value)| value.data.as_str()).collect();
    assert_eq!(values, ["hook of payments", "login of ads"]);
    let ads: TeamName = name("ads");
    assert_eq!(world.ledger.owner_of_hosted("site"), Some(&ads));
    let ledger = &world.ledger;
    assert_eq!(ledger.owner_of(ScopedKind::Repository, "docs"), Some(&ads));
    assert_eq!(
        ledger.key_in_url(ScopedKind::Repository, "payments/site"),
        "site"
    );
    let retry = Command::SubmitRun(SubmitRun {
        repository: Some(name("site")),
        ..submission(b"tree")
    });
    assert_refused(world.ask(of("payments"), None, retry), &["team `ads`"]);

    for key in ["site", "docs"] {
        delete(&mut world, ResourceKind::Repository, key).expect("deleted");
    }
    let (kind, name) = (RetainedKind::Repository, "site".to_owned());
    ask(
        &mut world,
        Command::ReleaseName {
            kind,
            name,
            keep_copies: false,
        },
    )
    .expect("released");
    assert!(world.ledger.moved_objects.is_empty());
}

#[test]
fn deleting_a_team_lists_every_obstacle_at_once() {
    let mut world = serving();
    add_token(&mut world, "payments");
    set_secret(&mut world, "payments", "pypi");
    let spec = Resource::Repository(repository("site", "payments", "farm:site"));
    apply(&mut world, farm_admin(), spec).expect("declared");
    let (worker, teams) = (name("w9"), [name("payments")].into());
    world.farm(Command::ReserveWorker { worker, teams });
    let run = world.push("c3");
    let all = [
        &format!("oast run cancel {run}"),
        "oast resource delete fleet web-prod",
        "repository `site`, `web`",
        "oast resource release repository site",
        "oast resource release image web",
        "secret `npm`, `pypi`: `oast secret delete NAME --team payments`",
        "oast operator worker reserve w9",
        "oast operator token revoke ci",
    ];
    assert_refused(delete(&mut world, ResourceKind::Team, "payments"), &all);
}

#[test]
fn deleting_a_team_ends_the_old_urls_of_its_moved_repositories() {
    let mut world = serving();
    let spec = Resource::Repository(repository("site", "ads", "farm:site"));
    apply(&mut world, farm_admin(), spec).expect("declared");
    give(&mut world, ScopedKind::Repository, "site", "payments").expect("moved");
    let kind = ScopedKind::HostedRepository;
    assert_eq!(world.ledger.key_in_url(kind, "ads/site"), "site");
    delete(&mut world, ResourceKind::Team, "ads").expect("deleted");
    assert_eq!(world.ledger.key_in_url(kind, "ads/site"), "ads/site");
    assert_eq!(world.ledger.key_in_url(kind, "payments/site"), "site");
}

/// Declares a team's Azure fleet `db`, which has a persistent data disk, and returns its spec.
fn declare_with_disk(
    world: &mut World,
    team: &str,
) -> Result<resource::FleetSpec, CommandRejection> {
    let text = format!(
        "{{ apiVersion: oast/v1, kind: Fleet, name: db, spec: {{ team: {team}, provider: azure, \
        sets: [{{ name: a, region: westeurope, count: 1 }}], listen: '203.0.113.1:80', \
        serve: {{ port: 80 }}, health: {{ http: {{ port: 80 }} }}, channel: {{ image: {team}-db, channel: stable }}, \
        azure: {{ size: Standard_D2s_v5, \
        subnet: /subscriptions/s/resourceGroups/g/providers/Microsoft.Network/virtualNetworks/n/subnets/a, \
        dataDisks: [{{ lun: 0, diskSizeGB: 8, deleteOption: Detach }}] }} }} }}"
    );
    let parsed = resource::parse_resources("fleet.yaml", &text).into_result();
    apply(world, farm_admin(), parsed.expect("a fleet").remove(0))?;
    let key = world.ledger.key_for(ScopedKind::Fleet, &name(team), "db");
    let record = world.ledger.fleets().get(key.as_str());
    Ok(record.expect("applied").spec.clone())
}

#[test]
fn only_its_last_team_gets_the_data_disks_of_a_moved_and_deleted_fleet() {
    let mut world = farm();
    declare_with_disk(&mut world, "payments").expect("a new fleet");
    give(&mut world, ScopedKind::Fleet, "db", "ads").expect("idle");
    delete(&mut world, ResourceKind::Fleet, "db").expect("it has no instances");
    rename(&mut world, "ads", "sales").expect("renamed");

    let first = declare_with_disk(&mut world, "payments").expect_err("its name is on the disks");
    assert!(first.to_string().contains("to team `sales`"), "{first}");
    let other = declare_with_disk(&mut world, "ops").expect("another key");
    assert_eq!(world.ledger.fleet_key(&other), "ops:ops/db");
    let rival = give(&mut world, ScopedKind::Fleet, "ops/db", "sales");
    assert_refused(rival, &["oast resource release fleet db"]);
    delete(&mut world, ResourceKind::Fleet, "ops/db").expect("it has no instances");
    let last = declare_with_disk(&mut world, "sales").expect("its own disks");
    assert_eq!(world.ledger.fleet_key(&last), "payments:db");
    delete(&mut world, ResourceKind::Fleet, "db").expect("it has no instances");
    let team = delete(&mut world, ResourceKind::Team, "sales");
    assert_refused(team, &["oast resource release fleet db"]);

    let (kind, name) = (RetainedKind::Fleet, "sales/db".to_owned());
    ask(
        &mut world,
        Command::ReleaseName {
            kind,
            name,
            keep_copies: false,
        },
    )
    .expect("released");
    delete(&mut world, ResourceKind::Team, "sales").expect("it has nothing");
    declare_with_disk(&mut world, "payments").expect("the name is free");
}

#[test]
fn a_recreated_team_does_not_reach_the_key_that_its_predecessor_gave_away() {
    let mut world = farm();
    let url = "https://git.example/web.git";
    let spec = Resource::Repository(repository("web", "ads", url));
    apply(&mut world, of("ads"), spec.clone()).expect("its own");
    give(&mut world, ScopedKind::Repository, "ads/web", "ops").expect("idle");
    delete(&mut world, ResourceKind::Team, "ads").expect("it has nothing");
    add_team(&mut world, "ads").expect("the name is free");
    let refused = apply(&mut world, of("ads"), spec);
    assert_refused(refused, &["a deleted team `ads`", "use another name"]);
}
