//! Explains cache misses by comparing the key parts of two runs.

use std::collections::{BTreeSet, HashMap};

use crate::v1;

/// The key part that reflects any change in a lower layer.
pub const BELOW: &str = "layer below";
/// Prefix of the key parts that are files.
const FILE: &str = "file ";

/// A part of a cache key that differs between two runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangedKeyPart {
    /// Such as `env.VERSION` or `file src/main.rs`.
    pub name: String,
    /// Empty if the earlier key lacks the part.
    pub from: String,
    /// Empty if the later key lacks the part.
    pub to: String,
}

impl v1::BakeKeys {
    /// Whether a step only sets something for later steps, and so has no layer of its own.
    pub fn is_setting(&self, place: usize) -> bool {
        let (step, below) = (&self.steps[place], self.steps[..place].last());
        below.is_some_and(|below| below.stage == step.stage && below.key == step.key)
    }

    /// The positions of the steps that were executed although the step below them was not. Every
    /// other miss follows from one of these.
    pub fn first_misses(&self) -> Vec<usize> {
        let mut misses = Vec::new();
        let mut missed_stage = None;
        for (place, step) in self.steps.iter().enumerate() {
            if step.key.is_empty() || self.is_setting(place) {
                continue;
            }
            if !step.cached && missed_stage != Some(&step.stage) {
                misses.push(place);
            }
            missed_stage = (!step.cached).then_some(&step.stage);
        }
        misses
    }

    /// The position of the finished step in `earlier` that corresponds to one of these steps.
    pub fn counterpart(&self, place: usize, earlier: &v1::BakeKeys) -> Option<usize> {
        // Match by title, which survives insertions and removals of other steps. A command is its own
        // title and may have been edited, so fall back to the position in its stage.
        let step = &self.steps[place];
        let siblings = self.steps[..place].iter();
        let position = siblings.filter(|other| other.stage == step.stage).count();
        let candidates = || earlier.steps.iter().enumerate();
        let (place, other) = candidates()
            .find(|(_, other)| other.title == step.title)
            .or_else(|| {
                candidates()
                    .filter(|(_, other)| other.stage == step.stage)
                    .nth(position)
            })?;
        (!other.key.is_empty()).then_some(place)
    }

    /// Why an executed step was not in the cache, and the parts of its key that changed.
    pub fn explain_miss(
        &self,
        place: usize,
        earlier: Option<&v1::BakeKeys>,
    ) -> (String, Vec<ChangedKeyPart>) {
        let without_parts = |reason: &str| (reason.to_owned(), Vec::new());
        if self.no_cache {
            return without_parts("the run was started with --no-cache");
        }
        let Some(earlier) = earlier else {
            return without_parts("there is no earlier run of this pipeline to compare with");
        };
        let id = &earlier.run;
        let Some(other) = self.counterpart(place, earlier) else {
            let title = &self.steps[place].title;
            return without_parts(&match earlier.steps.iter().any(|one| one.title == *title) {
                true => format!("{id} did not finish this step"),
                false => format!("{id} has no such step"),
            });
        };
        let (step, other) = (&self.steps[place], &earlier.steps[other]);
        if other.key == step.key {
            return without_parts(&format!(
                "its key is the same as in {id}, but that layer was unavailable: it belongs to another team, was revoked, was built on a different parent, or is no longer in the store"
            ));
        }
        if step.parts.is_empty() || other.parts.is_empty() {
            return without_parts("the inputs of its cache key are not available");
        }
        let changed = changed_parts(&other.parts, &step.parts);
        let reason = match (&describe_changes(&changed)[..], changed.is_empty()) {
            ([], true) => format!("its key has changed since {id}, but no recorded input has"),
            ([], false) => "only the layer below it changed".to_owned(),
            ([one], _) => format!("{one} changed since {id}"),
            ([first, second], _) => format!("{first} and {second} changed since {id}"),
            ([first, second, rest @ ..], _) => format!(
                "{first}, {second} and {} more changed since {id}",
                rest.len()
            ),
        };
        (reason, changed)
    }
}

/// Describes the changes to the step itself, in user-facing terms.
fn describe_changes(changed: &[ChangedKeyPart]) -> Vec<String> {
    let has_files = changed.iter().any(|part| part.name.starts_with(FILE));
    let mut causes = Vec::new();
    for part in changed {
        let name = part.name.as_str();
        let cause = match name.split_once('.') {
            _ if name == BELOW => continue,
            _ if name.starts_with(FILE) => name.to_owned(),
            Some(("step", "run")) => "its command".to_owned(),
            Some(("step", field)) => format!("its `{field}`"),
            Some(("env", variable)) => format!("the variable {variable}"),
            // The changed files are more specific.
            Some(("content", _)) if has_files => continue,
            Some(("content", "from")) => "the copied content".to_owned(),
            Some(("config", _)) => continue,
            Some(("content", content)) => format!("the content of {content}"),
            _ if name == "trust" => "its cache scope".to_owned(),
            _ => format!("the {name}"),
        };
        causes.push(cause);
    }
    causes
}

fn changed_parts(
    from: &HashMap<String, String>,
    to: &HashMap<String, String>,
) -> Vec<ChangedKeyPart> {
    let names: BTreeSet<&String> = from.keys().chain(to.keys()).collect();
    names
        .into_iter()
        .filter(|name| from.get(*name) != to.get(*name))
        .map(|name| ChangedKeyPart {
            name: name.clone(),
            from: from.get(name).cloned().unwrap_or_default(),
            to: to.get(name).cloned().unwrap_or_default(),
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_miss_of_each_sequence_is_a_cause() {
        let steps = [
            ("build", "k0", true),
            ("build", "k1", false),
            // A setting repeats the key below it.
            ("build", "k1", true),
            ("build", "k2", false),
            ("", "k3", false),
            ("", "k4", false),
            ("", "", false),
        ];
        let steps = steps.map(|(stage, key, cached)| v1::KeyedStep {
            stage: stage.into(),
            key: key.into(),
            cached,
            ..v1::KeyedStep::default()
        });
        let keys = v1::BakeKeys {
            steps: steps.into(),
            ..v1::BakeKeys::default()
        };
        assert_eq!(keys.first_misses(), [1, 4]);
    }
}
