use super::*;

#[test]
fn variables_have_a_name_and_no_secret() {
    assert_eq!(parse_variable("a=b=c"), Ok(("a".into(), "b=c".into())));
    assert!(parse_variable("a").is_err());
    assert!(parse_variable("=a").is_err());
    assert!(
        parse_variable("db_password=hunter2")
            .expect_err("a secret")
            .contains("oast secret set")
    );
}

#[test]
fn the_next_step_depends_on_how_far_the_run_came() {
    for (phase, version, rollouts, expected) in [
        ("succeeded", "web:2", &["ro-9"][..], Some("oast status")),
        ("succeeded", "web:2", &[], Some("oast image show web:2")),
        (
            "failed",
            "web:2",
            &["ro-9"],
            Some("oast rollout status ro-9"),
        ),
        ("failed", "", &[], Some("oast logs r-7")),
        ("errored", "", &[], Some("oast retry r-7")),
        ("cancelled", "", &[], None),
    ] {
        let run = v1::Run {
            id: "r-7".into(),
            phase: phase.into(),
            version: version.into(),
            rollouts: rollouts.iter().map(|id| (*id).to_owned()).collect(),
            ..Default::default()
        };
        assert_eq!(next_steps(&run).as_deref(), expected);
    }
}

#[test]
fn only_a_succeeded_or_skipped_run_exits_with_0() {
    let exit = |phase: &str| {
        exit_of(&v1::Run {
            phase: phase.into(),
            ..Default::default()
        })
    };
    assert_eq!(exit("succeeded"), ProcessExit::Ok);
    assert_eq!(exit("skipped"), ProcessExit::Ok);
    for phase in ["failed", "errored", "cancelled"] {
        assert_eq!(exit(phase), ProcessExit::Failed);
    }
}

#[test]
fn a_run_is_shown_with_its_steps_and_second_attempts() {
    let attempt = |token, worker: &str, ended: &str| v1::Attempt {
        token,
        worker: worker.into(),
        ended: ended.into(),
        ..Default::default()
    };
    let run = v1::Run {
        id: "r-7".into(),
        phase: "failed".into(),
        reason: "step 1 failed".into(),
        details: vec!["compiling".into(), "error: it is false".into()],
        team: "demo".into(),
        started_at_ms: 1_000,
        ended_at_ms: 5_500,
        started_by: "you".into(),
        tasks: vec![v1::Task {
            kind: "bake".into(),
            phase: "failed".into(),
            created_at_ms: 1_000,
            ended_at_ms: 5_000,
            attempts: vec![attempt(9, "w1", "lost"), attempt(12, "w2", "failed")],
            steps: vec![
                v1::Step {
                    title: "base".into(),
                    phase: "done".into(),
                    cached: true,
                    ..Default::default()
                },
                v1::Step {
                    title: "run: false".into(),
                    phase: "failed".into(),
                    took_ms: 2_100,
                    reason: "step 1 (run: false) ended with exit code 1".into(),
                    ..Default::default()
                },
                v1::Step {
                    title: "site".into(),
                    phase: "pending".into(),
                    ..Default::default()
                },
                v1::Step {
                    title: "EXPOSE 80".into(),
                    phase: "done".into(),
                    cached: true,
                    is_setting: true,
                    place: "line 4 of Dockerfile".into(),
                    ..Default::default()
                },
            ],
            ..Default::default()
        }],
        ..Default::default()
    };
    let text = strip_control_sequences(&format_run_details(&run));
    for line in [
        "Reason   step 1 failed",
        "Took     4.5s",
        "failed  bake on w2 (4.0s)",
        "  attempt 9 on w1: lost",
        "done  base (cached)",
        "failed  run: false (2.1s)\n       step 1 (run: false) ended with exit code 1\n       error: it is false",
        " 2 . not run  site",
        "done  EXPOSE 80 [line 4 of Dockerfile]\n",
    ] {
        assert!(text.contains(line), "{line} in\n{text}");
    }
    let mut run = run;
    run.tasks[0].steps[1].reason = "step 1 (a\rb\nResult  ok) failed".into();
    let text = format_run_details(&run);
    assert!(text.contains("step 1 (a\\rb\n    | Result  ok)"), "{text}");
}

#[test]
fn the_result_of_a_run_names_every_fleet() {
    let fleets = [("trial", "failed", "ro-8"), ("live", "skipped", "")];
    let fleets = fleets.map(|(fleet, result, rollout)| v1::RunFleet {
        fleet: fleet.into(),
        result: result.into(),
        rollout: rollout.into(),
        ..Default::default()
    });
    let run = v1::Run {
        fleets: fleets.into(),
        ..Default::default()
    };
    for text in [format_run_summary(&run), format_run_details(&run)] {
        assert!(text.contains("trial  failed   ro-8"), "{text}");
        assert!(text.contains("live   skipped  -"), "{text}");
    }
}

#[test]
fn a_shown_run_has_its_inputs() {
    let mut run = v1::Run::default();
    run.inputs.insert("size".into(), "2".into());
    run.inputs.insert("banner".into(), "Big sale".into());
    let text = format_run_details(&run);
    assert!(text.contains("banner=Big sale, size=2\n"), "{text}");
    let value = serde_json::to_value(json::RunWithInputs::from(run)).expect("json");
    assert_eq!(value["inputs"]["banner"], "Big sale");
}

#[test]
fn the_next_step_of_a_failed_run_concerns_the_fleet_that_failed() {
    let fleet = |name: &str, result: &str, rollout: &str| v1::RunFleet {
        fleet: name.into(),
        result: result.into(),
        rollout: rollout.into(),
        ..Default::default()
    };
    for (rollout, expected) in [
        ("", "oast fleet show prod"),
        ("ro-8", "oast rollout status ro-8"),
    ] {
        let run = v1::Run {
            phase: "failed".into(),
            rollouts: vec!["ro-9".into()],
            fleets: vec![
                fleet("staging", "succeeded", "ro-9"),
                fleet("prod", "failed", rollout),
            ],
            ..Default::default()
        };
        assert_eq!(next_steps(&run).as_deref(), Some(expected));
    }
}
