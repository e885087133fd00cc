//! Team `platform` shares `golden`, and team `payments` builds on it.

use oast_model::admission::UnmetRule;
use oast_model::artifact::ArtifactRef;
use oast_model::resource::{AcceptedSources, FleetPolicy, ResourceKind};

use crate::state::tests::runs::revoked::{admin, image, layer, text_pipeline};
use crate::state::tests::teams::boundary::{apply, of};
use crate::state::tests::*;

type Answer = Result<CommandReply, CommandRejection>;

const DEBIAN: &str = "debian-12";
const ON_GOLDEN: &str = "{ image: platform/golden, channel: stable }";
const COPY: &str = "{ copy: { image: platform/golden, channel: stable, from: /a, to: /a } }";

fn text(team: &str, image: &str, from: &str, steps: &str) -> String {
    format!(
        "apiVersion: oast/v1\nname: {image}\nteam: {team}\ntriggers: [{{ git: {{}} }}]\nbake:\n  from: {from}\n  steps: [{steps}]\npublish: {{ image: {image}, channel: stable, keep: 1 }}\n"
    )
}

fn add_team(world: &mut World, team: &str) {
    let team = Resource::Team(resource::TeamSpec::new(name(team)));
    apply(world, Principal::farm(), team).expect("a new team");
}

fn start(world: &mut World, text: &str) -> (RunId, LeaseToken) {
    world.team = text_pipeline(text).team;
    world.bake(text)
}

/// Ends a bake. Each image has a layer and a provenance of its own.
fn end_bake(world: &mut World, (run, token): (RunId, LeaseToken)) {
    let open = world.ledger.runs().get(&run).expect("open");
    let baked = BakedImage {
        base: open.pipeline.as_ref().expect("read").bake.from.to_string(),
        provenance: Some(Digest::of(run.to_string().as_bytes())),
        ..image(&[&layer(&run.to_string(), None, "")])
    };
    world.end_task(token, WorkOutput::Baked(baked));
}

fn finish(world: &mut World, bake: (RunId, LeaseToken)) {
    end_bake(world, bake);
    let token = world.lease(bake.0);
    world.end_task(token, WorkOutput::Published);
}

fn publish(world: &mut World, team: &str, image: &str, from: &str, steps: &str) {
    let bake = start(world, &text(team, image, from, steps));
    finish(world, bake);
}

fn publish_golden(world: &mut World) {
    publish(world, "platform", "golden", DEBIAN, "");
}

/// `*` stands for all teams.
fn audience(teams: &[&str]) -> ImageAudience {
    let named = teams.iter().filter(|team| **team != "*");
    ImageAudience {
        all: teams.contains(&"*"),
        teams: named.map(|team| name(team)).collect(),
    }
}

fn change(world: &mut World, who: Principal, image: &str, change: AudienceChange) -> Answer {
    let image = name(image);
    world.ask(who, None, Command::ShareImage { image, change })
}

fn share(world: &mut World, teams: &[&str]) -> Answer {
    let grant = AudienceChange::Grant(audience(teams));
    change(world, of("platform"), "golden", grant)
}

fn unshare(world: &mut World) {
    change(world, of("platform"), "golden", AudienceChange::Clear).expect("its own image");
}

/// `golden:1` is published, and not yet shared.
fn farm() -> World {
    let mut world = World::of_version(4);
    add_team(&mut world, "platform");
    add_team(&mut world, "ads");
    publish_golden(&mut world);
    world
}

/// `app:1` of `payments` is built on `golden:1`.
fn farm_with_app() -> World {
    let mut world = farm();
    share(&mut world, &["payments"]).expect("its own image");
    publish(&mut world, "payments", "app", ON_GOLDEN, "");
    world
}

/// Adds sharing to the recorded log.
pub(crate) fn record(world: &mut World) {
    let change = AudienceChange::Grant(audience(&["*"]));
    let image = name("tool");
    world.farm(Command::ShareImage { image, change });
}

/// The versions that a new bake of a team gets for its base.
fn offered(world: &mut World, team: &str, from: &str) -> Vec<String> {
    let (run, token) = start(world, &text(team, "probe", from, ""));
    let work = world.ledger.assignment(token).expect("a live lease").work;
    let reason = String::new();
    world.farm(Command::CancelRun { run, reason });
    let named = work.named_images().iter();
    named.map(|named| named.version.to_string()).collect()
}

fn version<'w>(world: &'w World, text: &str) -> &'w ImageVersion {
    let record = world.ledger.versions().get(&name::<VersionRef>(text));
    record.expect("published")
}

fn versions(names: &[&str]) -> Vec<VersionRef> {
    names.iter().map(|text| name(text)).collect()
}

fn revoke(world: &mut World, team: &str, version: &str, reason: Option<&str>) -> Answer {
    let (version, reason) = (name(version), reason.map(str::to_owned));
    world.ask(of(team), None, Command::RevokeVersion { version, reason })
}

fn delete(world: &mut World, team: &str, version: &str) -> Answer {
    let command = Command::DeleteVersion {
        version: name(version),
        keep_copies: false,
    };
    world.ask(of(team), None, command)
}

fn refusal(answer: Answer) -> String {
    answer.expect_err("a refusal").to_string()
}

#[test]
fn only_the_audience_gets_the_image_and_only_by_its_shared_name() {
    let mut world = farm();
    assert_eq!(offered(&mut world, "payments", ON_GOLDEN), [""; 0]);
    share(&mut world, &["payments"]).expect("shared");
    let golden = ["platform/golden:1"];
    assert_eq!(offered(&mut world, "payments", ON_GOLDEN), golden);
    assert_eq!(offered(&mut world, "platform", ON_GOLDEN), ["golden:1"]);
    assert_eq!(offered(&mut world, "ads", ON_GOLDEN), [""; 0]);
    for other in ["golden", "ads/golden"] {
        let from = format!("{{ image: {other}, channel: stable }}");
        assert_eq!(offered(&mut world, "payments", &from), [""; 0], "{other}");
    }
    share(&mut world, &["*"]).expect("shared");
    add_team(&mut world, "late");
    assert_eq!(offered(&mut world, "late", ON_GOLDEN), golden);
    unshare(&mut world);
    assert_eq!(offered(&mut world, "payments", ON_GOLDEN), [""; 0]);
}

#[test]
fn a_shared_image_with_a_qualified_key_is_told_from_an_own_one_of_that_name() {
    let mut world = farm();
    publish(&mut world, "ads", "golden", DEBIAN, "");
    let grant = AudienceChange::Grant(audience(&["platform"]));
    change(&mut world, of("ads"), "ads/golden", grant).expect("shared");
    let from = "{ image: ads/golden, channel: stable }";
    publish(&mut world, "platform", "app", from, COPY);
    let parents = world.ledger.parents_of(version(&world, "app:1"));
    assert_eq!(parents, versions(&["ads/golden:1", "golden:1"]));
}

#[test]
fn only_an_administrator_of_the_owner_changes_the_audience() {
    let mut world = farm();
    let grant = || AudienceChange::Grant(audience(&["ads"]));
    let operator = admin(TeamRole::Operator, Some(name("platform")));
    let denied = change(&mut world, operator, "golden", grant());
    assert!(matches!(denied, Err(CommandRejection::Denied(_))));
    assert_eq!(share(&mut world, &["payments"]), Ok(CommandReply::Done));
    let again = share(&mut world, &["payments"]);
    assert_eq!(again, Ok(CommandReply::Unchanged));
    let by_user = change(&mut world, of("payments"), "golden", grant());
    assert_eq!(refusal(by_user), "there is no image `golden`");
    assert!(revoke(&mut world, "payments", "golden:1", Some("no")).is_err());
    let unknown = share(&mut world, &["pay"]);
    assert_eq!(refusal(unknown), "there is no team `pay`");
    assert!(refusal(share(&mut world, &["platform"])).contains("owns"));
}

#[test]
fn a_team_cannot_be_withdrawn_while_all_teams_have_the_image() {
    let mut world = farm();
    share(&mut world, &["*", "ads", "payments"]).expect("shared");
    let mut withdraw = |teams: &[&str]| {
        let ended = AudienceChange::Withdraw(audience(teams));
        change(&mut world, of("platform"), "golden", ended)
    };
    assert!(refusal(withdraw(&["ads"])).contains("oast image unshare golden --all"));
    withdraw(&["*"]).expect("the named teams stay");
    withdraw(&["ads"]).expect("withdrawn");
    let golden = world.ledger.images().get("golden").expect("published");
    assert_eq!(golden.audience, audience(&["payments"]));
}

#[test]
fn a_recreated_team_does_not_get_the_grants_of_its_predecessor() {
    let mut world = farm();
    share(&mut world, &["ads"]).expect("shared");
    let (kind, name) = (ResourceKind::Team, "ads".to_owned());
    world.farm(Command::DeleteResource { kind, name });
    add_team(&mut world, "ads");
    assert_eq!(offered(&mut world, "ads", ON_GOLDEN), [""; 0]);
}

#[test]
fn a_worker_cannot_publish_into_a_shared_image() {
    let mut world = farm_with_app();
    let mut pipeline = text_pipeline(&text("payments", "app", DEBIAN, ""));
    pipeline.publish.image = name("platform/golden");
    let run = world.submit();
    let token = world.lease(run);
    let work = world.ledger.assignment(token).expect("a live lease").work;
    let WorkOutput::Source(mut source) = world.carry_out(token, work) else {
        panic!("a source task")
    };
    source.pipeline = pipeline;
    world.end_task(token, WorkOutput::Source(source));
    let token = world.lease(run);
    finish(&mut world, (run, token));
    assert_eq!(version(&world, "payments/golden:1").run, run);
}

#[test]
fn a_bake_reads_the_content_without_the_provenance_and_keeps_it_when_the_grant_ends() {
    let mut world = farm();
    let golden = version(&world, "golden:1").image.clone();
    let top = ArtifactRef::Layer(golden.layers[0]);
    let provenance = ArtifactRef::Blob(golden.provenance.expect("signed"));
    let (_, stranger) = start(&mut world, &text("ads", "app", ON_GOLDEN, ""));
    share(&mut world, &["payments"]).expect("shared");
    assert!(!world.ledger.readable_artifacts(stranger).contains(&top));

    let bake = start(&mut world, &text("payments", "own", ON_GOLDEN, ""));
    for _ in ["shared", "unshared"] {
        let readable = world.ledger.readable_artifacts(bake.1);
        assert!(readable.contains(&top) && !readable.contains(&provenance));
        unshare(&mut world);
    }
    publish_golden(&mut world);
    let newer = ArtifactRef::Layer(version(&world, "golden:2").image.layers[0]);
    assert!(!world.ledger.readable_artifacts(bake.1).contains(&newer));
    let in_use = refusal(delete(&mut world, "platform", "golden:1"));
    assert_eq!(in_use, "golden:1 is kept: a run of team `payments` uses it");
    finish(&mut world, bake);
    let parents = world.ledger.parents_of(version(&world, "own:1"));
    assert_eq!(parents, versions(&["golden:1"]));
}

#[test]
fn a_grant_does_not_reach_a_bake_that_was_leased_without_it() {
    let mut world = farm();
    let (_, token) = start(&mut world, &text("payments", "app", ON_GOLDEN, ""));
    share(&mut world, &["payments"]).expect("shared");
    // Its ancestry would be unknown, so no revocation could follow it.
    let work = world.ledger.assignment(token).expect("a live lease").work;
    assert!(work.named_images().is_empty());
}

#[test]
fn the_layers_of_a_shared_base_are_told_from_the_teams_own() {
    let mut world = farm_with_app();
    let (run, _) = start(&mut world, &text("payments", "app", ON_GOLDEN, COPY));
    let run = world.ledger.runs().get(&run).expect("open");
    let task = run.tasks.last().and_then(|id| world.ledger.tasks().get(id));
    let task = task.expect("the bake");
    let steps = task.steps.iter().map(|step| run.is_shared_base(step));
    assert_eq!(steps.collect::<Vec<_>>(), [true, false]);
    let mut baked = version(&world, "golden:1").image.clone();
    baked.base = "platform/golden@stable".into();
    baked.layers.push(Digest::of(b"own"));
    assert_eq!(world.ledger.shared_layer_count(task, &baked), 1);
}

#[test]
fn a_retry_keeps_its_work_on_a_shared_base_only_while_the_grant_lasts() {
    let mut world = farm_with_app();
    let (run, token) = start(&mut world, &text("payments", "app", ON_GOLDEN, ""));
    world.steps(token, &[&layer("top", None, "")]);
    end_bake(&mut world, (run, token));
    let mut record = world.ledger.run_record(run).expect("open");
    record.run.ending = Some(oast_model::task::EndStatus::Cancelled);
    let reason = String::new();
    world.farm(Command::CancelRun { run, reason });
    for is_shared in [true, false] {
        let retry = RetryRun::of(&record, None).expect("an ended run");
        let CommandReply::Run(again) = world.farm(Command::RetryRun(Box::new(retry))) else {
            panic!("no run")
        };
        let again = world.ledger.run_record(again).expect("open");
        assert_eq!(again.run.image().is_some(), is_shared);
        let mut layers = again.tasks.iter().flat_map(Task::finished_layers);
        assert!(is_shared || layers.next().is_none());
        unshare(&mut world);
    }
}

#[test]
fn a_base_trigger_fires_only_while_the_image_is_shared() {
    let mut world = farm();
    let text = text("payments", "web", ON_GOLDEN, "").replace("}]\nbake", "}, { base: {} }]\nbake");
    let run = world.push("c1");
    world.read_pipeline(run, &text);
    let changed = |world: &World| {
        let (_, state) = world.ledger.crons().iter().next().expect("a trigger");
        let version = world.ledger.changed_input(state);
        version.map(|version| version.to_string())
    };
    assert_eq!(changed(&world), None);
    share(&mut world, &["payments"]).expect("shared");
    assert_eq!(changed(&world).as_deref(), Some("platform/golden:1"));
    let fired = world.farm(Command::FireCron {
        pipeline: name("web"),
        team: name("payments"),
        due: Timestamp::default(),
    });
    let CommandReply::Run(run) = fired else {
        panic!("no run: {fired:?}")
    };
    let cause = &world.ledger.runs().get(&run).expect("open").cause;
    assert_eq!(cause, "platform/golden@stable is platform/golden:1 now");
    assert_eq!(changed(&world), None);
    publish_golden(&mut world);
    assert_eq!(changed(&world).as_deref(), Some("platform/golden:2"));
    unshare(&mut world);
    assert_eq!(changed(&world), None);
}

#[test]
fn a_revocation_reaches_other_teams_without_the_users_name_even_after_the_grant() {
    let mut world = farm_with_app();
    publish(&mut world, "payments", "tools", DEBIAN, COPY);
    unshare(&mut world);
    revoke(&mut world, "platform", "golden:1", Some("CVE")).expect("its own version");
    for derived in ["app:1", "tools:1"] {
        let revoked = version(&world, derived).revoked.clone().expect("revoked");
        assert_eq!((&*revoked.by, &*revoked.reason), ("team platform", "CVE"));
    }
    assert_eq!(
        refusal(revoke(&mut world, "payments", "app:1", None)),
        "app:1 builds on a revoked version of team platform: CVE; bake it again on another version"
    );
    // Making the revocation its own does not let the team lift it.
    revoke(&mut world, "payments", "app:1", Some("mine")).expect("its own version");
    revoke(&mut world, "payments", "app:1", None).expect("its own revocation");
    let left = version(&world, "app:1").revoked.clone().expect("covered");
    assert_eq!(left.by, "team platform");

    revoke(&mut world, "platform", "golden:1", None).expect("restored");
    let mut all = world.ledger.versions().iter();
    assert!(all.all(|(_, version)| version.revoked.is_none()));
}

#[test]
fn a_revocation_of_a_derived_version_stays_in_its_team() {
    let mut world = farm_with_app();
    revoke(&mut world, "payments", "app:1", Some("a bug")).expect("its own version");
    assert_eq!(version(&world, "golden:1").revoked, None);
}

#[test]
fn a_base_does_not_expire_under_another_teams_version() {
    let mut world = farm_with_app();
    for _ in 0..3 {
        publish_golden(&mut world);
    }
    unshare(&mut world);
    let nothing = RunningVersions::default();
    let expired = |world: &World| world.ledger.expired_versions(&nothing);
    assert_eq!(expired(&world), versions(&["golden:2"]));
    let kept = world
        .ledger
        .kept_versions(&name("platform"), &nothing, None);
    let reason = &kept[&name::<VersionRef>("golden:1")];
    assert_eq!(reason.to_string(), "team payments builds on it");
    let release = Command::ReleaseName {
        kind: RetainedKind::Image,
        name: "app".into(),
        keep_copies: false,
    };
    world.farm(release);
    assert_eq!(expired(&world), versions(&["golden:1", "golden:2"]));
}

#[test]
fn the_owner_deletes_a_base_of_another_team_only_after_ending_the_grant() {
    let mut world = farm_with_app();
    publish_golden(&mut world);
    let kept = refusal(delete(&mut world, "platform", "golden:1"));
    assert!(kept.contains("an image of team `payments`"), "{kept}");
    assert!(!kept.contains("app"), "{kept}");
    unshare(&mut world);
    delete(&mut world, "platform", "golden:1").expect("deleted");
    assert!(world.ledger.parents_of(version(&world, "app:1")).is_empty());
}

#[test]
fn a_fleets_policy_judges_a_shared_base_without_naming_its_branches_or_ancestors() {
    let mut world = World::of_version(4);
    add_team(&mut world, "platform");
    publish(&mut world, "platform", "private", DEBIAN, "");
    let on_private = "{ image: private, channel: stable }";
    publish(&mut world, "platform", "golden", on_private, "");
    share(&mut world, &["payments"]).expect("shared");
    let run = world.push("c1");
    let token = world.read_pipeline(run, &text("payments", "web", ON_GOLDEN, ""));
    finish(&mut world, (run, token));
    let published = version(&world, "web:1").published.as_ref();
    let inherited = &published.expect("recorded").inherited;
    let golden: VersionRef = name("platform/golden:1");
    assert_eq!(*inherited, [(VersionSource::Upload, golden.clone())]);

    let policy = FleetPolicy {
        sources: Some(AcceptedSources {
            repositories: Vec::new(),
            branches: vec!["main".into(), "release/*".into()],
            uploads: false,
        }),
        ..FleetPolicy::default()
    };
    for (branch, is_default) in [("trunk", true), ("release/secret", false)] {
        let source = VersionSource::Branch(BranchSource {
            repository: Some(name("web")),
            branch: branch.into(),
            is_default,
            is_home: true,
        });
        let web = world.ledger.versions.get_mut(&name("web:1"));
        let published = web.and_then(|web| web.published.as_mut());
        published.expect("recorded").inherited = vec![(source.without_names(), golden.clone())];
        let unmet = world
            .ledger
            .unmet_source(&fleet(1), &policy, &name("web:1"));
        let parent = golden.clone();
        let expected = (!is_default).then_some(UnmetRule::SharedParent { parent });
        assert_eq!(unmet, expected, "{branch}");
    }
}

#[test]
fn usage_follows_ancestry_and_the_channel_that_was_named() {
    let mut world = farm_with_app();
    let on_app = "{ image: app, channel: stable }";
    publish(&mut world, "payments", "web", on_app, "");
    let usage = |world: &World| {
        let golden = world.ledger.images().get("golden").expect("published");
        let fleet = world.ledger.fleets().get("web-prod").expect("declared");
        let used = world.ledger.image_usage(golden, fleet, &name("web:1"));
        used.into_iter().collect::<Vec<_>>()
    };
    assert_eq!(usage(&world), [(1, UsageState::Current)]);
    publish_golden(&mut world);
    world.farm(Command::MoveChannel {
        image: name("golden"),
        channel: name("legacy"),
        number: Some(1),
        pinned: true,
    });
    assert_eq!(usage(&world), [(1, UsageState::Outdated)]);
    revoke(&mut world, "platform", "golden:1", Some("CVE")).expect("revoked");
    assert_eq!(usage(&world), [(1, UsageState::Revoked)]);
}
