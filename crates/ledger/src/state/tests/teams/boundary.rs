//! What a team, a token or a worker of one farm cannot reach of the others'.

use oast_model::audit::AuditRecord;
use oast_model::codec;
use oast_model::names::SecretName;
use oast_model::pipeline::SecretRef;
use oast_model::resource::{RepositorySpec, ResourceKind, WorkerPoolSpec};

use crate::state::runs::run;
use crate::state::tests::runs::revoked::{STEPS, admin, layer, text_pipeline};
use crate::state::tests::*;

/// Two teams: `payments`, which has the repository `web`, and `ads`.
pub(crate) fn two_teams() -> World {
    let mut world = World::of_version(3);
    let team = resource::TeamSpec::new(name("ads"));
    world.farm(Command::ApplyResource {
        resource: Box::new(Resource::Team(team)),
        expected: Some(0),
    });
    world
}

pub(crate) fn repository(called: &str, team: &str, url: &str) -> RepositorySpec {
    RepositorySpec {
        name: name(called),
        team: name(team),
        url: url.into(),
        branches: Vec::new(),
        path: "oast.yaml".into(),
        poll: None,
        webhook_secret: None,
        default_branch: None,
        tags: Vec::new(),
        pull_requests: false,
        host: None,
        statuses: None,
        lfs: Vec::new(),
        host_keys: Vec::new(),
        credentials: None,
    }
}

pub(crate) fn apply(
    world: &mut World,
    who: Principal,
    resource: Resource,
) -> Result<CommandReply, CommandRejection> {
    let command = Command::ApplyResource {
        resource: Box::new(resource),
        expected: None,
    };
    world.ask(who, None, command)
}

pub(crate) fn of(team: &str) -> Principal {
    admin(TeamRole::Admin, Some(name(team)))
}

pub(super) fn forbids(answer: &Result<CommandReply, CommandRejection>) -> bool {
    matches!(answer, Err(CommandRejection::Forbidden(_)))
}

#[test]
fn only_the_owning_team_can_use_a_hosted_repository() {
    let mut world = two_teams();
    let own = |called| Resource::Repository(repository(called, "payments", "farm:shop"));
    for called in ["site", "pages"] {
        apply(&mut world, of("payments"), own(called)).expect("several pipelines of one team");
    }
    // Also by the name itself, which `payments` does not use.
    for called in ["aaa", "shop"] {
        let thief = Resource::Repository(repository(called, "ads", "farm:shop"));
        assert!(forbids(&apply(&mut world, of("ads"), thief)), "{called}");
    }
    assert_eq!(
        world.ledger.owner_of_hosted("shop"),
        Some(&name("payments"))
    );
    let stolen = SubmitRun {
        team: name("ads"),
        origin: RunOrigin::Git {
            url: "farm:shop".into(),
            branch: "main".into(),
            commit: "c1".into(),
            before: None,
            credentials: None,
            reference: Default::default(),
        },
        ..submission(b"tree")
    };
    let submit = |team: &str| {
        Command::SubmitRun(SubmitRun {
            team: name(team),
            ..stolen.clone()
        })
    };
    assert!(forbids(&world.ask(of("ads"), None, submit("ads"))));
    world
        .ask(of("payments"), None, submit("payments"))
        .expect("its own");
}

#[test]
fn a_hosted_repository_that_two_teams_named_before_the_upgrade_runs_only_for_its_owner() {
    let mut world = World::of_version(2);
    let team = resource::TeamSpec::new(name("ads"));
    apply(&mut world, Principal::farm(), Resource::Team(team)).expect("made");
    let double = Resource::Repository(repository("aaa", "ads", "farm:shop"));
    apply(&mut world, of("ads"), double.clone()).expect("as it was");
    let own = Resource::Repository(repository("shop", "payments", "farm:shop"));
    apply(&mut world, of("payments"), own).expect("as it was");
    world.farm(Command::RaiseVersion { to: 3 });
    assert_eq!(
        apply(&mut world, of("ads"), double),
        Ok(CommandReply::Unchanged),
        "what is stored may stay"
    );
    let look = |repository: &str| Command::ObserveRefs {
        repository: name(repository),
        refs: BTreeMap::from([("main".to_owned(), "c1".to_owned())]),
        looked: RefLookup::default(),
        trace: None,
    };
    assert_eq!(world.farm(look("aaa")), CommandReply::Unchanged);
    assert!(matches!(world.farm(look("shop")), CommandReply::Run(_)));
}

#[test]
fn a_team_revokes_no_image_of_another_that_begins_with_the_same_base() {
    let mut world = two_teams();
    let base = layer("base", None, "1");
    let of_ads = STEPS
        .replace("team: payments", "team: ads")
        .replace("image: web", "image: banner");
    let plain = |text: &str| {
        text.replace(
            "    - run: first\n    - run: second\n",
            "    - env: { A: b }\n",
        )
    };
    world.publish(&plain(STEPS), &[&base], &[&base]);
    world.team = name("ads");
    world.publish(&plain(&of_ads), &[&base], &[&base]);
    let revoke = |reason: Option<&str>| Command::RevokeVersion {
        version: name("web:1"),
        reason: reason.map(str::to_owned),
    };
    let answer = world.ask(of("payments"), None, revoke(Some("it leaks")));
    let Ok(CommandReply::Revoked { versions, .. }) = answer else {
        panic!("{answer:?}")
    };
    assert_eq!(versions, [name("web:1")]);
    let banner = world.ledger.versions().get(&name::<VersionRef>("banner:1"));
    assert!(banner.expect("there").revoked.is_none());
    let restored = world.ask(of("payments"), None, revoke(None));
    assert_eq!(restored, Ok(CommandReply::Done));
}

#[test]
fn a_fleet_follows_images_of_its_own_team_only() {
    let mut world = two_teams();
    let base = layer("base", None, "1");
    let plain = STEPS.replace(
        "    - run: first\n    - run: second\n",
        "    - env: { A: b }\n",
    );
    world.publish(&plain, &[&base], &[&base]);
    let mut spy = fleet(1);
    spy.name = name("spy");
    spy.team = name("ads");
    spy.listen = Some("127.0.0.1:8082".parse().expect("an address"));
    assert!(forbids(&apply(
        &mut world,
        of("ads"),
        Resource::Fleet(spy.clone())
    )));
    // Before there is such an image nobody knows whose it will be.
    spy.channel.image = name("later");
    apply(&mut world, of("ads"), Resource::Fleet(spy)).expect("good");
    let later = plain.replace("image: web", "image: later");
    world.publish(&later, &[&base], &[&base]);
    world.publish(&later, &[&base], &[&base]);
    let promote = Command::MoveChannel {
        image: name("later"),
        channel: name("candidate"),
        number: Some(1),
        pinned: false,
    };
    let moved = world.ask(of("payments"), None, promote);
    let Ok(CommandReply::Moved { fleets, .. }) = moved else {
        panic!("{moved:?}")
    };
    assert_eq!(fleets, [""; 0], "no fleet of another team");
}

#[test]
fn only_a_farm_administrator_can_create_a_worker_fleet() {
    let mut world = two_teams();
    let mut pool = fleet(1);
    pool.name = name("build");
    pool.listen = Some("127.0.0.1:8081".parse().expect("an address"));
    pool.workers = Some(WorkerPoolSpec {
        idle: TimeSpan::from_secs(600),
        hours: None,
    });
    let pool = Resource::Fleet(pool);
    let refused = apply(&mut world, of("payments"), pool.clone());
    assert!(
        matches!(&refused, Err(CommandRejection::Denied(denied)) if denied.to_string().contains("join the farm as workers")),
        "{refused:?}"
    );
    apply(&mut world, admin(TeamRole::Admin, None), pool.clone()).expect("may");
    let again = apply(&mut world, of("payments"), pool);
    assert_eq!(again, Ok(CommandReply::Unchanged), "nothing is asked for");
}

fn token(
    world: &mut World,
    who: &str,
    team: Option<&str>,
    ttl_ms: Option<u64>,
) -> Result<CommandReply, CommandRejection> {
    let number = world.log.len();
    let command = Command::CreateToken {
        hash: format!("hash-{number}"),
        name: who.into(),
        role: TeamRole::Admin,
        team: team.map(name),
        ttl_ms,
        person: None,
    };
    world.ask(admin(TeamRole::Admin, None), None, command)
}

#[test]
fn tokens_expire_and_the_last_farm_administrator_token_needs_force_to_revoke() {
    let mut world = two_teams();
    let revoke = |who: &str| Command::RevokeToken {
        name: who.into(),
        force: false,
    };
    let boss = || admin(TeamRole::Admin, None);
    token(&mut world, "ci", None, Some(1_000)).expect("made");
    assert!(token(&mut world, "ci", None, None).is_err(), "still good");
    assert!(
        forbids(&world.ask(boss(), None, revoke("admin"))),
        "the other one ends by itself"
    );
    world.now += Duration::from_secs(2);
    let made = |world: &World| {
        let all = world.ledger.tokens().iter();
        let mut found = all.filter(|(_, token)| token.principal.name == "ci");
        found.next().map(|(_, token)| token.clone()).expect("there")
    };
    assert!(made(&world).is_expired(world.now));
    assert_eq!(made(&world).created_by.as_deref(), Some("ann"));
    token(&mut world, "ci", None, None).expect("its name is free");
    assert!(!made(&world).is_expired(world.now));
    world
        .ask(boss(), None, revoke("admin"))
        .expect("another one stays");
    assert!(forbids(&world.ask(boss(), None, revoke("ci"))));
    let forced = Command::RevokeToken {
        name: "ci".into(),
        force: true,
    };
    assert_eq!(forced.since(), 3);
    assert_eq!(world.ask(boss(), None, forced), Ok(CommandReply::Done));
}

#[test]
fn a_team_with_secrets_or_tokens_cannot_be_deleted() {
    let mut world = two_teams();
    let delete = || Command::DeleteResource {
        kind: ResourceKind::Team,
        name: "ads".into(),
    };
    let set = Command::SetSecret {
        team: name("ads"),
        name: name("key"),
        branches: None,
        pipelines: None,
    };
    world.ask(of("ads"), None, set).expect("set");
    token(&mut world, "bo", Some("ads"), None).expect("made");
    let mut ask = |command| {
        let answer = world.ask(admin(TeamRole::Admin, None), None, command);
        answer.map_err(|refused| refused.to_string())
    };
    assert!(ask(delete()).is_err_and(|why| why.contains("oast secret delete key --team ads")));
    let secret = Command::DeleteSecret {
        team: name("ads"),
        name: name("key"),
    };
    ask(secret).expect("nobody needs it");
    assert!(ask(delete()).is_err_and(|why| why.contains("oast operator token revoke bo")));
    ask(Command::RevokeToken {
        name: "bo".into(),
        force: false,
    })
    .expect("revoked");
    assert_eq!(ask(delete()), Ok(CommandReply::Done));
}

/// Whether the bake of a run gets a secret.
fn gives(world: &mut World, origin: RunOrigin, secret: &str) -> bool {
    let submit = SubmitRun {
        origin,
        ..submission(b"tree")
    };
    let CommandReply::Run(run) = world.farm(Command::SubmitRun(submit)) else {
        panic!("no run")
    };
    let token = world.lease(run);
    let source = SourceOutput {
        tree: Digest::of(b"tree"),
        pipeline: text_pipeline(STEPS),
        subject: None,
        author: None,
        doubts: Vec::new(),
        ineffective: Vec::new(),
        history: None,
    };
    world.end_task(token, WorkOutput::Source(Box::new(source)));
    let token = world.lease(run);
    let bake = world.ledger.assignment(token).expect("a bake");
    world
        .ledger
        .may_receive_secret(&bake, &name::<SecretName>(secret))
}

#[test]
fn steps_get_no_repository_secrets_and_branch_secrets_only_on_their_branches() {
    let mut world = two_teams();
    let mut web = repository("web", "payments", "http://127.0.0.1/git/web.git");
    web.webhook_secret = Some(SecretRef {
        secret: name("hook"),
    });
    apply(&mut world, of("payments"), Resource::Repository(web)).expect("applied");
    for (secret, branches) in [
        ("hook", None),
        ("npm", None),
        ("deploy", Some(vec!["release/*".to_owned()])),
    ] {
        let set = Command::SetSecret {
            team: name("payments"),
            name: name(secret),
            branches,
            pipelines: None,
        };
        world.ask(of("payments"), None, set).expect("set");
    }
    let on = |branch: &str| RunOrigin::Git {
        url: "http://127.0.0.1/git/web.git".into(),
        branch: branch.into(),
        commit: "c1".into(),
        before: None,
        credentials: None,
        reference: Default::default(),
    };
    let upload = submission(b"tree").origin;
    for (origin, wanted) in [
        (on("main"), [false, true, false]),
        (on("release/1"), [false, true, true]),
        (upload, [false, true, false]),
    ] {
        let found =
            ["hook", "npm", "deploy"].map(|secret| gives(&mut world, origin.clone(), secret));
        assert_eq!(found, wanted, "{origin:?}");
    }
    let delete = Command::DeleteSecret {
        team: name("payments"),
        name: name("hook"),
    };
    let refused = world.ask(of("payments"), None, delete);
    assert!(
        matches!(refused, Err(CommandRejection::WrongState(_))),
        "{refused:?}"
    );
}

#[test]
fn a_removed_worker_holds_nothing_and_comes_back_only_when_it_is_let_in() {
    let mut world = two_teams();
    let run = world.submit();
    let token = world.lease(run);
    let remove = |reason: Option<&str>| Command::RemoveWorker {
        worker: name("w1"),
        reason: reason.map(str::to_owned),
    };
    for who in [of("payments"), admin(TeamRole::Operator, None)] {
        let refused = world.ask(who, None, remove(Some("no")));
        assert!(
            matches!(refused, Err(CommandRejection::Denied(_))),
            "{refused:?}"
        );
    }
    let boss = || admin(TeamRole::Admin, None);
    let removed = world.ask(boss(), None, remove(Some("stolen")));
    assert_eq!(removed, Ok(CommandReply::Done));
    assert!(world.ledger.leases().get(&token).is_none(), "others go on");
    let begin = || Command::BeginIncarnation {
        worker: name("w1"),
        incarnation: 2,
    };
    assert!(forbids(&world.ask(Principal::farm(), None, begin())));
    let why = world.ledger.why_removed("w1").expect("it is");
    assert!(why.contains("by ann: stolen"), "{why}");
    let back = world.ask(boss(), None, remove(None));
    assert_eq!(back, Ok(CommandReply::Done));
    assert_eq!(
        world.ask(Principal::farm(), None, begin()),
        Ok(CommandReply::Done)
    );
}

#[test]
fn a_removed_workers_name_joins_no_more() {
    let mut world = two_teams();
    for hash in ["j1", "j2"] {
        world.farm(Command::CreateJoinToken {
            hash: hash.into(),
            worker: None,
            ttl_ms: 60_000,
            fleet: None,
        });
    }
    let join = |token: &str, worker: &str| {
        Command::JoinWorker(JoinWorker {
            token: token.into(),
            worker: name(worker),
            request_id: "r".into(),
            key: Digest::of(b"key"),
            chain: vec![vec![1]],
        })
    };
    let remove = || Command::RemoveWorker {
        worker: name("w9"),
        reason: Some("stolen".into()),
    };
    let misspelt = world.ask(admin(TeamRole::Admin, None), None, remove());
    assert!(
        matches!(misspelt, Err(CommandRejection::NotFound { .. })),
        "there is none yet: {misspelt:?}"
    );
    world.farm(join("j1", "w9"));
    let removed = world.ask(admin(TeamRole::Admin, None), None, remove());
    assert_eq!(removed, Ok(CommandReply::Done), "it never connected");
    assert!(forbids(&world.ask(
        Principal::farm(),
        None,
        join("j2", "w9")
    )));
    assert_eq!(
        world.ask(Principal::farm(), None, join("j2", "w8")),
        Ok(CommandReply::Done)
    );
}

#[test]
fn each_change_is_audited_once_with_its_author() {
    let mut world = two_teams();
    let set = || Command::SetSecret {
        team: name("payments"),
        name: name("key"),
        branches: None,
        pipelines: None,
    };
    let mut ask = |who: Principal, id: &str, command: Command| {
        world.now += Duration::from_millis(1);
        let request = CommandRequest {
            principal: who,
            request_id: Some(id.to_owned()),
            command,
        };
        let _ = world.ledger.apply(world.now, request);
        let records = world.ledger.drain().history;
        let audits = records.into_iter().filter(|record| record.kind == AUDIT);
        let audits = audits.map(|record| codec::decode(&record.bytes).expect("as written"));
        audits.collect::<Vec<AuditRecord>>()
    };
    let [record] = &ask(of("payments"), "1", set())[..] else {
        panic!("no record")
    };
    assert_eq!(
        (
            record.who.as_str(),
            record.what.as_str(),
            record.object.as_str()
        ),
        ("ann", "set", "secret key")
    );
    assert_eq!(record.team, Some(name("payments")));
    assert_eq!(ask(of("payments"), "1", set()), [], "the same request");
    assert_eq!(ask(of("ads"), "2", set()), [], "refused");
    let submit = Command::SubmitRun(submission(b"tree"));
    assert_eq!(ask(of("payments"), "3", submit), [], "the run says it");
}

#[test]
fn a_reserved_worker_gets_and_takes_nothing_of_other_teams() {
    let mut world = two_teams();
    let reserve = |teams: &[&str]| Command::ReserveWorker {
        worker: name("w1"),
        teams: teams.iter().copied().map(name).collect(),
    };
    let boss = || admin(TeamRole::Admin, None);
    let unknown = world.ask(boss(), None, reserve(&["nobody"]));
    assert!(matches!(unknown, Err(CommandRejection::NotFound { .. })));
    let team = world.ask(of("ads"), None, reserve(&["ads"]));
    assert!(
        matches!(team, Err(CommandRejection::Denied(_))),
        "the farm's to say"
    );

    let done = world.ask(boss(), None, reserve(&["ads"]));
    assert_eq!(done, Ok(CommandReply::Done));
    let run = world.push("c1");
    assert!(!world.work(), "the run is of another team");
    let task = world.ledger.runs().get(&run).expect("it waits").tasks[0];
    let grant = Command::GrantLease {
        task,
        worker: name("w1"),
        incarnation: 1,
    };
    assert!(forbids(&world.ask(Principal::farm(), None, grant)));

    let done = world.ask(boss(), None, reserve(&[]));
    assert_eq!(done, Ok(CommandReply::Done));
    assert!(world.work());
}

#[test]
fn a_secret_limited_to_pipelines_reaches_no_other_pipeline_and_no_upload() {
    let own = text_pipeline(STEPS).name.to_string();
    let pushed = RunOrigin::Git {
        url: "http://127.0.0.1/git/web.git".into(),
        branch: "main".into(),
        commit: "c1".into(),
        before: None,
        credentials: None,
        reference: Default::default(),
    };
    for (listed, expected) in [
        (own.clone(), true),
        ("other".to_owned(), false),
        (format!("other/{own}"), false),
    ] {
        let mut world = two_teams();
        // A new value keeps the limit.
        for pipelines in [Some(vec![listed.clone()]), None] {
            let set = Command::SetSecret {
                team: name("payments"),
                name: name("deploy"),
                branches: None,
                pipelines,
            };
            world.ask(of("payments"), None, set).expect("set");
        }
        assert_eq!(
            gives(&mut world, pushed.clone(), "deploy"),
            expected,
            "{listed}"
        );
        assert!(!gives(&mut world, submission(b"tree").origin, "deploy"));
    }
}

#[test]
fn a_team_cannot_be_deleted_while_a_worker_is_reserved_for_it() {
    let mut world = two_teams();
    let mut ask = |command| world.ask(admin(TeamRole::Admin, None), None, command);
    let reserve = |team| Command::ReserveWorker {
        worker: name("w1"),
        teams: [name(team)].into(),
    };
    let delete = || Command::DeleteResource {
        kind: ResourceKind::Team,
        name: "ads".into(),
    };
    ask(reserve("ads")).expect("reserved");
    let error = ask(delete()).expect_err("a new team of this name would inherit the worker");
    assert!(error.to_string().contains("reserve w1"), "{error}");
    ask(reserve("payments")).expect("reassigned");
    ask(delete()).expect("deleted");
}

#[test]
fn a_pipeline_that_names_another_teams_fleet_does_not_learn_the_team() {
    let world = two_teams();
    let text = STEPS.replace("payments", "ads") + "rollout:\n  - fleet: web-prod\n";
    let problems = run::source_problems(&world.ledger, &name("ads"), &text_pipeline(&text));
    let problems: Vec<String> = problems.iter().map(ToString::to_string).collect();
    assert_eq!(problems, ["fleet `web-prod` belongs to another team"]);
}
