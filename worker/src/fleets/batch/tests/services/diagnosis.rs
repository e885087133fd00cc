//! The evidence and log tails that batches store, and commands in their instances.

use oast_daemon::metrics::Metric;
use oast_model::ids::RolloutId;
use oast_model::task::FailedInstances;
use oast_proto::v1;
use oast_proto::worker::v1::shell_from_worker::Message as Up;
use oast_proto::worker::v1::shell_to_worker::Message as Down;
use prost::Message as _;

use super::*;
use crate::fleets::provider::local::tests::fake::UNBOOTABLE;
use crate::runner::evidence::EvidenceWriter;
use crate::runner::tails::TailWriter;

impl AppBench {
    /// Runs a batch, and returns what it stored.
    async fn evidence(&self, token: u64, batch: &AssignedBatch) -> Vec<v1::InstanceEvidence> {
        let (mut attempt, _ended) = self.bench.attempt(token, token, true);
        attempt.evidence = Some(EvidenceWriter::new(
            self.bench.store.clone(),
            self.bench.executor.clock.clone(),
            self.bench.farm.process.tasks.clone(),
            self.metrics.counters(Metric::InstanceEvidence),
        ));
        self.bench.executor.run(&attempt, batch).await.unwrap();
        attempt.log.sync();
        // The batch does not wait long for a slow disk.
        while self
            .bench
            .farm
            .process
            .tasks
            .live()
            .contains(&"evidence-finish")
        {
            tokio::task::yield_now().await;
        }
        let stored = self.bench.store.read_evidence("web-prod", token).unwrap();
        let decode = |bytes: &Vec<u8>| v1::InstanceEvidence::decode(bytes.as_slice()).unwrap();
        stored.iter().map(decode).collect()
    }

    /// Runs a batch of one instance, and returns the tail that it stored.
    async fn tail(&self, token: u64, batch: &AssignedBatch) -> Option<wire::InstanceLogTail> {
        let (mut attempt, _ended) = self.bench.attempt(token, token, true);
        let (store, tasks) = (&self.bench.store, &self.bench.farm.process.tasks);
        let clock = self.bench.executor.clock.clone();
        attempt.tails = Some(TailWriter::new(store.clone(), clock, tasks.clone()));
        self.bench.executor.run(&attempt, batch).await.unwrap();
        while tasks.live().contains(&"store-tail") {
            tokio::task::yield_now().await;
        }
        let stored = store.read_tails("web-prod", token).unwrap();
        wire::InstanceLogTail::decode_length_delimited(stored.as_slice()).ok()
    }
}

fn after_failure(mut batch: AssignedBatch) -> AssignedBatch {
    batch.failed = Some(Box::new(FailedInstances {
        rollout: RolloutId(Seq::from_u64(9)),
        instances: batch.order.instances.iter().cloned().collect(),
        good: "web:1+1".parse().ok(),
    }));
    batch
}

#[tokio::test]
async fn a_failed_instance_leaves_its_units_and_last_lines_and_a_good_one_nothing() {
    let app = AppBench::new().await;
    assert!(app.evidence(1, &app.deploy(1, 1, "A")).await.is_empty());
    let [failed] = &app.evidence(2, &app.deploy(2, 3, "CRASH")).await[..] else {
        panic!("one document");
    };
    let facts = [
        &failed.instance,
        &failed.release,
        &failed.cause,
        &failed.problem,
    ];
    assert_eq!(facts, ["web-0", "web:2+3", "failed", ""]);
    assert!(
        failed.reason.contains("keeps crashing"),
        "{}",
        failed.reason
    );
    let unit = &failed.units[0];
    assert_eq!(
        [&unit.state, &unit.last_exit],
        ["restarting", "exit code 1"]
    );
    assert_eq!(failed.lines.len(), 200);
    let last = &failed.lines[199].text;
    assert!(last.starts_with("299 ") && last.ends_with("[cut]") && last.len() < 1_100);
    app.bench.farm.end().await;
}

#[tokio::test]
async fn three_instances_that_do_not_come_up_leave_their_serial_log_and_a_crash_none() {
    let app = AppBench::new().await;
    let serial_lines = async |token: u64, batch: &AssignedBatch| {
        let evidence = app.evidence(token, batch).await;
        let attempts = app.bench.store.log_attempts("r-1", &format!("t-{token}-0"));
        let log = app.bench.store.read_log(&attempts.unwrap()[0]).unwrap();
        let records = log.read(0, 1 << 20).unwrap().records.into_iter();
        let lines = records.map(|record| String::from_utf8(record.payload).unwrap());
        let mut logged = Vec::from_iter(lines.filter(|line| line.contains(": serial: ")));
        // A batch without a run has no log that users can read.
        let stored = evidence.iter().flat_map(|one| {
            let console = one.lines.iter().filter(|line| line.unit == "console");
            console.map(|line| format!("{}: {}", one.instance, line.text))
        });
        let mut stored: Vec<String> = stored.collect();
        stored.sort();
        logged.sort();
        assert_eq!(stored, logged);
        logged
    };
    assert_eq!(serial_lines(1, &app.deploy(2, 1, "CRASH")).await, [""; 0]);
    let names = ["web-1", "web-2", "web-3", "web-4"];
    let mut batch = app.bench.batch(&names, Some(UNBOOTABLE), Vec::new());
    batch.fleet.sets[0].count = 5;
    let lines = serial_lines(2, &batch).await;
    assert_eq!(lines.len(), 3, "{lines:?}");
    for line in lines {
        let id = &line["web-".len()..][..1];
        assert_eq!(line, format!("web-{id}: serial: console of {id}"));
    }
    app.bench.farm.end().await;
}

#[tokio::test]
async fn evidence_is_stored_before_a_rollback_or_repair_stops_the_services() {
    let app = AppBench::new().await;
    app.steps(1, &app.deploy(2, 1, "A")).await;
    let rollback = after_failure(app.deploy(1, 1, "A"));
    let stored = app.evidence(2, &rollback).await;
    let facts = [&stored[0].release, &stored[0].cause, &stored[0].rollout];
    assert_eq!(facts, ["web:2+1", "rolled_back", "ro-9"]);
    assert_eq!(stored[0].units[0].state, "active");
    assert!(
        app.evidence(3, &rollback).await.is_empty(),
        "it is replaced already"
    );

    let mut repair = app.deploy(1, 1, "A");
    repair.order.batch = None;
    let replaced = app.instance().await.replaced;
    repair.order.replaces = [("web-0".parse().unwrap(), replaced)].into();
    app.cloud.daemons.lock().unwrap().clear();
    let stored = app.evidence(4, &repair).await;
    assert_eq!(stored[0].cause, "unhealthy");
    assert!(
        stored[0].problem.contains("connection refused"),
        "{stored:?}"
    );

    let mut shrink = after_failure(app.deploy(3, 0, ""));
    (shrink.order.action, shrink.image) = (BatchAction::Remove, None);
    assert!(
        app.evidence(5, &shrink).await.is_empty(),
        "it runs the good release"
    );
    app.bench.farm.end().await;
}

#[tokio::test]
async fn every_replacement_and_deletion_stores_the_end_of_the_log_or_why_it_cannot() {
    let app = AppBench::new().await;
    assert_eq!(app.tail(1, &app.deploy(1, 1, "A")).await, None);
    for (token, next, replaced) in [(2, (2, 1), "web:1+1"), (3, (2, 2), "web:2+1")] {
        let tail = app.tail(token, &app.deploy(next.0, next.1, "A")).await;
        let tail = tail.unwrap();
        assert_eq!([&tail.instance, &tail.release], ["web-0", replaced]);
        assert!(tail.lines.last().unwrap().text.starts_with("299 "));
        assert_eq!(tail.gap, "only its last 130 lines were stored");
    }
    let mut shrink = app.deploy(2, 2, "A");
    (shrink.order.action, shrink.image) = (BatchAction::Remove, None);
    app.cloud.daemons.lock().unwrap().clear();
    let tail = app.tail(4, &shrink).await.unwrap();
    assert!(tail.gap.contains("connection refused"), "{tail:?}");
    app.bench.farm.end().await;
}

#[tokio::test]
async fn a_command_echoes_more_than_the_queues_hold_and_returns_its_exit_code() {
    const PIECES: usize = 40;
    let app = AppBench::new().await;
    app.steps(1, &app.deploy(1, 0, "A")).await;
    let guests = &app.bench.executor.guests;
    let daemons = guests.for_watch(app.cloud.clone(), &app.bench.fleet.name);
    let asked = v1::ExecRequest {
        command: vec!["cat".to_owned()],
        root: true,
        ..v1::ExecRequest::default()
    };
    let typed = std::iter::repeat_n(Down::Typed(vec![7; 16 << 10].into()), PIECES);
    let typed = typed.chain([Down::TypedEnd(true)]).map(|message| {
        let message = Some(message);
        Ok(wire::ShellToWorker { message })
    });
    let mut from = futures_util::stream::iter(typed).chain(futures_util::stream::pending());
    let (to, mut output) = tokio::sync::mpsc::channel(1);
    let machine = app.instance().await;
    let running = async move {
        crate::fleets::diagnosis::exec::run_command(&daemons, &machine, &asked, &mut from, &to)
            .await
    };
    let reading = async {
        let (mut printed, mut errors) = (0, Vec::new());
        while let Some(received) = output.recv().await {
            match received.message.unwrap() {
                Up::Printed(bytes) => printed += bytes.len(),
                Up::Stderr(bytes) => errors.extend_from_slice(&bytes),
                _ => {}
            }
        }
        (printed, errors)
    };
    let (code, (printed, errors)) = tokio::join!(running, reading);
    assert_eq!((code, printed), (Ok(137), PIECES * (16 << 10)));
    assert_eq!(errors, b"root");
    app.bench.farm.end().await;
}
