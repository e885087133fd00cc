//! Logs the warnings about Repositories and Fleets that `oast doctor` also shows.

use std::collections::BTreeSet;

use oast_ledger::state::Ledger;
use oast_model::time::Timestamp;
use tracing::warn;

/// A warning, with the name of its resource.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ResourceWarning {
    Trigger(String, String),
    ChangedDefault(String, String),
}

/// Logs the warnings that are not among `earlier`, and returns all of them.
pub(crate) fn log_new_warnings(
    view: &Ledger,
    now: Timestamp,
    earlier: &BTreeSet<ResourceWarning>,
) -> BTreeSet<ResourceWarning> {
    let mut all = BTreeSet::new();
    for name in view.repositories().keys() {
        let warnings = view.trigger_warnings(name).into_iter();
        all.extend(warnings.map(|text| ResourceWarning::Trigger(name.to_string(), text)));
    }
    for (name, fleet) in view.fleets().iter() {
        let warnings = view.changed_defaults(fleet, now).into_iter();
        all.extend(warnings.map(|text| ResourceWarning::ChangedDefault(name.to_string(), text)));
    }
    for new in all.difference(earlier) {
        match new {
            ResourceWarning::Trigger(repository, warning) => {
                warn!(%repository, warning, "A repository's triggers are not on its default branch.");
            }
            ResourceWarning::ChangedDefault(fleet, warning) => {
                warn!(%fleet, warning, "The upgrade changed a default of this fleet.");
            }
        }
    }
    all
}
