//! Teams that use the same names.

use oast_model::feature::Feature;
use oast_model::names::scoped::NameLookup;
use oast_model::principal::RoleGrant;
use oast_model::resource::{ResourceKind, WorkerPoolSpec};

use super::boundary::{apply, of, repository};
use crate::state::runs::run;
use crate::state::tests::runs::revoked::{STEPS, admin, image, layer, text_pipeline};
use crate::state::tests::*;

type Answer = Result<CommandReply, CommandRejection>;

/// The teams `ads`, `ops` and `payments`, which has the repository `web` and the fleet `web-prod`.
fn three_teams(version: u32) -> World {
    let mut world = World::of_version(version);
    for team in ["ads", "ops"] {
        let team = Resource::Team(resource::TeamSpec::new(name(team)));
        apply(&mut world, Principal::farm(), team).expect("a new team");
    }
    world
}

fn farm_admin() -> Principal {
    admin(TeamRole::Admin, None)
}

fn member_of(teams: &[&str]) -> Principal {
    let grants = teams.iter().map(|team| RoleGrant {
        role: TeamRole::Admin,
        team: Some(name(team)),
    });
    Principal::with("bo", grants.collect()).expect("a team")
}

fn add_repository(world: &mut World, team: &str) {
    let spec = Resource::Repository(repository("web", team, "farm:site"));
    apply(world, of(team), spec).expect("each team may use the name");
}

fn fleet_of(team: &str, port: u16) -> resource::FleetSpec {
    resource::FleetSpec {
        team: name(team),
        listen: Some(([127, 0, 0, 1], port).into()),
        ..fleet(1)
    }
}

fn delete_repository(world: &mut World, who: Principal, text: &str) -> Answer {
    let (kind, name) = (ResourceKind::Repository, text.to_owned());
    world.ask(who, None, Command::DeleteResource { kind, name })
}

fn keys<'a, K: ToString + 'a>(keys: impl Iterator<Item = &'a K>) -> Vec<String> {
    keys.map(ToString::to_string).collect()
}

fn refusal(answer: Answer) -> String {
    answer.expect_err("a refusal").to_string()
}

#[test]
fn a_domain_belongs_to_one_fleet_until_that_gives_it_up() {
    let mut world = three_teams(Feature::Domains.cluster_version());
    let mut declare = |team: &str, fleet: &str, domains: &[&str]| {
        let spec = resource::FleetSpec {
            name: name(fleet),
            listen: None,
            domains: domains.iter().map(|domain| (*domain).to_owned()).collect(),
            ..fleet_of(team, 0)
        };
        apply(&mut world, of(team), Resource::Fleet(spec))
    };
    declare("ads", "site", &["a.example"]).expect("it is free");
    declare("ads", "site", &["a.example", "b.example"]).expect("it is its own");
    let theft = refusal(declare("ops", "site", &["c.example", "b.example"]));
    assert!(
        theft.starts_with("a fleet of another team has the domain b.example"),
        "{theft}"
    );
    assert!(refusal(declare("ads", "other", &["a.example"])).contains("site` has the domain"));
    declare("ads", "site", &["a.example"]).expect("it gives one up");
    declare("ops", "site", &["b.example"]).expect("it is free again");
}

/// Starts a team's run and reports its pipeline.
fn report_pipeline(world: &mut World, team: &str, text: &str) -> RunId {
    world.team = name(team);
    let run = world.submit();
    let token = world.lease(run);
    let source = SourceOutput {
        tree: Digest::of(b"tree"),
        pipeline: text_pipeline(&text.replace("payments", team)),
        subject: None,
        author: None,
        doubts: Vec::new(),
        ineffective: Vec::new(),
        history: None,
    };
    world.end_task(token, WorkOutput::Source(Box::new(source)));
    run
}

fn push_to(world: &mut World, repository: &str) -> RunId {
    let reply = world.farm(Command::ObserveRefs {
        repository: name(repository),
        refs: [("main".to_owned(), "c1".to_owned())].into(),
        looked: RefLookup::default(),
        trace: None,
    });
    let CommandReply::Run(run) = reply else {
        panic!("no run: {reply:?}");
    };
    run
}

fn bake_and_publish(world: &mut World, run: RunId) {
    let baked = image(&[&layer("base", None, "1")]);
    for output in [WorkOutput::Baked(baked), WorkOutput::Published] {
        let token = world.lease(run);
        world.end_task(token, output);
    }
}

#[test]
fn two_teams_publish_and_roll_out_under_the_same_names() {
    let mut world = three_teams(4);
    apply(&mut world, of("ads"), Resource::Fleet(fleet_of("ads", 81))).expect("its own fleet");
    let text = format!("{STEPS}rollout:\n  - fleet: web-prod\n");
    for team in ["ads", "payments"] {
        let run = report_pipeline(&mut world, team, &text);
        bake_and_publish(&mut world, run);
    }
    let rollouts = world.ledger.rollouts().iter();
    let rollouts: Vec<String> = rollouts
        .map(|(_, open)| format!("{}: {} to {}", open.team, open.fleet, open.to))
        .collect();
    assert_eq!(
        rollouts,
        [
            "ads: ads/web-prod to ads/web:1",
            "payments: web-prod to web:1"
        ]
    );
    assert!(world.ledger.image_claims.keys().next().is_none());
    assert!(world.ledger.indexes_are_consistent());
}

#[test]
fn an_images_key_is_settled_before_its_bake_and_stays_with_its_team() {
    let mut world = three_teams(4);
    let text = STEPS.replace("image: web", "image: new");
    let first = report_pipeline(&mut world, "ads", &text);
    let second = report_pipeline(&mut world, "ops", &text);
    bake_and_publish(&mut world, second);
    bake_and_publish(&mut world, first);
    assert_eq!(keys(world.ledger.versions().keys()), ["new:1", "ops/new:1"]);

    let release = Command::ReleaseName {
        kind: RetainedKind::Image,
        name: "ads/new".into(),
        keep_copies: false,
    };
    world.ask(farm_admin(), None, release).expect("unused");
    let third = report_pipeline(&mut world, "ops", &text);
    bake_and_publish(&mut world, third);
    let versions = keys(world.ledger.versions().keys());
    assert_eq!(versions, ["ops/new:1", "ops/new:2"]);
}

#[test]
fn a_pipeline_builds_on_its_own_teams_image() {
    let mut world = three_teams(4);
    for team in ["payments", "ads"] {
        let run = report_pipeline(&mut world, team, STEPS);
        bake_and_publish(&mut world, run);
    }
    let child = STEPS
        .replace("image: web", "image: app")
        .replace("debian-12", "{ image: payments/web, channel: candidate }");
    for (team, expected) in [
        ("payments", vec!["web:1"]),
        ("ads", vec!["ads/web:1"]),
        ("ops", vec![]),
    ] {
        let run = report_pipeline(&mut world, team, &child);
        let token = world.lease(run);
        let work = world.ledger.assignment(token).expect("leased").work;
        let inputs = work.named_images().iter().map(|named| &named.version);
        assert_eq!(keys(inputs), expected, "{team}");
    }
}

#[test]
fn a_file_names_only_its_own_team() {
    let text = STEPS.replace("image: web", "image: ads/web");
    let problems = oast_model::pipeline::parse_pipeline("oast.yaml", &text).problems;
    assert!(problems[0].to_string().contains("refers to team `ads`"));

    let document = |team: &str, prefix: &str| {
        format!(
            "{{ apiVersion: oast/v1, kind: Repository, name: {prefix}web, spec: {{ team: {team}, url: 'farm:{prefix}site' }} }}\n"
        )
    };
    let both = format!("{}---\n{}", document("ads", "ads/"), document("ops", ""));
    let expected = ["ads", "ops"].map(|team| repository("web", team, "farm:site"));
    let parsed = resource::parse_resources("farm.yaml", &both).value;
    assert_eq!(parsed, Some(expected.map(Resource::Repository).into()));
    let foreign = resource::parse_resources("farm.yaml", &document("ops", "ads/"));
    assert_eq!((foreign.value, foreign.problems.len()), (None, 2));
}

#[test]
fn another_teams_fleet_looks_like_a_missing_one() {
    let world = three_teams(4);
    let problems = |fleet: &str| {
        let text = format!("{STEPS}rollout:\n  - fleet: {fleet}\n").replace("payments", "ads");
        let found = run::source_problems(&world.ledger, &name("ads"), &text_pipeline(&text));
        format!("{found:?}").replace(fleet, "NAME")
    };
    assert_eq!(problems("web-prod"), problems("absent"));
    assert!(problems("absent").contains("NAME"));
}

#[test]
fn a_run_does_not_roll_out_to_the_next_owner_of_its_fleets_key() {
    let mut world = three_teams(4);
    let text = format!("{STEPS}rollout:\n  - fleet: web-prod\n");
    let run = report_pipeline(&mut world, "payments", &text);
    world.resize(0);
    let (kind, name) = (ResourceKind::Fleet, "web-prod".to_owned());
    world.farm(Command::DeleteResource { kind, name });
    apply(&mut world, of("ads"), Resource::Fleet(fleet_of("ads", 81))).expect("a free name");
    bake_and_publish(&mut world, run);
    assert_eq!(keys(world.ledger.fleets().keys()), ["web-prod"]);
    assert!(world.ledger.rollouts().keys().next().is_none());
}

#[test]
fn a_name_means_what_the_caller_can_see() {
    let mut world = three_teams(4);
    for team in ["payments", "ads", "ops"] {
        add_repository(&mut world, team);
    }
    let found = |key: &str| NameLookup::Found(key.to_owned());
    let choices = NameLookup::Choices(vec!["ads/web".into(), "ops/web".into()]);
    for (who, text, expected) in [
        (of("payments"), "web", found("web")),
        (of("payments"), "payments/web", found("web")),
        (of("payments"), "ads/web", NameLookup::Missing),
        (of("ads"), "web", found("ads/web")),
        (of("ads"), "payments/web", NameLookup::Missing),
        (member_of(&["ads", "payments"]), "web", found("web")),
        (member_of(&["ads", "ops"]), "web", choices),
        (farm_admin(), "web", found("web")),
        (farm_admin(), "ops/web", found("ops/web")),
    ] {
        let lookup = world.ledger.lookup(ScopedKind::Repository, &who, text);
        assert_eq!(lookup, expected, "{text} for {who:?}");
    }
    let repositories = world.ledger.repositories().iter();
    let urls = keys(repositories.map(|(_, record)| &record.spec.url));
    assert_eq!(urls, ["farm:ads/site", "farm:ops/site", "farm:site"]);
    assert_eq!(
        refusal(delete_repository(
            &mut world,
            member_of(&["ads", "ops"]),
            "web"
        )),
        "several teams have the repository `web`: write one of `ads/web`, `ops/web`"
    );
    assert_eq!(
        refusal(delete_repository(&mut world, of("ads"), "payments/web")),
        "there is no repository `payments/web`"
    );
}

#[test]
fn deleting_the_first_owners_object_does_not_redirect_a_script() {
    let mut world = three_teams(4);
    add_repository(&mut world, "ads");
    delete_repository(&mut world, farm_admin(), "web").expect("that of payments");
    assert_eq!(
        refusal(delete_repository(&mut world, farm_admin(), "web")),
        "there is no repository `web`, did you mean `ads/web`?"
    );
    add_repository(&mut world, "ads");
    assert_eq!(keys(world.ledger.repositories().keys()), ["ads/web"]);
    add_repository(&mut world, "payments");
    assert_eq!(keys(world.ledger.repositories().keys()), ["ads/web", "web"]);

    let (kind, name) = (ResourceKind::Repository, "web".to_owned());
    let delete = Command::DeleteResource { kind, name };
    for _ in 0..2 {
        let answer = world.ask(of("ads"), Some("retried"), delete.clone());
        assert_eq!(answer, Ok(CommandReply::Done));
    }
    assert_eq!(keys(world.ledger.repositories().keys()), ["web"]);
}

#[test]
fn names_stay_farm_wide_until_the_upgrade_and_then_keep_their_owners() {
    let mut world = three_teams(3);
    let spec = Resource::Repository(repository("web", "ads", "farm:site"));
    apply(&mut world, of("ads"), spec).expect_err("payments has the name");
    let early = resource::FleetSpec {
        name: name("early"),
        ..fleet_of("ads", 81)
    };
    apply(&mut world, of("ads"), Resource::Fleet(early)).expect("`web` has no owner yet");
    let run = report_pipeline(&mut world, "payments", STEPS);
    bake_and_publish(&mut world, run);

    world.farm(Command::RaiseVersion { to: 4 });
    add_repository(&mut world, "ads");
    assert_eq!(keys(world.ledger.repositories().keys()), ["ads/web", "web"]);
    report_pipeline(&mut world, "ads", STEPS);
    let fleets = world.ledger.fleets().iter();
    let followed = keys(fleets.map(|(_, fleet)| &fleet.spec.channel.image));
    assert_eq!(followed, ["ads/web", "web"]);
}

#[test]
fn no_team_gets_the_cloud_name_of_another_teams_fleet() {
    let mut world = three_teams(4);
    let external = name::<FleetName>("ads/web-prod").external().into_owned();
    let spec = resource::FleetSpec {
        name: name(&external),
        ..fleet_of("ops", 82)
    };
    apply(&mut world, of("ops"), Resource::Fleet(spec)).expect("a valid name");
    let fleets = keys(world.ledger.fleets().keys());
    assert_eq!(fleets, [format!("ops/{external}"), "web-prod".into()]);
}

#[test]
fn the_machines_of_a_worker_fleet_are_called_after_its_external_name() {
    let mut world = three_teams(4);
    let mut spec = fleet_of("ads", 81);
    let workers: WorkerPoolSpec = serde_json::from_str(r#"{"idle":"1m"}"#).expect("settings");
    spec.workers = Some(workers);
    let mut long = spec.clone();
    long.sets[0].name = name("a-long-name-of-a-set");
    let refused = apply(&mut world, farm_admin(), Resource::Fleet(long));
    assert!(refusal(refused).contains("at most 12 characters"));
    apply(&mut world, farm_admin(), Resource::Fleet(spec)).expect("short enough");

    let fleet: FleetName = name("ads/web-prod");
    let own = format!("{}--a-0", fleet.external());
    for (worker, is_accepted) in [("web-prod--a-0", false), (&own, true)] {
        world.farm(Command::CreateJoinToken {
            hash: worker.to_owned(),
            worker: None,
            ttl_ms: 60_000,
            fleet: Some(fleet.clone()),
        });
        let join = Command::JoinWorker(JoinWorker {
            token: worker.to_owned(),
            worker: name(worker),
            request_id: "r".into(),
            key: Digest::of(b"key"),
            chain: vec![vec![1]],
        });
        let answer = world.ask(Principal::farm(), None, join);
        assert_eq!(answer.is_ok(), is_accepted, "{worker}");
    }
}

#[test]
fn a_secrets_limit_names_the_teams_own_repository() {
    let mut world = three_teams(4);
    add_repository(&mut world, "ads");
    world.farm(Command::SetSecret {
        team: name("ads"),
        name: name("key"),
        branches: None,
        pipelines: Some(vec!["web/web".into()]),
    });
    let run = push_to(&mut world, "ads/web");
    let token = world.read_pipeline(run, &STEPS.replace("payments", "ads"));
    let assignment = world.ledger.assignment(token).expect("leased");
    assert!(world.ledger.may_receive_secret(&assignment, &name("key")));
}

#[test]
fn only_work_with_a_qualified_key_needs_a_new_worker() {
    let mut world = three_teams(4);
    add_repository(&mut world, "payments");
    add_repository(&mut world, "ads");
    apply(&mut world, of("ads"), Resource::Fleet(fleet_of("ads", 81))).expect("its own fleet");
    for (team, prefix) in [("payments", ""), ("ads", "ads/")] {
        let needs_feature = |world: &World, run: RunId| {
            let task = world.ledger.run_record(run).expect("open").tasks.pop();
            let features = world.ledger.required_features(&task.expect("a task"));
            features.contains(Feature::TeamNames)
        };
        let run = push_to(&mut world, &format!("{prefix}web"));
        let source = needs_feature(&world, run);
        world.read_pipeline(run, &STEPS.replace("payments", team));
        let fleet = world.ledger.fleets().get(&*format!("{prefix}web-prod"));
        let watch = world.ledger.fleet_features(fleet.expect("a fleet"));
        let needs = [
            source,
            needs_feature(&world, run),
            watch.contains(Feature::TeamNames),
        ];
        assert_eq!(needs, [team == "ads"; 3]);
    }
}

fn create_token(world: &mut World, text: &str, team: Option<&str>, user: Option<&str>) -> Answer {
    let command = Command::CreateToken {
        hash: world.ledger.seq().to_string(),
        name: text.to_owned(),
        role: TeamRole::Viewer,
        team: team.map(name),
        ttl_ms: None,
        person: user.map(UserIdentity::new),
    };
    world.ask(team.map_or_else(farm_admin, of), None, command)
}

fn revoke_token(world: &mut World, who: Principal, text: &str) -> Answer {
    let (name, force) = (text.to_owned(), false);
    world.ask(who, None, Command::RevokeToken { name, force })
}

fn token_names(world: &World) -> Vec<String> {
    let tokens = world.ledger.tokens().iter().map(|(_, token)| token);
    let created = tokens.filter(|token| token.created_by.is_some());
    let mut names = keys(created.map(|token| &token.principal.name));
    names.sort();
    names
}

#[test]
fn each_team_and_each_user_has_its_own_token_names() {
    let mut world = three_teams(4);
    for team in ["payments", "ads", "ops"] {
        create_token(&mut world, "ci", Some(team), None).expect("the team's first");
        create_token(&mut world, "ci", Some(team), None).expect_err("the team's second");
    }
    for user in ["ann", "bo"] {
        create_token(&mut world, "laptop", None, Some(user)).expect("the user's first");
    }
    create_token(&mut world, "ads/cd", Some("ops"), None).expect("free text");
    assert_eq!(
        token_names(&world),
        [
            "ads/ci",
            "bo/laptop",
            "ci",
            "laptop",
            "ops/ads/cd",
            "ops/ci"
        ]
    );

    assert_eq!(
        revoke_token(&mut world, of("ads"), "payments/ci"),
        revoke_token(&mut world, of("ads"), "payments/absent")
    );
    revoke_token(&mut world, farm_admin(), "payments/ci").expect("the bare key");
    assert_eq!(
        refusal(revoke_token(&mut world, farm_admin(), "ci")),
        "several teams have the token `ci`: write one of `ads/ci`, `ops/ci`"
    );
    create_token(&mut world, "ci", Some("ads"), None).expect_err("it still has one");
    revoke_token(&mut world, of("ads"), "ci").expect("its own");
    revoke_token(&mut world, farm_admin(), "bo/laptop").expect("Bo's");
    assert_eq!(token_names(&world), ["laptop", "ops/ads/cd", "ops/ci"]);
}
