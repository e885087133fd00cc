//! Operations and interactive commands.

use super::*;

pub(super) fn operation(line: &str) -> GuestRun {
    GuestRun {
        operation: format!("../{line}"),
        command: GuestCommand::Argv(shell_argv(line)),
        timeout_ms: 600_000,
        attach_only: false,
        cancel: false,
        offset: 0,
    }
}

/// Returns standard output, standard error and the last reply.
fn outputs(mut client: TestClient) -> (String, String, GuestReply) {
    let mut texts = [String::new(), String::new()];
    loop {
        match client.receive().unwrap() {
            GuestReply::Started { .. } => {}
            GuestReply::Output { stream, data } => {
                texts[stream as usize].push_str(str::from_utf8(&data.0).unwrap())
            }
            last => {
                let [stdout, stderr] = texts;
                return (stdout, stderr, last);
            }
        }
    }
}

fn finish(daemon: &TestDaemon, run: GuestRun) -> (String, GuestRunOutcome) {
    match outputs(daemon.call(&GuestRequest::Run(run))) {
        (output, _, GuestReply::Finished(outcome)) => (output, outcome),
        other => panic!("{other:?}"),
    }
}

fn first_output(client: &mut TestClient) -> String {
    loop {
        if let GuestReply::Output { data, .. } = client.receive().unwrap() {
            return String::from_utf8(data.0).unwrap();
        }
    }
}

const SUCCESS: GuestRunOutcome = GuestRunOutcome::Ended(ProcessEnd::Code(0));

#[test]
fn an_operation_runs_once_however_often_it_is_requested() {
    let daemon = TestDaemon::start(image());
    let run = GuestRun {
        command: GuestCommand::Named("migrate".to_owned()),
        ..operation("")
    };
    let refused = |run: GuestRun| refusal_in(daemon.call(&GuestRequest::Run(run)).receive()).kind;
    assert_eq!(refused(run.clone()), GuestRefusalKind::NoRelease);
    daemon
        .install(GuestRelease {
            services: Some(Vec::new()),
            ..release()
        })
        .unwrap();
    assert_eq!(
        refused(GuestRun {
            attach_only: true,
            ..run.clone()
        }),
        GuestRefusalKind::UnknownOperation
    );
    let command = GuestCommand::Named("other".to_owned());
    assert_eq!(
        refused(GuestRun {
            command,
            ..run.clone()
        }),
        GuestRefusalKind::Invalid
    );

    for client in [(); 3].map(|()| daemon.call(&GuestRequest::Run(run.clone()))) {
        assert_eq!(
            outputs(client),
            (
                "***\n".to_owned(),
                String::new(),
                GuestReply::Finished(SUCCESS)
            )
        );
    }
    assert_eq!(
        fs::read_to_string(daemon.machine.path("/runs")).unwrap(),
        "ran\n"
    );
    assert!(daemon.running_units().is_empty());
    let rebooted = TestDaemon::start(daemon.disk());
    assert_eq!(
        finish(&rebooted, GuestRun { offset: 2, ..run }),
        ("*\n".to_owned(), SUCCESS)
    );
    assert!(!rebooted.machine.path("/runs").exists());
}

#[test]
fn an_operation_outlives_its_connection_but_is_unknown_after_a_reboot() {
    let daemon = TestDaemon::serving(release());
    let run = operation("mkfifo gate; echo begun; cat gate; exit 2");
    assert_eq!(
        first_output(&mut daemon.call(&GuestRequest::Run(run.clone()))),
        "begun\n"
    );
    let rebooted = TestDaemon::start(daemon.disk());
    assert_eq!(
        finish(&rebooted, run.clone()),
        ("begun\n".to_owned(), GuestRunOutcome::Unknown)
    );
    fs::write(daemon.machine.path("/gate"), "done").unwrap();
    let attach = GuestRun {
        attach_only: true,
        offset: 6,
        ..run
    };
    assert_eq!(
        finish(&daemon, attach),
        (
            "done".to_owned(),
            GuestRunOutcome::Ended(ProcessEnd::Code(2))
        )
    );
}

#[test]
fn an_operation_can_time_out_be_cancelled_or_fail_to_start() {
    let daemon = TestDaemon::serving(release());
    let slow = GuestRun {
        timeout_ms: 1,
        ..operation("sleep 600")
    };
    assert_eq!(finish(&daemon, slow).1, GuestRunOutcome::TimedOut);
    let running = operation("echo begun; exec sleep 600");
    first_output(&mut daemon.call(&GuestRequest::Run(running.clone())));
    for run in [running, operation("echo late > late")] {
        assert_eq!(
            finish(
                &daemon,
                GuestRun {
                    cancel: true,
                    ..run.clone()
                }
            )
            .1,
            GuestRunOutcome::Cancelled
        );
        assert_eq!(finish(&daemon, run).1, GuestRunOutcome::Cancelled);
    }
    assert!(!daemon.machine.path("/late").exists());
    let command = GuestCommand::Argv(vec!["/no/such".to_owned()]);
    let (_, outcome) = finish(
        &daemon,
        GuestRun {
            command,
            ..operation("")
        },
    );
    assert!(matches!(outcome, GuestRunOutcome::NotStarted(reason) if reason.contains("/no/such")));
    // A process in the background keeps the output open, but not the operation.
    assert_eq!(
        finish(&daemon, operation("sleep 600 & echo a")),
        ("a\n".to_owned(), SUCCESS)
    );
}

#[test]
fn exec_relays_input_and_masked_output_and_marks_the_instance() {
    let daemon = TestDaemon::serving(release());
    let mut client = daemon.call(&GuestRequest::Exec(GuestExec {
        argv: shell_argv("wc -c; printf %s $PASSWORD heron >&2; exit 9"),
        stdin: true,
        ..GuestExec::default()
    }));
    for _ in 0..10 {
        client
            .send(&GuestExecInput::Stdin(vec![0; 50_000].into()))
            .unwrap();
    }
    client.send(&GuestExecInput::CloseStdin).unwrap();
    let exited = GuestReply::Exited(ProcessEnd::Code(9));
    assert_eq!(
        outputs(client),
        ("500000\n".to_owned(), "***heron".to_owned(), exited)
    );
    assert!(
        TestDaemon::start(daemon.disk())
            .ask(&GuestRequest::Status)
            .unwrap()
            .modified
    );
    let user = Some("ghost".to_owned());
    let mut client = daemon.call(&GuestRequest::Exec(GuestExec {
        user,
        ..GuestExec::default()
    }));
    assert_eq!(
        refusal_in(client.receive()).message,
        "the instance has no user `ghost`"
    );
}

#[test]
fn exec_of_a_program_that_cannot_run_ends_as_in_a_shell() {
    let daemon = TestDaemon::serving(release());
    for (program, code, hint) in [
        ("ls -l", 127, "pass each argument separately"),
        ("no-such-program", 127, "sh -c"),
        ("/no/such", 127, "check the path"),
        ("/etc/passwd", 126, "permission denied"),
    ] {
        let (_, stderr, end) = outputs(daemon.call(&GuestRequest::Exec(GuestExec {
            argv: vec![program.to_owned()],
            ..GuestExec::default()
        })));
        assert_eq!(end, GuestReply::Exited(ProcessEnd::Code(code)));
        assert!(
            stderr.starts_with(program) && stderr.contains(hint),
            "{stderr}"
        );
    }
}

#[test]
fn a_terminal_is_resized_and_its_command_gets_signals() {
    let daemon = TestDaemon::serving(release());
    let mut client = daemon.call(&GuestRequest::Exec(GuestExec {
        argv: shell_argv("stty -echo -onlcr; stty size; read line; stty size; exec sleep 600"),
        terminal: Some(GuestTerminal {
            term: String::new(),
            rows: 20,
            columns: 70,
        }),
        ..GuestExec::default()
    }));
    assert_eq!(first_output(&mut client), "20 70\n");
    client
        .send(&GuestExecInput::Resize {
            rows: 30,
            columns: 90,
        })
        .unwrap();
    client
        .send(&GuestExecInput::Stdin(b"\n"[..].into()))
        .unwrap();
    assert_eq!(first_output(&mut client), "30 90\n");
    client.send(&GuestExecInput::Signal(libc::SIGTERM)).unwrap();
    assert_eq!(
        outputs(client).2,
        GuestReply::Exited(ProcessEnd::Signal(libc::SIGTERM))
    );
}

#[test]
fn exec_is_killed_when_its_connection_ends() {
    let daemon = TestDaemon::serving(release());
    let argv = shell_argv("trap '' HUP; mkfifo held; echo ready; exec sleep 600 > held");
    let mut client = daemon.call(&GuestRequest::Exec(GuestExec {
        argv,
        ..GuestExec::default()
    }));
    first_output(&mut client);
    let held = fs::File::open(daemon.machine.path("/held")).unwrap();
    drop(client);
    assert!(
        sys::is_readable(&held, 60_000),
        "the command still holds the pipe"
    );
}
