//! Which versions expire, who decides that, and how their copies leave the gallery.

use oast_model::task::{ERRORED_ATTEMPTS_MAX, TaskPhase};

use crate::state::tests::runs::revoked::{admin, image};
use crate::state::tests::*;

const DEBIAN: &str = "debian-12";

pub(crate) fn text(image: &str, from: &str, keep: Option<u32>) -> String {
    let keep = keep.map_or_else(String::new, |keep| format!(", keep: {keep}"));
    format!(
        "apiVersion: oast/v1\nname: {image}\nteam: payments\ntriggers: [{{ git: {{}} }}]\nbake:\n  from: {from}\npublish: {{ image: {image}, channel: candidate{keep} }}\n"
    )
}

fn finish(world: &mut World, run: RunId, bake: LeaseToken) {
    world.end_task(bake, WorkOutput::Baked(image(&[])));
    let token = world.lease(run);
    world.end_task(token, WorkOutput::Published);
}

pub(crate) fn upload(world: &mut World, text: &str) {
    let (run, bake) = world.bake(text);
    finish(world, run, bake);
}

fn start_on(world: &mut World, branch: &str, keep: Option<u32>) -> (RunId, LeaseToken) {
    let commit = format!("c{}", world.ledger.seq());
    let observe = Command::ObserveRefs {
        repository: name("web"),
        refs: BTreeMap::from([(branch.to_owned(), commit)]),
        looked: RefLookup::default(),
        trace: None,
    };
    let CommandReply::Run(run) = world.farm(observe) else {
        panic!("no run on {branch}")
    };
    (run, world.read_pipeline(run, &text("web", DEBIAN, keep)))
}

fn push(world: &mut World, branch: &str, keep: Option<u32>) {
    let (run, bake) = start_on(world, branch, keep);
    finish(world, run, bake);
}

/// A farm in which `web` has this many uploaded versions.
fn uploaded(versions: u32, keep: Option<u32>) -> World {
    let mut world = World::of_version(4);
    for _ in 0..versions {
        upload(&mut world, &text("web", DEBIAN, keep));
    }
    world
}

fn running(world: &World) -> RunningVersions {
    let mut running = RunningVersions::default();
    running.add(&name("web-prod"), Some(&world.seen));
    running
}

fn expired(world: &World) -> Vec<String> {
    let expired = world.ledger.expired_versions(&running(world));
    expired.iter().map(ToString::to_string).collect()
}

fn reason(world: &World, version: &str) -> String {
    let team: TeamName = name("payments");
    let kept = world.ledger.kept_versions(&team, &running(world), None);
    let reason = kept.get(&name::<VersionRef>(version));
    reason.map_or_else(|| "expires".to_owned(), ToString::to_string)
}

fn rule(world: &World) -> Option<u32> {
    let image = world.ledger.images().get("web").expect("published");
    image.keep.as_ref().map(|rule| rule.count)
}

fn expire(image: &str, numbers: impl IntoIterator<Item = u32>) -> Command {
    Command::ExpireVersions {
        image: name(image),
        numbers: numbers.into_iter().collect(),
    }
}

fn roll_out(world: &mut World, version: &str) {
    world.farm(Command::BeginRollout {
        fleet: name("web-prod"),
        version: Some(name(version)),
        by_hand: ByHand::default(),
    });
}

fn delete(version: &str, keep_copies: bool) -> Command {
    Command::DeleteVersion {
        version: name(version),
        keep_copies,
    }
}

fn removals(world: &World) -> Vec<String> {
    let pending = world.ledger.pending_removals();
    pending.map(|one| one.removal.version.to_string()).collect()
}

#[test]
fn nothing_expires_without_the_key() {
    let mut world = uploaded(5, None);
    assert!(expired(&world).is_empty());
    assert_eq!(world.farm(expire("web", [1])), CommandReply::Unchanged);
    let (team, web): (TeamName, ImageName) = (name("payments"), name("web"));
    let preview = Some((&web, 3));
    let kept = world.ledger.kept_versions(&team, &running(&world), preview);
    let numbers: Vec<u32> = kept.keys().map(|version| version.number).collect();
    assert_eq!(numbers, [3, 4, 5]);
}

#[test]
fn an_image_keeps_its_newest_versions_and_all_that_are_in_use() {
    let mut world = uploaded(12, Some(3));
    for version in ["web:1", "web:2", "web:3"] {
        roll_out(&mut world, version);
        world.settle();
    }
    world.farm(Command::MoveChannel {
        image: name("web"),
        channel: name("lts"),
        number: Some(5),
        pinned: true,
    });
    let mut stray = world.seen.instances[0].clone();
    (stray.name, stray.version) = (name("a-9"), Some(name("web:6")));
    world.seen.instances.push(stray);
    roll_out(&mut world, "web:7");
    world.farm(Command::MoveChannel {
        image: name("web"),
        channel: name("candidate"),
        number: Some(8),
        pinned: false,
    });
    for (version, expected) in [
        ("web:2", "rollback target of fleet web-prod"),
        ("web:3", "instances of fleet web-prod"),
        ("web:5", "channel lts"),
        ("web:6", "instances of fleet web-prod"),
        ("web:7", "fleet web-prod"),
        ("web:8", "queued"),
        ("web:10", "newest 3"),
    ] {
        let reason = reason(&world, version);
        assert!(reason.contains(expected), "{version}: {reason}");
    }
    assert_eq!(expired(&world), ["web:1", "web:4", "web:9"]);
    world.seen.other_versions.push(name("web:4"));
    assert_eq!(expired(&world), ["web:1", "web:9"]);

    let failed = ObservedFleet {
        error: Some("timed out".to_owned()),
        ..ObservedFleet::default()
    };
    for seen in [None, Some(&failed)] {
        let mut unknown = RunningVersions::default();
        unknown.add(&name("web-prod"), seen);
        assert!(world.ledger.expired_versions(&unknown).is_empty());
    }
}

#[test]
fn the_ledger_expires_only_what_is_still_unused_and_audits_it() {
    let mut world = uploaded(5, Some(1));
    assert_eq!(expired(&world), ["web:1", "web:2", "web:3"]);
    assert!(reason(&world, "web:4").contains("previous version of channel candidate"));
    let by_user = world.ask(admin(TeamRole::Admin, None), None, expire("web", [1]));
    assert!(matches!(by_user, Err(CommandRejection::Denied(_))));

    // The leader's decision is out of date when it is applied.
    roll_out(&mut world, "web:2");
    let audited = |world: &World| world.ledger.farm().audit.map_or(0, |head| head.number);
    let before = audited(&world);
    assert_eq!(world.farm(expire("web", 1..=6)), CommandReply::Done);
    let left: Vec<u32> = world.ledger.versions().keys().map(|v| v.number).collect();
    assert_eq!(left, [2, 4, 5]);
    assert_eq!(audited(&world), before + 2);
    assert_eq!(world.farm(expire("web", 1..=6)), CommandReply::Unchanged);
    assert!(removals(&world).is_empty(), "the farm has no gallery");
}

#[test]
fn a_base_stays_while_a_kept_version_or_an_open_run_builds_on_it() {
    const ON_WEB: &str = "{ image: web, channel: candidate }";
    let mut world = uploaded(1, Some(1));
    let web = text("web", DEBIAN, Some(1));
    upload(&mut world, &text("app", ON_WEB, Some(1)));
    upload(&mut world, &web);
    let (run, bake) = world.bake(&text("app", ON_WEB, Some(1)));
    upload(&mut world, &web);
    upload(&mut world, &web);
    assert_eq!(reason(&world, "web:1"), "app:1 builds on it");
    assert_eq!(reason(&world, "web:2"), format!("run {run} may need it"));
    finish(&mut world, run, bake);
    upload(&mut world, &text("app", ON_WEB, Some(1)));
    assert_eq!(expired(&world), ["app:1", "web:1"]);

    // An image that builds on itself keeps one base, not its whole history.
    let mut world = uploaded(1, Some(1));
    for _ in 0..4 {
        upload(&mut world, &text("web", ON_WEB, Some(1)));
    }
    assert_eq!(expired(&world), ["web:1", "web:2"]);
    world.farm(expire("web", [1, 2]));
    let oldest = world.ledger.versions().get(&world.version(3));
    assert!(world.ledger.parents_of(oldest.expect("kept")).is_empty());
}

#[test]
fn only_the_default_branch_decides_for_an_image_with_several_sources() {
    let mut world = World::of_version(4);
    push(&mut world, "main", None);
    push(&mut world, "side", Some(1));
    upload(&mut world, &text("web", DEBIAN, Some(1)));
    assert_eq!(rule(&world), None);

    push(&mut world, "main", Some(2));
    for keep in [Some(1), None, Some(9), None] {
        push(&mut world, "side", keep);
        assert_eq!(rule(&world), Some(2));
    }
    // However many versions the side branch adds, those of `main` stay.
    assert_eq!(expired(&world), ["web:2", "web:3", "web:5", "web:6"]);

    let (older, bake) = start_on(&mut world, "main", Some(1));
    push(&mut world, "main", None);
    finish(&mut world, older, bake);
    assert_eq!(rule(&world), None, "a run that ends late decides nothing");
}

#[test]
fn the_rule_of_a_sole_source_ends_when_another_source_publishes() {
    let mut world = World::of_version(4);
    push(&mut world, "side", Some(2));
    assert_eq!(rule(&world), Some(2));
    upload(&mut world, &text("web", DEBIAN, Some(1)));
    assert_eq!(rule(&world), None);
}

#[test]
fn a_deletion_in_the_gallery_is_retried_until_it_succeeds() {
    let mut world = uploaded(3, Some(1));
    world.farm(Command::RecordGallery);
    assert_eq!(world.farm(Command::RecordGallery), CommandReply::Unchanged);
    world.farm(expire("web", [1]));
    assert!(!world.work(), "it needs a worker that reaches Azure");
    let pending = |world: &World| {
        let one = world.ledger.pending_removals().next().expect("pending");
        (one.task.id, one.task.phase.clone(), one.error())
    };
    assert_eq!(pending(&world).2, None);
    for _ in 0..20 * ERRORED_ATTEMPTS_MAX {
        let (task, TaskPhase::Ready { not_before }, _) = pending(&world) else {
            panic!("it has given up")
        };
        assert!(not_before.since(world.now) <= Duration::from_secs(3600));
        world.now = world.now.max(not_before);
        let grant = Command::GrantLease {
            task,
            worker: name("w1"),
            incarnation: 1,
        };
        let CommandReply::Lease(token) = world.farm(grant) else {
            panic!("no lease")
        };
        let reason = "ScopeLocked".to_owned();
        let report = TaskReport::Finished(AttemptOutcome::errored(reason));
        world.worker(token, report.clone()).expect("a live lease");
        assert!(world.worker(token, report).is_err());
        assert_eq!(pending(&world).2.as_deref(), Some("ScopeLocked"));
        assert!(world.ledger.indexes_are_consistent());
    }
    world.now += Duration::from_secs(3600);
    world.reaches = vec!["azure"];
    assert!(world.work());
    assert!(world.ledger.tasks().is_empty());
}

#[test]
fn deleting_a_version_or_an_image_deletes_its_copies_unless_they_are_to_be_kept() {
    let mut world = uploaded(4, None);
    world.farm(Command::RecordGallery);
    world.farm(delete("web:1", false));
    world.farm(delete("web:2", true));
    assert_eq!(removals(&world), ["web:1"]);

    let viewer = admin(TeamRole::Viewer, Some(name("payments")));
    assert!(world.ask(viewer, None, delete("web:1", true)).is_err());
    world.farm(delete("web:1", true));
    assert!(removals(&world).is_empty());

    world.farm(Command::ReleaseName {
        kind: RetainedKind::Image,
        name: "web".to_owned(),
        keep_copies: false,
    });
    assert_eq!(removals(&world), ["web:4", "web:3"]);
    let task = world.ledger.pending_removals().next().expect("two").task;
    let work = world.ledger.work_of_removal(task);
    assert!(matches!(
        work,
        Some(WorkOrder::Unpublish {
            is_image_gone: true,
            ..
        })
    ));
}

#[test]
fn below_cluster_version_4_the_copies_stay() {
    let mut world = World::of_version(3);
    (world.engine, world.reaches) = (BakeEngine::AzureVm, vec!["azure"]);
    world.rollouts.clear();
    for commit in ["c1", "c2"] {
        world.layer = (Digest::of(commit.as_bytes()), Digest::of(commit.as_bytes()));
        world.push(commit);
        world.settle();
    }
    world.farm(delete("web:1", false));
    assert!(removals(&world).is_empty());
}

#[test]
fn releasing_an_image_spares_the_copies_from_before_version_4_and_on_request_all() {
    for (keep_copies, expected) in [(false, &["web:2"][..]), (true, &[])] {
        let mut world = World::new(1);
        world.rollouts.clear();
        for (to, commit) in [(3, "c1"), (VERSION, "c2")] {
            world.farm(Command::RaiseVersion { to });
            world.push(commit);
            world.settle();
        }
        world.farm(Command::RecordGallery);
        world.farm(Command::ReleaseName {
            kind: RetainedKind::Image,
            name: "web".to_owned(),
            keep_copies,
        });
        assert_eq!(removals(&world), expected);
    }
}
