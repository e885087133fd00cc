//! What starts runs by itself: looks at branches that overlap, and calendars that follow their
//! file.

use std::collections::BTreeSet;

use oast_model::pipeline::StartConditions;
use oast_model::resource::ResourceKind;

use crate::state::tests::runs::revoked::{admin, text_pipeline};
use crate::state::tests::*;

pub(super) const FILE: &str = "apiVersion: oast/v1\nname: nightly\nteam: payments\ntriggers: [{ cron: { cron: \"0 3 * * *\" } }]\nbake:\n  from: debian-12\n  steps:\n    - run: date\npublish: { image: nightly, channel: candidate }\n";

/// What the remote of `web` showed to a look that began when the farm was at `since`.
fn look(world: &mut World, since: Seq, branch: &str, commit: Option<&str>) -> CommandReply {
    let seen = commit.map(|commit| (branch.to_owned(), commit.to_owned()));
    world.farm(Command::ObserveRefs {
        repository: name("web"),
        looked: RefLookup {
            since: Some(since),
            gone: match seen {
                Some(_) => BTreeSet::new(),
                None => [branch.to_owned()].into(),
            },
            ..RefLookup::default()
        },
        refs: seen.into_iter().collect(),
        trace: None,
    })
}

/// A push to a branch, and what its source task says.
fn push(world: &mut World, branch: &str, commit: &str, outcome: AttemptOutcome) -> RunId {
    let since = world.ledger.seq();
    let CommandReply::Run(run) = look(world, since, branch, Some(commit)) else {
        panic!("no run for {commit}")
    };
    read(world, run, outcome);
    run
}

pub(crate) fn read(world: &mut World, run: RunId, outcome: AttemptOutcome) {
    let token = world.lease(run);
    let report = TaskReport::Finished(outcome);
    world.worker(token, report).expect("a live lease");
}

/// No trigger wants the push.
pub(crate) fn unwanted(file: &str) -> AttemptOutcome {
    AttemptOutcome::Skipped {
        reason: "no trigger wants it".into(),
        starts: Some(Box::new(StartConditions::of(&text_pipeline(file)))),
    }
}

pub(crate) fn baked(file: &str) -> AttemptOutcome {
    AttemptOutcome::Succeeded(Box::new(WorkOutput::Source(Box::new(SourceOutput {
        tree: Digest::of(b"tree"),
        pipeline: text_pipeline(file),
        subject: None,
        author: None,
        doubts: Vec::new(),
        ineffective: Vec::new(),
        history: None,
    }))))
}

fn no_file() -> AttemptOutcome {
    AttemptOutcome::Failed {
        reason: "the commit has no file oast.yaml".into(),
        details: Vec::new(),
        no_file: true,
        commit: None,
    }
}

/// The commit that the calendar runs at its next time.
pub(crate) fn due(world: &mut World) -> Option<String> {
    world.now += Duration::from_secs(24 * 60 * 60);
    let due = world.now;
    let command = Command::FireCron {
        pipeline: name("nightly"),
        team: name("payments"),
        due,
    };
    let Ok(CommandReply::Run(run)) = world.ask(Principal::farm(), None, command) else {
        return None;
    };
    let started = world.ledger.runs().get(&run).expect("open");
    started.origin.commit().map(str::to_owned)
}

fn commit(world: &World, branch: &str) -> Option<String> {
    let key = (name("web"), branch.to_owned());
    let known = world.ledger.refs().get(&key);
    known.map(|known| known.commit.clone())
}

/// Two members look at once. The answer of the one that began first comes last.
#[test]
fn a_stale_scan_does_not_restore_an_older_commit() {
    let mut world = World::of_version(3);
    let first = world.ledger.seq();
    assert!(matches!(
        look(&mut world, first, "main", Some("c1")),
        CommandReply::Run(_)
    ));
    let both = world.ledger.seq();
    assert!(matches!(
        look(&mut world, both, "main", Some("c3")),
        CommandReply::Run(_)
    ));
    assert_eq!(
        look(&mut world, both, "main", Some("c2")),
        CommandReply::Unchanged
    );
    assert_eq!(
        look(&mut world, both, "main", None),
        CommandReply::Unchanged
    );
    assert_eq!(commit(&world, "main").as_deref(), Some("c3"));
    // Somebody resets the branch: that is what it shows.
    let later = world.ledger.seq();
    assert!(matches!(
        look(&mut world, later, "main", Some("c1")),
        CommandReply::Run(_)
    ));
    let last = world.ledger.seq();
    assert_eq!(look(&mut world, last, "main", None), CommandReply::Done);
    assert_eq!(commit(&world, "main"), None);
}

#[test]
fn a_push_that_starts_no_run_enables_its_schedule_from_version_3() {
    for version in [2, 3] {
        let mut world = World::of_version(version);
        push(&mut world, "main", "c1", unwanted(FILE));
        let runs = (version == 3).then(|| "c1".to_owned());
        assert_eq!(due(&mut world), runs, "version {version}");
    }
}

/// Whatever became of the push: the calendar has the times of the newest file, and runs the newest
/// commit.
#[test]
fn a_schedule_follows_the_newest_file_and_commit() {
    let mut world = World::of_version(3);
    push(&mut world, "main", "c1", baked(FILE));
    assert_eq!(due(&mut world).as_deref(), Some("c1"));
    push(
        &mut world,
        "main",
        "c2",
        unwanted(&FILE.replace("0 3", "0 4")),
    );
    assert_eq!(due(&mut world).as_deref(), Some("c2"));
    let times = |world: &World| {
        let known = world.ledger.crons().iter().next();
        known.map(|(_, state)| state.crons[0].0.clone())
    };
    assert_eq!(times(&world).as_deref(), Some("0 4 * * *"));
    let broken = AttemptOutcome::Failed {
        reason: "oast.yaml has 1 problem".into(),
        details: Vec::new(),
        no_file: false,
        commit: None,
    };
    push(&mut world, "main", "c3", broken);
    assert_eq!(
        due(&mut world).as_deref(),
        Some("c3"),
        "people see what is wrong"
    );
}

type End = Box<dyn Fn(&mut World)>;

#[test]
fn a_schedule_ends_when_its_definition_is_removed() {
    let none = FILE.replace(
        "cron: { cron: \"0 3 * * *\" }",
        "git: { branches: [release] }",
    );
    let declared = |change: fn(&mut resource::RepositorySpec)| {
        move |world: &mut World| {
            let declared = world.ledger.repositories().get("web").expect("there");
            let mut spec = declared.spec.clone();
            change(&mut spec);
            world.farm(Command::ApplyResource {
                resource: Box::new(Resource::Repository(spec)),
                expected: None,
            });
        }
    };
    let ends: [(&str, End); 8] = [
        (
            "the repository",
            Box::new(|world: &mut World| {
                let delete = Command::DeleteResource {
                    kind: ResourceKind::Repository,
                    name: "web".into(),
                };
                let deleted = world.ask(admin(TeamRole::Admin, None), None, delete);
                assert_eq!(deleted, Ok(CommandReply::Done));
            }),
        ),
        (
            "the file",
            Box::new(|world: &mut World| {
                push(world, "main", "c2", no_file());
            }),
        ),
        (
            "its trigger",
            Box::new(move |world: &mut World| {
                push(world, "main", "c2", unwanted(&none));
            }),
        ),
        (
            "its name",
            Box::new(|world: &mut World| {
                let other = FILE.replace("name: nightly", "name: weekly");
                push(world, "main", "c2", baked(&other));
                assert_eq!(world.ledger.crons().len(), 1);
            }),
        ),
        (
            "its branch",
            Box::new(|world: &mut World| {
                let since = world.ledger.seq();
                assert_eq!(look(world, since, "main", None), CommandReply::Done);
            }),
        ),
        (
            "its path",
            Box::new(declared(|spec| spec.path = "other.yaml".into())),
        ),
        (
            "the watch of its branch",
            Box::new(declared(|spec| spec.branches = vec!["release".into()])),
        ),
        (
            "nothing",
            Box::new(declared(|spec| {
                spec.url = "http://127.0.0.1/moved.git".into()
            })),
        ),
    ];
    for (what, end) in ends {
        let mut world = World::of_version(3);
        push(&mut world, "main", "c1", baked(FILE));
        end(&mut world);
        assert_eq!(
            due(&mut world).is_some(),
            what == "nothing",
            "without {what}"
        );
    }
}

/// Its repository was deleted while the farm was of the version before, which kept the calendar.
#[test]
fn an_orphaned_schedule_is_removed_when_it_is_due() {
    let mut world = World::of_version(2);
    push(&mut world, "main", "c1", baked(FILE));
    let delete = Command::DeleteResource {
        kind: ResourceKind::Repository,
        name: "web".into(),
    };
    let deleted = world.ask(admin(TeamRole::Admin, None), None, delete);
    assert_eq!(deleted, Ok(CommandReply::Done));
    assert!(due(&mut world).is_some(), "as it always was");
    world.farm(Command::RaiseVersion { to: 3 });
    assert_eq!(due(&mut world), None);
    assert!(world.ledger.crons().is_empty());
}

/// It was due just before the commit that has no calendar, and waited for a worker.
#[test]
fn a_late_scheduled_run_does_not_restore_a_removed_schedule() {
    let mut world = World::of_version(3);
    push(&mut world, "main", "c1", baked(FILE));
    assert!(due(&mut world).is_some());
    let late = *world.ledger.runs().keys().next_back().expect("it waits");
    push(&mut world, "main", "c2", no_file());
    read(&mut world, late, baked(FILE));
    assert_eq!(due(&mut world), None);
}

#[test]
fn other_branches_do_not_take_the_schedule_from_main() {
    let mut world = World::of_version(3);
    push(&mut world, "try", "c1", unwanted(FILE));
    assert_eq!(due(&mut world).as_deref(), Some("c1"));
    push(&mut world, "main", "c2", unwanted(FILE));
    push(&mut world, "try", "c3", no_file());
    push(
        &mut world,
        "try",
        "c4",
        unwanted(&FILE.replace("0 3", "0 4")),
    );
    assert_eq!(due(&mut world).as_deref(), Some("c2"));
}

#[test]
fn a_scan_that_began_before_a_deletion_does_not_restore_the_branch() {
    let mut world = World::of_version(3);
    world.push("c1");
    let both = world.ledger.seq();
    assert_eq!(look(&mut world, both, "main", None), CommandReply::Done);
    assert_eq!(
        look(&mut world, both, "main", Some("c1")),
        CommandReply::Unchanged
    );
    let later = world.ledger.seq();
    look(&mut world, later, "main", Some("c1"));
    assert_eq!(commit(&world, "main").as_deref(), Some("c1"));
}
