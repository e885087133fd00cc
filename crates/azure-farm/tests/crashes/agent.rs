//! Bakes under the rules of the VM agent.

use std::fs;

use oast_azure_sim::state::GuestScript;
use oast_daemon::clock::Clock as _;
use oast_model::pipeline::{BakeStep, OsFamily, RunStep, StepAction};
use oast_model::units::TimeSpan;
use oast_worker::runner::AttemptError;
use serde_json::json;

use crate::bakes::request;
use crate::debian::DebianGuest;
use crate::farm::{Death, Farm, Stage};
use crate::network;

#[tokio::test]
async fn a_step_that_the_agent_kills_is_reported_as_a_timeout() {
    let stage = Stage::new();
    let farm = Farm::new(&stage).await;
    let more = json!({"subnet": network(&farm).await});
    let (worker, _) = farm.worker_with(i64::MAX, Death::Before, more);
    farm.bench
        .tell("guests", &json!({"contains": "sleep 600", "ms": 600_000}));
    let mut step = RunStep::new("sleep 600");
    step.timeout = TimeSpan::from_secs(60);
    let mut asked = request(&stage, OsFamily::Linux, "");
    asked.bake.steps = vec![BakeStep::new(StepAction::Run(step))];
    let result = farm.bake(&worker, 1, &asked).await;
    let Err(AttemptError::Failed { reason, .. }) = result else {
        panic!("{result:?}")
    };
    assert!(reason.ends_with("took longer than 1m"), "{reason}");
}

#[tokio::test]
async fn a_failed_deprovisioning_is_reported_with_its_output_and_leaves_no_image() {
    let stage = Stage::new();
    let farm = Farm::new(&stage).await;
    let more = json!({"subnet": network(&farm).await});
    let (worker, _) = farm.worker_with(i64::MAX, Death::Before, more);
    let asked = request(&stage, OsFamily::Linux, "echo last");
    let stuck = json!({"contains": "systemd-run", "detachedFails": true});
    farm.bench.tell("guests", &stuck);
    let result = farm.bake(&worker, 1, &asked).await;
    let Err(AttemptError::Errored { reason }) = result else {
        panic!("{result:?}")
    };
    assert!(reason.contains("did not power off"), "{reason}");

    let log = json!({"contains": "tail -n 20", "exitCode": 1, "stdout": "no waagent.conf"});
    farm.bench.tell("guests", &log);
    let began = farm.bench.clock.monotonic();
    let result = farm.bake(&worker, 2, &asked).await;
    let Err(AttemptError::Failed { reason, details }) = result else {
        panic!("{result:?}")
    };
    assert!(reason.starts_with("deprovisioning"), "{reason}");
    assert_eq!(details, ["no waagent.conf"]);
    let took = farm.bench.clock.monotonic() - began;
    assert!(took.as_secs() < 25 * 60, "{took:?}");
    let snapshots = farm.there("/snapshots");
    assert!(snapshots.iter().all(|name| name.starts_with("oast-layer-")));
}

#[tokio::test]
async fn an_image_with_a_broken_agent_fails_before_it_is_deprovisioned() {
    if !DebianGuest::is_possible("an_image_with_a_broken_agent_fails_before_it_is_deprovisioned") {
        return;
    }
    let stage = Stage::new();
    let farm = Farm::new(&stage).await;
    let guest = DebianGuest::new(&stage.folder.path().join("guest"));
    farm.bench.wire.world().guests.runner = Some(Box::new(guest));
    let more = json!({"subnet": network(&farm).await});
    let (worker, _) = farm.worker_with(i64::MAX, Death::Before, more);
    let mut asked = request(&stage, OsFamily::Linux, "");
    let step = RunStep::new("rm -r /usr/lib/python3/dist-packages/azurelinuxagent");
    asked.bake.steps = vec![BakeStep::new(StepAction::Run(step))];
    let result = farm.bake(&worker, 1, &asked).await;
    let Err(AttemptError::Failed { details, .. }) = result else {
        panic!("{result:?}")
    };
    let details = details.join("\n");
    assert!(details.contains("No module named"), "{details}");
    assert!(details.contains("waagent cannot run"), "{details}");
}

#[tokio::test]
async fn bake_scripts_run_in_debian_and_leave_it_generalized() {
    if !DebianGuest::is_possible("bake_scripts_run_in_debian_and_leave_it_generalized") {
        return;
    }
    let stage = Stage::new();
    let folder = stage.folder.path().join("guest");
    let farm = Farm::new(&stage).await;
    farm.bench.wire.world().guests.runner = Some(Box::new(DebianGuest::new(&folder)));
    let more = json!({"subnet": network(&farm).await});
    let (worker, _) = farm.worker_with(i64::MAX, Death::Before, more);
    let recipe = |last: &str| {
        let mut asked = request(&stage, OsFamily::Linux, last);
        let first =
            "echo kept > /tmp/note; mkdir -p /var/lib/waagent; touch /var/lib/waagent/provisioned";
        asked.bake.steps[0] = BakeStep::new(StepAction::Run(RunStep::new(first)));
        asked
    };

    let failing = recipe("touch /srv/failed; echo broken >&2; exit 7");
    let result = farm.bake(&worker, 1, &failing).await;
    let Err(AttemptError::Failed { reason, details }) = result else {
        panic!("{result:?}")
    };
    assert!(reason.ends_with("exit code 7"), "{reason}: {details:?}");
    assert_eq!(details, ["broken"]);

    // This bake continues from the snapshot before the failed step.
    let fixed = recipe("echo $A $(cat /tmp/note /srv/www/index.html) $(ls /srv) > /result");
    farm.bake(&worker, 2, &fixed).await.expect("baked");
    let machine_id = fs::read_to_string(folder.join("4/upper/etc/machine-id"));
    assert_eq!(machine_id.expect("a file"), "");

    let mut guest = farm
        .bench
        .wire
        .world()
        .guests
        .runner
        .take()
        .expect("a runner");
    let image = guest.run(&GuestScript {
        text: "cat /result; find /var/lib/waagent/* /tmp/note /var/lib/oast-tmp".to_owned(),
        environment: Vec::new(),
        machine: None,
        layers: vec![0, 1, 3, 4],
        data_disk: None,
    });
    assert_eq!(image.stdout, "1 kept hello www\n");
}
