//! Converts farm changes to `OastEvents_CL` rows and log lines to `OastLines_CL` rows.
//!
//! Runs, rollouts and fleets are exported on each phase change. Their tasks, steps and batches are
//! exported at the end, when they are final. A test checks the columns against deploy/azure.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;

use oast_model::time::Timestamp;
use oast_proto::v1;
use oast_proto::v1::change::What;
use serde::{Serialize, Serializer};
use serde_json::{Map, Value, json};

use super::batch::truncate_text;

/// Columns of `OastEvents_CL` with their types.
pub const EVENT_COLUMNS: [(&str, &str); 21] = [
    ("TimeGenerated", "datetime"),
    ("HappenedAt", "datetime"),
    ("EventId", "string"),
    ("Farm", "string"),
    ("Kind", "string"),
    ("Name", "string"),
    ("Phase", "string"),
    ("Ended", "boolean"),
    ("Team", "string"),
    ("Pipeline", "string"),
    ("Run", "string"),
    ("Rollout", "string"),
    ("Fleet", "string"),
    ("Version", "string"),
    ("Commit", "string"),
    ("Actor", "string"),
    ("Worker", "string"),
    ("Reason", "string"),
    ("Cached", "boolean"),
    ("DurationMs", "long"),
    ("Details", "dynamic"),
];

/// Columns of `OastLines_CL` with their types.
pub const LINE_COLUMNS: [(&str, &str); 9] = [
    ("TimeGenerated", "datetime"),
    ("HappenedAt", "datetime"),
    ("EventId", "string"),
    ("Farm", "string"),
    ("Run", "string"),
    ("Task", "string"),
    ("Step", "int"),
    ("Stream", "string"),
    ("Text", "string"),
];

/// Maximum number of objects whose last phase is remembered. An evicted object causes one redundant
/// record.
const REMEMBERED: usize = 10_000;

/// Converts changes to records.
#[derive(Debug)]
pub struct ChangeRecorder {
    farm: String,
    phases: BTreeMap<String, String>,
}

/// Builds a record column by column.
struct RowBuilder(Map<String, Value>);

impl RowBuilder {
    fn with(mut self, column: &str, value: impl Into<Value>) -> RowBuilder {
        let value = match value.into() {
            Value::String(text) => Value::String(truncate_text(text.into()).into_owned()),
            other => other,
        };
        // An empty string carries no information but costs as much as a non-empty one.
        if value != json!("") {
            self.0.insert(column.to_owned(), value);
        }
        self
    }
}

impl ChangeRecorder {
    /// Creates a recorder for the named farm.
    #[must_use]
    pub fn new(farm: &str) -> ChangeRecorder {
        ChangeRecorder {
            farm: farm.to_owned(),
            phases: BTreeMap::new(),
        }
    }

    fn record(&self, kind: &str, name: &str, id: String, at: u64) -> RowBuilder {
        RowBuilder(Map::new())
            .with("TimeGenerated", Timestamp::from_millis(at).to_string())
            // Azure overwrites a `TimeGenerated` that is more than two days old on arrival.
            .with("HappenedAt", Timestamp::from_millis(at).to_string())
            .with("EventId", format!("{}/{id}", self.farm))
            .with("Farm", &*self.farm)
            .with("Kind", kind)
            .with("Name", name)
    }

    /// Whether this phase has not been exported yet.
    fn is_new_phase(&mut self, name: &str, phase: &str, is_ended: bool) -> bool {
        let is_reported = self.phases.get(name).is_some_and(|told| told == phase);
        if is_ended {
            self.phases.remove(name);
        } else if !is_reported {
            if self.phases.len() >= REMEMBERED {
                self.phases.pop_first();
            }
            self.phases.insert(name.to_owned(), phase.to_owned());
        }
        !is_reported
    }

    /// The records for a change that was received at `now`.
    pub fn events(&mut self, change: &v1::Change, now: Timestamp) -> Vec<Value> {
        let now = now.as_millis();
        let records = match &change.what {
            Some(What::Run(run)) => self.run(change.seq, run, now),
            Some(What::Rollout(rollout)) => self.rollout(change.seq, rollout, now),
            Some(What::Fleet(fleet)) => {
                let phase = format!("{} {}", fleet.target, fleet.good);
                if !self.is_new_phase(&format!("fleet {}", fleet.name), &phase, false) {
                    return Vec::new();
                }
                let id = format!("{}/{}", change.seq, fleet.name);
                let record = self.record("fleet", &fleet.name, id, now);
                let details = json!({"good": fleet.good, "barred": fleet.barred});
                vec![
                    record
                        .with("Phase", "changed")
                        .with("Team", &*fleet.team)
                        .with("Fleet", &*fleet.name)
                        .with("Version", &*fleet.target)
                        .with("Details", details),
                ]
            }
            Some(What::DeletedFleet(name)) => {
                self.phases.remove(&format!("fleet {name}"));
                let record = self.record("fleet", name, format!("{}/{name}", change.seq), now);
                vec![record.with("Phase", "deleted").with("Fleet", &**name)]
            }
            None => Vec::new(),
        };
        records
            .into_iter()
            .map(|RowBuilder(columns)| Value::Object(columns))
            .collect()
    }

    /// Converts an audit log record. `Details` holds it in its chained form.
    pub fn audit(&self, record: &v1::AuditRecord) -> Value {
        let id = format!("audit/{}", record.seq);
        let chained: Value = serde_json::from_str(&record.record).unwrap_or_default();
        let RowBuilder(columns) = self
            .record("audit", &record.object, id, record.at_ms)
            .with("Phase", &*record.what)
            .with("Ended", record.refused.is_empty())
            .with("Team", &*record.team)
            .with("Actor", &*record.who)
            .with(
                "Reason",
                match record.refused.as_str() {
                    "" => &*record.reason,
                    refused => refused,
                },
            )
            .with("Details", chained);
        Value::Object(columns)
    }

    fn run(&mut self, seq: u64, run: &v1::Run, now: u64) -> Vec<RowBuilder> {
        if !self.is_new_phase(&run.id, &run.phase, run.ended) {
            return Vec::new();
        }
        let about = |record: RowBuilder| {
            record
                .with("Team", &*run.team)
                .with("Pipeline", &*run.pipeline)
                .with("Run", &*run.id)
                .with("Commit", &*run.commit)
        };
        let at = if run.ended { run.ended_at_ms } else { now };
        let whole = self.record("run", &run.id, format!("{seq}/{}", run.id), at);
        let details = json!({"cause": run.cause, "branch": run.branch, "subject": run.subject, "details": run.details});
        let mut records = vec![
            about(whole)
                .with("Phase", &*run.phase)
                .with("Ended", run.ended)
                .with("Version", &*run.version)
                .with("Actor", &*run.started_by)
                .with("Reason", &*run.reason)
                .with("DurationMs", at.saturating_sub(run.started_at_ms))
                .with("Details", details),
        ];
        for task in run.tasks.iter().filter(|_| run.ended) {
            let last = task.attempts.last();
            let worker = last.map(|attempt| attempt.worker.as_str());
            let record = self.record(&task.kind, &task.name, task.id.clone(), task.ended_at_ms);
            records.push(
                about(record)
                    .with("Phase", &*task.phase)
                    .with("Ended", true)
                    .with("Worker", worker.unwrap_or_default())
                    .with("Reason", &*task.reason)
                    .with(
                        "DurationMs",
                        task.ended_at_ms.saturating_sub(task.created_at_ms),
                    )
                    .with("Details", json!({"attempts": task.attempts.len()})),
            );
            // Steps that never started get no record.
            let steps = task.steps.iter().zip(0..);
            for (step, place) in steps.filter(|(step, _)| step.phase != "pending") {
                let by = task
                    .attempts
                    .iter()
                    .find(|attempt| attempt.token == step.token);
                // Lines of the task's log are numbered in the same way.
                let id = format!("{}/step/{place}", task.id);
                let record = self.record("step", &step.title, id, task.ended_at_ms);
                records.push(
                    about(record)
                        .with("Phase", &*step.phase)
                        .with("Ended", true)
                        .with("Worker", by.map_or("", |attempt| &attempt.worker))
                        .with("Reason", &*step.reason)
                        .with("Cached", step.cached)
                        .with("DurationMs", step.took_ms),
                );
            }
        }
        records
    }

    fn rollout(&mut self, seq: u64, rollout: &v1::Rollout, now: u64) -> Vec<RowBuilder> {
        if !self.is_new_phase(&rollout.id, &rollout.phase, rollout.ended) {
            return Vec::new();
        }
        let about = |record: RowBuilder| {
            record
                .with("Team", &*rollout.team)
                .with("Run", &*rollout.run)
                .with("Rollout", &*rollout.id)
                .with("Fleet", &*rollout.fleet)
        };
        let at = if rollout.ended {
            rollout.ended_at_ms
        } else {
            now
        };
        let whole = self.record("rollout", &rollout.id, format!("{seq}/{}", rollout.id), at);
        let mut records = vec![
            about(whole)
                .with("Phase", &*rollout.phase)
                .with("Ended", rollout.ended)
                .with("Version", &*rollout.to)
                .with("Actor", &*rollout.requested_by)
                .with("Reason", &*rollout.reason)
                .with("DurationMs", at.saturating_sub(rollout.began_at_ms))
                .with(
                    "Details",
                    json!({"from": rollout.from, "debt": rollout.debt}),
                ),
        ];
        // A batch ends when the next one starts, and the last one ends with the rollout.
        let begins = rollout.batches.iter().map(|batch| batch.began_at_ms);
        let ends = begins.skip(1).chain([rollout.ended_at_ms]);
        let batches = rollout.batches.iter().zip(ends).zip(0..);
        for ((batch, end), place) in batches.filter(|_| rollout.ended) {
            let id = format!("{}/{place}", rollout.id);
            let record = self.record("batch", &batch.kind, id, end);
            let shut = batch
                .readings
                .iter()
                .filter(|reading| reading.outcome != "open");
            let shut: Vec<&str> = shut.map(|reading| &*reading.measured).collect();
            records.push(
                about(record)
                    .with("Phase", &*batch.phase)
                    .with("Ended", true)
                    .with("Version", &*batch.version)
                    .with("Reason", &*batch.reason)
                    .with("DurationMs", end.saturating_sub(batch.began_at_ms))
                    .with(
                        "Details",
                        json!({"instances": batch.instances, "notOpen": shut}),
                    ),
            );
        }
        records
    }

    /// The record of a line of an ended run's log; `number` counts the lines of its task.
    #[must_use]
    pub fn line<'a>(&'a self, run: &'a str, line: &'a v1::LogLine, number: u64) -> LogLineRow<'a> {
        LogLineRow {
            time_generated: Timestamp::from_millis(line.at_ms),
            happened_at: Timestamp::from_millis(line.at_ms),
            event_id: LineId {
                farm: &self.farm,
                task: &line.task,
                number,
            },
            farm: &self.farm,
            run,
            task: &line.task,
            step: line.step,
            stream: &line.stream,
            text: truncate_text(String::from_utf8_lossy(&line.text)),
        }
    }
}

/// A log line as a row of `OastLines_CL`. There are thousands per second, so it borrows its data
/// instead of copying it.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct LogLineRow<'a> {
    #[serde(serialize_with = "serialize_display")]
    time_generated: Timestamp,
    #[serde(serialize_with = "serialize_display")]
    happened_at: Timestamp,
    #[serde(serialize_with = "serialize_display")]
    event_id: LineId<'a>,
    farm: &'a str,
    run: &'a str,
    task: &'a str,
    step: i32,
    stream: &'a str,
    text: Cow<'a, str>,
}

/// A line's id, which is stable across exports.
#[derive(Debug)]
struct LineId<'a> {
    farm: &'a str,
    task: &'a str,
    number: u64,
}

impl fmt::Display for LineId<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}", self.farm, self.task, self.number)
    }
}

fn serialize_display<S: Serializer>(
    value: &impl fmt::Display,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_str(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(seq: u64, run: v1::Run) -> v1::Change {
        v1::Change {
            seq,
            what: Some(What::Run(run)),
        }
    }

    #[test]
    fn a_fleet_that_is_created_again_gets_a_record() {
        let mut recorder = ChangeRecorder::new("prod");
        let fleet = What::Fleet(v1::Fleet {
            name: "web".to_owned(),
            ..v1::Fleet::default()
        });
        for what in [fleet.clone(), What::DeletedFleet("web".to_owned()), fleet] {
            let what = Some(what);
            let rows = recorder.events(&v1::Change { seq: 1, what }, Timestamp::from_millis(1));
            assert_eq!(rows.len(), 1);
        }
    }

    #[test]
    fn a_line_has_the_columns_of_its_table() {
        let line = v1::LogLine {
            at_ms: 1_795_415_874_005,
            task: "t-1-0".to_owned(),
            stream: "out".to_owned(),
            text: b"say \"hi\"".to_vec().into(),
            ..v1::LogLine::default()
        };
        let recorder = ChangeRecorder::new("prod");
        let told = serde_json::to_value(recorder.line("r-1", &line, 7)).expect("texts and numbers");
        assert_eq!(
            told,
            json!({
                "TimeGenerated": "2026-11-23T06:37:54.005Z", "HappenedAt": "2026-11-23T06:37:54.005Z",
                "EventId": "prod/t-1-0/7", "Farm": "prod", "Run": "r-1",
                "Task": "t-1-0", "Step": 0, "Stream": "out", "Text": "say \"hi\"",
            })
        );
        let columns: Vec<&str> = LINE_COLUMNS.iter().map(|(name, _)| *name).collect();
        let told = told.as_object().expect("an object");
        assert_eq!(told.keys().collect::<Vec<_>>(), columns);
    }

    #[test]
    fn a_run_yields_one_record_per_phase_and_step_with_stable_event_ids() {
        let step = v1::Step {
            title: "run: make".to_owned(),
            phase: "done".to_owned(),
            took_ms: 7,
            token: 5,
            ..v1::Step::default()
        };
        let attempt = v1::Attempt {
            token: 5,
            worker: "w1".to_owned(),
            ..v1::Attempt::default()
        };
        let task = v1::Task {
            id: "t-4-0".to_owned(),
            kind: "bake".to_owned(),
            phase: "succeeded".to_owned(),
            steps: vec![step],
            attempts: vec![attempt],
            ..v1::Task::default()
        };
        let run = |phase: &str, ended: bool| v1::Run {
            id: "r-4".to_owned(),
            phase: phase.to_owned(),
            ended,
            tasks: vec![task.clone()],
            ..v1::Run::default()
        };
        let tell = || {
            let mut recorder = ChangeRecorder::new("prod");
            let now = Timestamp::from_millis(1000);
            let changes = [("baking", false), ("baking", false), ("succeeded", true)];
            let changes = changes.into_iter().zip(10..);
            let told = changes.flat_map(|((phase, ended), seq)| {
                recorder.events(&change(seq, run(phase, ended)), now)
            });
            told.collect::<Vec<_>>()
        };
        let told = tell();
        let column = |name: &str| told.iter().map(|one| one[name].clone()).collect::<Vec<_>>();
        assert_eq!(column("Kind"), ["run", "run", "bake", "step"]);
        assert_eq!(
            column("EventId"),
            [
                "prod/10/r-4",
                "prod/12/r-4",
                "prod/t-4-0",
                "prod/t-4-0/step/0"
            ]
        );
        assert_eq!(told[3]["Worker"], "w1");
        assert_eq!(told, tell(), "the same again has the same ids");
        let known = |name: &String| EVENT_COLUMNS.iter().any(|(column, _)| column == name);
        let objects = told.iter().filter_map(Value::as_object);
        assert!(objects.flat_map(Map::keys).all(known));
    }
}
