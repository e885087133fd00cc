//! Measures the `logErrors` gates of a soaking batch.
//!
//! The query names no instance, so its size does not depend on the fleet's. It returns one row for
//! each VM whose ID starts like those of the fleet, and the rows are matched with the instances
//! here. Only the time since the batch is counted, because a Uniform VM keeps its ID across versions.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use oast_model::azure::queries::LogQuery;
use oast_model::fleet::{
    GateMeasurement, GateOutcome, GateProbe, GateReading, InstanceState, InstanceView,
    ObservedFleet,
};
use oast_model::gates::{LogCounts, compare_log_errors};
use oast_model::pipeline::{LogErrorsGate, RolloutGate};

use crate::fleets::probe::LogQueryService;

/// Agents upload no more often, and a workspace's query limit is shared with its users.
const QUERY_INTERVAL: Duration = Duration::from_secs(30);
/// The parts of `/subscriptions/S/resourcegroups/G/`, split at its slashes.
const GROUP_PARTS: usize = 5;

/// The latest readings of a batch's `logErrors` gates.
#[derive(Debug)]
pub(super) struct LogErrorGates {
    began: Duration,
    next: Duration,
    readings: Vec<GateReading>,
}

/// What is asked about.
struct BatchLogs<'a> {
    fleet: &'a str,
    probe: &'a GateProbe,
    seen: &'a ObservedFleet,
    service: Option<&'a dyn LogQueryService>,
    elapsed: Duration,
}

impl LogErrorGates {
    /// For a batch that started soaking at this monotonic time.
    pub(super) fn new(began: Duration) -> LogErrorGates {
        LogErrorGates {
            began,
            next: began,
            readings: Vec::new(),
        }
    }

    /// One reading for each such gate, measured again if it is due.
    pub(super) async fn read(
        &mut self,
        fleet: &str,
        probe: &GateProbe,
        observation: &ObservedFleet,
        service: Option<&dyn LogQueryService>,
        now: Duration,
    ) -> Vec<GateReading> {
        if now < self.next {
            return self.readings.clone();
        }
        self.next = now + QUERY_INTERVAL;
        let elapsed = now.saturating_sub(self.began);
        let batch = BatchLogs {
            fleet,
            probe,
            seen: observation,
            service,
            elapsed,
        };
        self.readings.clear();
        for (gate, place) in probe.gates.iter().zip(0_u16..) {
            let RolloutGate::LogErrors(gate) = gate else {
                continue;
            };
            let unknown = |why: String| GateMeasurement::new(GateOutcome::Unknown, why);
            let result = batch.measure(gate).await.unwrap_or_else(unknown);
            self.readings.push(result.into_reading(place));
        }
        self.readings.clone()
    }
}

impl BatchLogs<'_> {
    async fn measure(&self, gate: &LogErrorsGate) -> Result<GateMeasurement, String> {
        let service = self
            .service
            .ok_or("this worker has no access to Log Analytics; configure [azure]")?;
        let prefix = common_prefix(self.seen).ok_or("the instances are not Azure VMs")?;
        let (lag, workspace) = (gate.lag.duration(), gate.workspace.as_deref());
        if self.elapsed < lag + gate.period.duration() {
            return Err(format!(
                "collecting {} of logs, which arrive with a delay of {}",
                gate.period, gate.lag
            ));
        }
        // Times are relative, so the worker's clock need not agree with Azure's.
        let query = LogQuery::GATE.with(&[
            ("Prefix", prefix),
            ("FromSeconds", &self.elapsed.as_secs().to_string()),
            ("UntilSeconds", &lag.as_secs().to_string()),
        ]);
        let rows = service.counts(workspace, &query).await?;
        let (new, mut old) = self.sides(&rows);
        let earlier;
        if old.is_empty() {
            let version = self.probe.version.as_ref().map(ToString::to_string);
            let group = group_prefix(self.seen);
            let query = LogQuery::GATE_BASELINE.with(&[
                ("Fleet", self.fleet),
                ("Prefix", &group),
                ("Version", &version.unwrap_or_default()),
            ]);
            earlier = service.counts(workspace, &query).await?;
            old = earlier
                .iter()
                .map(|(id, counts)| (id.as_str(), Some(*counts)))
                .collect();
        }
        let mut result = compare_log_errors(gate, &new, &old);
        let mut instances = self.seen.instances.iter();
        let problem = instances.find_map(|one| Some((&one.name, one.logs.problem()?)));
        if let Some((name, problem)) = problem.filter(|_| result.outcome == GateOutcome::Unknown) {
            result.measured = format!("{} ({name}: {problem})", result.measured);
        }
        Ok(result)
    }

    /// The batch's instances, and the running ones of other releases.
    fn sides(&self, rows: &BTreeMap<String, LogCounts>) -> (Side<'_>, Side<'_>) {
        let counts = |one: &InstanceView| rows.get(one.logs.resource.as_ref()?).copied();
        let mut unseen: BTreeSet<_> = self.probe.instances.iter().collect();
        let (mut new, mut old) = (Vec::new(), Vec::new());
        for one in &self.seen.instances {
            if unseen.remove(&one.name) {
                new.push((one.name.as_str(), counts(one)));
            } else if !self.probe.is_new(one) && one.state == InstanceState::Running {
                old.push((one.name.as_str(), counts(one)));
            }
        }
        new.extend(unseen.into_iter().map(|name| (name.as_str(), None)));
        (new, old)
    }
}

type Side<'a> = Vec<(&'a str, Option<LogCounts>)>;

/// What the resource IDs of a fleet's earlier VMs start with too: at most its resource group.
pub(super) fn group_prefix(observation: &ObservedFleet) -> String {
    let parts = common_prefix(observation)
        .unwrap_or_default()
        .split_inclusive('/');
    parts.take(GROUP_PARTS).collect()
}

/// What the resource IDs of all instances start with. `None` if none has one.
fn common_prefix(observation: &ObservedFleet) -> Option<&str> {
    let ids = observation
        .instances
        .iter()
        .filter_map(|one| one.logs.resource.as_deref());
    ids.reduce(|prefix, id| {
        let same = prefix.chars().zip(id.chars()).take_while(|(a, b)| a == b);
        &prefix[..same.map(|(a, _)| a.len_utf8()).sum::<usize>()]
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use oast_model::fleet::InstanceLogs;
    use oast_model::ids::{RolloutId, Seq};
    use oast_model::units::TimeSpan;

    use super::*;
    use crate::fleets::probe::MetricSample;

    const VMS: &str =
        "/subscriptions/s/resourcegroups/g/providers/microsoft.compute/virtualmachines";

    /// Answers with the rows of the period, or with those of the previous version.
    #[derive(Debug, Default)]
    struct Workspace {
        current: BTreeMap<String, LogCounts>,
        earlier: BTreeMap<String, LogCounts>,
        queries: Mutex<Vec<String>>,
    }

    #[tonic::async_trait]
    impl LogQueryService for Workspace {
        async fn value(&self, _workspace: Option<&str>, _query: &str) -> MetricSample {
            MetricSample::Empty
        }

        async fn rows(
            &self,
            _: Option<&str>,
            _: &str,
        ) -> Result<Vec<Vec<serde_json::Value>>, String> {
            Ok(Vec::new())
        }

        async fn counts(
            &self,
            _workspace: Option<&str>,
            query: &str,
        ) -> Result<BTreeMap<String, LogCounts>, String> {
            self.queries.lock().unwrap().push(query.to_owned());
            Ok(match query.contains("OastInstances_CL") {
                true => self.earlier.clone(),
                false => self.current.clone(),
            })
        }
    }

    fn rows(numbers: std::ops::Range<u32>, errors: u64) -> BTreeMap<String, LogCounts> {
        let counts = LogCounts {
            minutes: 5,
            errors,
            silent_seconds: 20,
        };
        numbers
            .map(|number| (format!("{VMS}/web-{number}"), counts))
            .collect()
    }

    /// A fleet whose first `new` instances are the batch.
    fn fleet(new: usize, all: usize) -> (GateProbe, ObservedFleet) {
        let view = |number: usize| InstanceView {
            name: format!("a-{number}").parse().unwrap(),
            version: if number < new { "web:2" } else { "web:1" }.parse().ok(),
            state: InstanceState::Running,
            healthy: true,
            in_rotation: true,
            direct: None,
            replaced: 0,
            note: String::new(),
            zone: None,
            protected: None,
            logs: InstanceLogs {
                resource: Some(format!("{VMS}/web-{number}")),
                agent: None,
            },
            guest: None,
            may_join: false,
        };
        let instances: Vec<InstanceView> = (0..all).map(view).collect();
        let probe = GateProbe {
            soak: None,
            rollout: RolloutId(Seq::from_u64(9)),
            batch: 0,
            instances: instances[..new]
                .iter()
                .map(|one| one.name.clone())
                .collect(),
            gates: vec![RolloutGate::LogErrors(LogErrorsGate {
                workspace: None,
                period: TimeSpan::from_secs(300),
                lag: TimeSpan::from_secs(180),
                max_ratio: None,
                floor: None,
            })],
            version: "web:2".parse().ok(),
            revision: Default::default(),
            updated: Vec::new(),
            earlier: Vec::new(),
        };
        (
            probe,
            ObservedFleet {
                instances,
                ..ObservedFleet::default()
            },
        )
    }

    async fn outcomes(
        new: usize,
        all: usize,
        workspace: &Workspace,
        at: &[u64],
    ) -> Vec<GateOutcome> {
        let (probe, seen) = fleet(new, all);
        let mut gates = LogErrorGates::new(Duration::ZERO);
        let mut outcomes = Vec::new();
        for seconds in at {
            let now = Duration::from_secs(*seconds);
            outcomes.push(gates.read("web", &probe, &seen, Some(workspace), now).await[0].outcome);
        }
        outcomes
    }

    #[tokio::test]
    async fn thousands_of_instances_need_one_short_query_after_the_lag() {
        let mut current = rows(0..5_000, 1);
        current.extend(rows(0..1_000, 9));
        // Another fleet's VM has a similar name.
        current.extend(rows(9_000..9_001, 1_000_000));
        let workspace = Workspace {
            current,
            ..Workspace::default()
        };
        let found = outcomes(1_000, 5_000, &workspace, &[0, 450, 480, 481]).await;
        let (unknown, failed) = (GateOutcome::Unknown, GateOutcome::Shut);
        assert_eq!(found, [unknown, unknown, failed, failed]);
        let queries = workspace.queries.lock().unwrap();
        assert_eq!(queries.len(), 1);
        assert!(queries[0].len() < 2_000);
        for part in [&format!("'{VMS}/web-'"), "'480'", "'180'"] {
            assert!(queries[0].contains(part), "{part} in {}", queries[0]);
        }
    }

    #[tokio::test]
    async fn a_batch_that_sent_nothing_is_unknown() {
        let workspace = Workspace {
            current: rows(1..4, 0),
            ..Workspace::default()
        };
        assert_eq!(
            outcomes(1, 4, &workspace, &[600]).await,
            [GateOutcome::Unknown]
        );
    }

    #[tokio::test]
    async fn the_only_batch_is_compared_with_the_recorded_previous_version() {
        for (errors, expected) in [(50, GateOutcome::Open), (1, GateOutcome::Shut)] {
            let workspace = Workspace {
                current: rows(0..2, 50),
                earlier: rows(7..9, errors),
                ..Workspace::default()
            };
            assert_eq!(outcomes(2, 2, &workspace, &[600]).await, [expected]);
            let query = workspace.queries.lock().unwrap().remove(1);
            assert!(
                query.contains("'/subscriptions/s/resourcegroups/g/'"),
                "{query}"
            );
        }
    }
}
