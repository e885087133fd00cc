//! A gate that reads logs has a value, or knows nothing: also while Azure is away.

use oast_worker::fleets::probe::{LogQueryService as _, MetricSample};
use serde_json::json;

use crate::farm::{Death, Farm, Stage};

const WORKSPACE: &str = "00000000-1111-2222-3333-444444444444";

#[tokio::test]
async fn a_log_query_has_no_value_while_its_table_or_workspace_is_unavailable() {
    let stage = Stage::new();
    let farm = Farm::new(&stage).await;
    let more = json!({"workspace": WORKSPACE});
    let (worker, _) = farm.worker_with(i64::MAX, Death::Before, more);
    let query = "AppRequests | where Success == false | count";
    let ask = || worker.logs.value(None, query);
    assert!(
        matches!(ask().await, MetricSample::Nothing(_)),
        "nobody knows that table"
    );
    farm.bench.tell(
        "answers",
        &json!({"contains": "AppRequests", "rows": [[3]]}),
    );
    assert_eq!(ask().await, MetricSample::Value(3.0));
    let away = json!({"path": "/v1/workspaces/", "times": 1000, "answer": {"status": 503}});
    farm.bench.tell("faults", &away);
    assert!(matches!(ask().await, MetricSample::Nothing(_)));
    let (other, _) = farm.worker(i64::MAX, Death::Before);
    let MetricSample::Nothing(why) = other.logs.value(None, query).await else {
        panic!("no workspace was named")
    };
    assert!(why.contains("azure.workspace"), "{why}");
}

#[tokio::test]
async fn counts_by_vm_are_complete_or_an_error() {
    let stage = Stage::new();
    let farm = Farm::new(&stage).await;
    let (worker, _) = farm.worker(i64::MAX, Death::Before);
    let ask = async |answer: serde_json::Value| {
        farm.bench.tell("answers", &answer);
        worker.logs.counts(Some(WORKSPACE), "Heartbeat").await
    };
    let rows = json!([["/VMs/A", 5, 2, 40]]);
    let counts = ask(json!({"rows": rows})).await.expect("counts")["/vms/a"];
    assert_eq!(
        (counts.minutes, counts.errors, counts.silent_seconds),
        (5, 2, 40)
    );
    assert!(
        ask(json!({"rows": [["/vms/a", 5, null, 40]]}))
            .await
            .is_err()
    );
    let partial = ask(json!({"rows": rows, "partial": true})).await;
    assert!(partial.expect_err("partial").contains("incomplete"));
}
