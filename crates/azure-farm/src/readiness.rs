//! Finds what keeps a fleet or a publication from working, by reading Azure's current state: a
//! closed network, an exhausted quota or a missing permission.
//!
//! A finding blocks only if the data proves it. Data that cannot be read gives a warning.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use oast_azure::{ArmCall, AzureClient, AzureError, ErrorClass};
use oast_daemon::clock::SharedClock;
use oast_model::fleet::FleetFinding;
use serde_json::Value;
use tokio::sync::OnceCell;

pub(crate) mod access;
pub(crate) mod inbound;
pub(crate) mod quota;
mod references;
mod security_rules;

/// How long fleets share an answer. It is short, so that the next examination sees a fix.
const MAX_AGE: Duration = Duration::from_secs(5);
/// Timeout for one read, including retries.
const READ: Duration = Duration::from_secs(6);
/// Timeout for a list. That of VM sizes has thousands of entries.
const LIST: Duration = Duration::from_secs(20);

type Reading = Result<Arc<Value>, AzureError>;
/// By URL: when the answer expires, and the answer.
type RecentReadings = BTreeMap<String, (Duration, Arc<OnceCell<Reading>>)>;

/// Runs the checks. Clones share recent answers.
#[derive(Clone, Debug)]
pub(crate) struct ReadinessChecks {
    azure: AzureClient,
    clock: SharedClock,
    recent: Arc<Mutex<RecentReadings>>,
}

impl ReadinessChecks {
    pub(crate) fn new(azure: AzureClient, clock: SharedClock) -> ReadinessChecks {
        ReadinessChecks {
            azure,
            clock,
            recent: Arc::default(),
        }
    }

    async fn read(&self, call: &ArmCall) -> Reading {
        let read = async || self.azure.read(call, READ).await.map(Arc::new);
        self.slot(call, MAX_AGE).get_or_init(read).await.clone()
    }

    /// Reads the resource that a fleet names under `key`, or adds the finding that says why that failed.
    async fn existing(
        &self,
        call: &ArmCall,
        id: &str,
        key: &str,
        findings: &mut Vec<FleetFinding>,
    ) -> Option<Arc<Value>> {
        let problem = match self.read(call).await {
            Ok(body) => return Some(body),
            Err(problem) => problem,
        };
        let grant = "assign the worker role from the current template at that scope";
        findings.push(match problem.class {
            ErrorClass::NotFound => missing_resource_blocker(id, key),
            _ => unchecked_warning(id, &problem, grant),
        });
        None
    }

    /// Reads a list as an array, and keeps what `reduce` returns for each element.
    async fn list(
        &self,
        call: &ArmCall,
        max_age: Duration,
        reduce: fn(Value) -> Option<Value>,
    ) -> Reading {
        let list = async || {
            let all = self.azure.list(call, LIST).await;
            all.map(|all| Arc::new(all.into_iter().filter_map(reduce).collect::<Value>()))
        };
        let reading = self.slot(call, max_age).get_or_init(list).await.clone();
        if reading.is_err() {
            let mut recent = self.recent.lock().unwrap_or_else(PoisonError::into_inner);
            if let Some((expires, _)) = recent.get_mut(&call.target) {
                *expires = (*expires).min(self.clock.monotonic() + MAX_AGE);
            }
        }
        reading
    }

    fn slot(&self, call: &ArmCall, max_age: Duration) -> Arc<OnceCell<Reading>> {
        let now = self.clock.monotonic();
        let mut recent = self.recent.lock().unwrap_or_else(PoisonError::into_inner);
        recent.retain(|_, (expires, _)| *expires > now);
        let entry = recent.entry(call.target.clone());
        let (_, slot) = entry.or_insert_with(|| (now + max_age, Arc::default()));
        slot.clone()
    }
}

/// The warning for a check whose data cannot be read. `grant` says how to allow the read.
pub(crate) fn unchecked_warning(what: &str, problem: &AzureError, grant: &str) -> FleetFinding {
    match problem.class {
        ErrorClass::Denied => FleetFinding::warning(
            format!("{what} was not checked, because workers lack permission to read it"),
            grant,
        ),
        _ => FleetFinding::warning(
            format!("{what} was not checked ({problem})"),
            "try again later",
        ),
    }
}

fn missing_resource_blocker(id: &str, key: &str) -> FleetFinding {
    FleetFinding::blocker(format!("{id} does not exist"), format!("correct {key}"))
}

fn array_or_empty(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}
