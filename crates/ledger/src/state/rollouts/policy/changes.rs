//! Describes a change of a fleet's policy for the audit log.
//!
//! The text is stored: replicas of all versions must produce the same bytes. It therefore uses the
//! stored names of fields, which never change.

use std::collections::{BTreeMap, BTreeSet};

use oast_model::pipeline::{RolloutGate, RolloutStrategy};
use oast_model::resource::{AcceptedSources, FleetPolicy, PrecedingFleet, describe_gate};
use serde_json::Value;

/// Lists what differs between two policies; None if nothing does.
pub(crate) fn describe_change(
    before: Option<&FleetPolicy>,
    after: Option<&FleetPolicy>,
) -> Option<String> {
    let what = match (before, after) {
        _ if before == after => return None,
        (None, _) => "added",
        (_, None) => "removed",
        _ => "changed",
    };
    let empty = FleetPolicy::default();
    let (old, new) = (before.unwrap_or(&empty), after.unwrap_or(&empty));
    let mut changes = Vec::new();
    for (verb, these, others) in [("removed", old, new), ("added", new, old)] {
        let is_missing = |gate: &&RolloutGate| !others.gates.contains(gate);
        let missing = these.gates.iter().filter(is_missing);
        changes.extend(missing.map(|gate| format!("{verb} gate {}", describe_gate(gate))));
    }
    let (old, new) = (settings_by_path(old), settings_by_path(new));
    for key in old.keys().chain(new.keys()).collect::<BTreeSet<_>>() {
        let [old, new] = [&old, &new].map(|side| side.get(key).map_or("none", String::as_str));
        if old != new {
            changes.push(format!("{key}: {old} -> {new}"));
        }
    }
    Some(match changes.is_empty() {
        true => format!("rollout policy {what}"),
        false => format!("rollout policy {what}: {}", changes.join("; ")),
    })
}

/// Everything but the gates, by path.
fn settings_by_path(policy: &FleetPolicy) -> BTreeMap<String, String> {
    let after = policy.after.as_ref().map(PrecedingFleet::describe);
    let sources = policy.sources.as_ref().map(AcceptedSources::describe);
    let on_failure = Some(policy.on_failure.as_str().to_owned());
    let fields = [
        ("after", after),
        ("sources", sources),
        ("onFailure", on_failure),
    ];
    let fields = fields.into_iter();
    let fields = fields.filter_map(|(key, value)| Some((key.to_owned(), value?)));
    let mut settings: BTreeMap<String, String> = fields.collect();
    flatten_settings("strategy", &strategy_json(&policy.strategy), &mut settings);
    settings
}

fn strategy_json(strategy: &RolloutStrategy) -> Value {
    serde_json::to_value(strategy).expect("a strategy is plain data")
}

/// Adds each value below `path` to `settings`, under its own path.
pub(crate) fn flatten_settings(path: &str, value: &Value, settings: &mut BTreeMap<String, String>) {
    match value {
        Value::Null => {}
        Value::Object(fields) => {
            for (key, field) in fields {
                flatten_settings(&format!("{path}.{key}"), field, settings);
            }
        }
        Value::Array(items) => {
            for (index, item) in items.iter().enumerate() {
                flatten_settings(&format!("{path}[{index}]"), item, settings);
            }
        }
        Value::String(text) => drop(settings.insert(path.to_owned(), text.clone())),
        other => drop(settings.insert(path.to_owned(), other.to_string())),
    }
}
