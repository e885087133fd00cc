//! Request ids: retries and accidental reuse.

use super::*;

fn of_branch(branch: &str, commit: &str) -> SubmitRun {
    SubmitRun {
        repository: Some(name("web")),
        origin: RunOrigin::Git {
            url: "http://127.0.0.1/git/web.git".into(),
            branch: branch.into(),
            commit: commit.into(),
            before: None,
            credentials: None,
            reference: Default::default(),
        },
        ..submission(b"")
    }
}

fn send(world: &mut World, id: &str, command: Command) -> Result<CommandReply, CommandRejection> {
    let ann = Principal::user("ann", TeamRole::Admin, None);
    world.ask(ann, Some(id), command)
}

#[test]
fn a_request_id_is_refused_for_a_different_submission() {
    let main = || of_branch("main", "c1");
    let others = [
        of_branch("dev", "c1"),
        submission(b"tree"),
        SubmitRun {
            inputs: [("size".into(), "2".into())].into(),
            ..main()
        },
        SubmitRun {
            path: "other.yaml".into(),
            ..main()
        },
        SubmitRun {
            no_cache: true,
            ..main()
        },
    ];
    for version in [2, 3] {
        let mut world = World::of_version(version);
        let first = send(&mut world, "job", Command::SubmitRun(main()));
        assert!(first.is_ok(), "{first:?}");
        let expected = match version {
            2 => first,
            _ => Err(CommandRejection::Reused("job".into())),
        };
        for other in others.clone() {
            assert_eq!(send(&mut world, "job", Command::SubmitRun(other)), expected);
        }
        assert_eq!(world.ledger.runs().len(), 1);
    }
}

#[test]
fn a_retry_returns_the_first_run_after_the_branch_has_moved() {
    let mut world = World::of_version(3);
    let first = send(
        &mut world,
        "job",
        Command::SubmitRun(of_branch("main", "c1")),
    );
    assert!(first.is_ok(), "{first:?}");
    let retry = Command::StartRun {
        submit: Box::new(of_branch("main", "c2")),
        worker: name("w1"),
        incarnation: 1,
    };
    assert_eq!(send(&mut world, "job", retry), first);
}

#[test]
fn a_request_id_is_refused_for_another_object() {
    let mut world = World::of_version(3);
    let runs = [world.push("c1"), world.push("c2")];
    let cancel = |run| Command::CancelRun {
        run,
        reason: String::new(),
    };
    for _ in 0..2 {
        assert_eq!(
            send(&mut world, "stop", cancel(runs[0])),
            Ok(CommandReply::Done)
        );
    }
    let reused = send(&mut world, "stop", cancel(runs[1]));
    assert_eq!(reused, Err(CommandRejection::Reused("stop".into())));
}
