//! Records on their way to Log Analytics: through an outage and a restart, none lost.

#![expect(
    clippy::disallowed_macros,
    reason = "what was measured is in the test's output"
)]

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use oast_azure_farm::logs::instances::{INSTANCE_COLUMNS, InstanceRecorder};
use oast_azure_farm::logs::record::{ChangeRecorder, EVENT_COLUMNS, LINE_COLUMNS};
use oast_azure_farm::logs::{self, ShipConfig};
use oast_azure_sim::serve::{Sim, serve};
use oast_azure_sim::time::{BEGINNING, Pace};
use oast_azure_sim::wire::http::{Answer, Method, Request};
use oast_azure_sim::world::Settings;
use oast_daemon::clock::{Clock as _, SystemClock};
use oast_proto::v1;
use serde_json::{Value, json};

const LINES: u64 = 50_000;

fn tell(sim: &Sim, method: Method, what: &str, body: &Value) -> Value {
    let mut request = Request::at(method, &format!("/__sim/{what}"));
    if !body.is_null() {
        request.body = body.to_string().into();
    }
    let now = sim.now();
    let Answer::Reply(reply) = sim.world().handle(now, &request) else {
        panic!("cut");
    };
    assert_eq!(reply.status, 200, "{reply:?}");
    reply.body().clone()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_line_arrives_despite_an_azure_outage_and_a_process_restart() {
    let sim: Arc<Sim> = Sim::new(Settings {
        pace: Pace::Scaled(100),
        ..Settings::default()
    });
    let address = serve(sim.clone(), ([127, 0, 0, 1], 0).into(), None)
        .await
        .expect("a port");
    let names = |columns: &[(&str, &str)]| {
        columns
            .iter()
            .map(|(name, _)| json!(name))
            .collect::<Value>()
    };
    let streams = json!({"Custom-OastEvents": names(&EVENT_COLUMNS), "Custom-OastLines": names(&LINE_COLUMNS)});
    tell(
        &sim,
        Method::Post,
        "rules",
        &json!({"id": "dcr-1", "streams": streams}),
    );
    let away =
        json!({"path": "/dataCollectionRules/", "times": 1_000_000, "answer": {"status": 503}});
    tell(&sim, Method::Post, "faults", &away);

    let folder = tempfile::tempdir().expect("a folder");
    let config: ShipConfig = serde_json::from_value(json!({
        "farm": "prod", "endpoint": format!("http://{address}"), "rule": "dcr-1", "data_dir": folder.path(),
        "cloud": {"manager": format!("http://{address}"), "metadata": format!("http://{address}")},
    }))
    .expect("a configuration");
    let recorder = ChangeRecorder::new("prod");
    let began = SystemClock.monotonic();
    let (mut intake, shipper) = logs::open_spool(&config, SystemClock::shared()).expect("open");
    let taking = async {
        for number in 0..LINES {
            let line = v1::LogLine {
                at_ms: 1_767_225_600_000 + number,
                task: "t-1-0".to_owned(),
                stream: "out".to_owned(),
                text: format!("line {number} of a build that says what it does").into(),
                ..v1::LogLine::default()
            };
            intake
                .line(&recorder.line("r-1", &line, number))
                .await
                .expect("taken");
        }
        intake.flush(42, 0).await.expect("kept");
    };
    tokio::select! {
        () = taking => {}
        ended = shipper.run() => panic!("{ended:?}"),
    }
    let took = SystemClock.monotonic() - began;
    println!("{LINES} lines into the folder in {took:?}");
    assert_eq!(
        tell(&sim, Method::Get, "rows", &Value::Null)["taken"],
        0,
        "Azure is away"
    );

    // Another process finds them.
    tell(&sim, Method::Delete, "faults", &Value::Null);
    let (intake, shipper) = logs::open_spool(&config, SystemClock::shared()).expect("open");
    assert_eq!(intake.position(), 42);
    let all_there = async {
        while tell(&sim, Method::Get, "rows", &Value::Null)["taken"].as_u64() < Some(LINES) {
            // Each look copies all rows, while neither the shipper nor the server can go on.
            SystemClock.sleep(Duration::from_secs(2)).await;
        }
    };
    tokio::select! {
        () = all_there => {}
        ended = shipper.run() => panic!("{ended:?}"),
    }
    let taken = tell(&sim, Method::Get, "rows", &Value::Null);
    assert_eq!(taken["unknownColumns"], json!([]));
    let rows = taken["rows"].as_array().expect("rows").iter();
    let ids: BTreeSet<&str> = rows
        .filter_map(|row| row["row"]["EventId"].as_str())
        .collect();
    assert_eq!(ids.len() as u64, LINES);
}

#[test]
fn events_keep_their_time_after_a_long_outage() {
    let recorder = ChangeRecorder::new("prod");
    let at_ms = BEGINNING.0;
    let event = recorder.audit(&v1::AuditRecord {
        at_ms,
        ..Default::default()
    });
    let line = v1::LogLine {
        at_ms,
        ..Default::default()
    };
    let mut request = Request::at(Method::Post, "/dataCollectionRules/r/streams/s");
    request.body = json!([event, recorder.line("r-1", &line, 0)])
        .to_string()
        .into();
    for (days, generated) in [(1, "2026-01-05"), (3, "2026-01-08")] {
        let mut rules = oast_azure_sim::services::ingest::Rules::default();
        let rule = json!({"id": "r", "streams": {"s": ["TimeGenerated", "HappenedAt"]}});
        rules.declare(&rule).expect("a rule");
        rules
            .answer(&request, BEGINNING.after(days * 86_400_000))
            .expect("accepted");
        let stored = rules.to_json();
        for row in [&stored["rows"][0]["row"], &stored["rows"][1]["row"]] {
            let day = |column: &str| &row[column].as_str().expect("a time")[..10];
            assert_eq!(day("TimeGenerated"), generated);
            assert_eq!(day("HappenedAt"), "2026-01-05");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rule_without_the_instance_stream_still_gets_the_other_records() {
    let sim: Arc<Sim> = Sim::new(Settings::default());
    let address = serve(sim.clone(), ([127, 0, 0, 1], 0).into(), None)
        .await
        .expect("a port");
    let folder = tempfile::tempdir().expect("a folder");
    let config: ShipConfig = serde_json::from_value(json!({
        "farm": "prod", "endpoint": format!("http://{address}"), "rule": "dcr-1", "data_dir": folder.path(),
        "cloud": {"manager": format!("http://{address}"), "metadata": format!("http://{address}")},
    }))
    .expect("a configuration");
    let fleet = v1::Fleet {
        observed: true,
        instances: vec![v1::Instance {
            resource: "/vms/a".to_owned(),
            ..Default::default()
        }],
        ..Default::default()
    };
    let record = InstanceRecorder::new("prod")
        .rows(&[fleet], SystemClock.wall())
        .remove(0);
    let event = ChangeRecorder::new("prod").audit(&v1::AuditRecord::default());
    let (mut intake, shipper) = logs::open_spool(&config, SystemClock::shared()).expect("open");
    let scenario = async {
        // The second round follows a deployment of the current template.
        for (stream, columns, refused, total) in [
            ("Custom-OastEvents", &EVENT_COLUMNS[..], true, 1_u64),
            ("Custom-OastInstances", &INSTANCE_COLUMNS[..], false, 3),
        ] {
            let names: Vec<&str> = columns.iter().map(|(name, _)| *name).collect();
            tell(
                &sim,
                Method::Post,
                "rules",
                &json!({"id": "dcr-1", "streams": {stream: names}}),
            );
            intake.instance(&record).await.expect("taken");
            intake.flush(1, 0).await.expect("kept");
            intake.event(&event).await.expect("taken");
            intake.flush(2, 0).await.expect("kept");
            while tell(&sim, Method::Get, "rows", &Value::Null)["taken"] != total {
                SystemClock.sleep(Duration::from_millis(20)).await;
            }
            assert_eq!(intake.take_instances_refused(), refused);
        }
    };
    tokio::select! {
        () = scenario => {}
        ended = shipper.run() => panic!("{ended:?}"),
    }
    assert_eq!(
        tell(&sim, Method::Get, "rows", &Value::Null)["unknownColumns"],
        json!([])
    );
}

#[test]
fn the_template_has_the_columns_of_instance_records() {
    let template = include_str!("../../../deploy/azure/azuredeploy.json");
    let template: Value = serde_json::from_str(template).expect("JSON");
    let columns = json!(INSTANCE_COLUMNS.map(|(name, kind)| json!({"name": name, "type": kind})));
    let declared = json!({"columns": columns}).to_string();
    let text = template.to_string();
    assert!(text.contains(&format!("\"Custom-OastInstances\":{declared}")));
    assert!(text.contains(&json!({"name": "OastInstances_CL", "columns": columns}).to_string()));
}
