//! The pushes to a branch since its last successful run. A path filter must see their changes too, or
//! an unrelated push would be skipped, and show a commit as green that has never been built.

use std::collections::BTreeMap;

use oast_model::ids::RunId;
use oast_model::task::{EndStatus, RunOrigin};

use crate::state::{Ledger, Run};

/// Pushes that a branch remembers. Beyond that, every path counts as changed.
const UNPROVEN_MAX: usize = 16;

/// The run of each such push, with the commit that the branch had before it, if that is known.
pub(super) type UnprovenPushes = BTreeMap<RunId, Option<String>>;

pub(super) fn record_push(pushes: &mut UnprovenPushes, run: RunId, before: Option<String>) {
    pushes.insert(run, before);
    if pushes.len() > UNPROVEN_MAX {
        pushes.clear();
        pushes.insert(run, None);
    }
}

/// Follows the end of any run.
pub(crate) fn record_result(ledger: &mut Ledger, run: &Run) {
    let (Some(repository), Some(branch)) = (&run.repository, run.origin.branch()) else {
        return;
    };
    let key = (repository.clone(), branch.to_owned());
    let Some(head) = ledger.refs.get(&key) else {
        return;
    };
    let mut pushes = head.unproven.clone();
    match run.ending {
        Some(EndStatus::Succeeded) if run.origin.commit() == Some(&head.commit) => pushes.clear(),
        Some(EndStatus::Succeeded) if run.is_push() => pushes.retain(|id, _| *id > run.id),
        // The oldest push stays, because it names the commit of the last successful run.
        Some(EndStatus::Skipped)
            if run.pipeline.is_none() && pushes.keys().next() != Some(&run.id) =>
        {
            pushes.remove(&run.id);
        }
        _ => {}
    }
    if pushes != head.unproven {
        ledger.refs.get_mut(&key).expect("found above").unproven = pushes;
    }
}

impl Ledger {
    /// A push's origin for its source task, and the further commits that its path filters compare it
    /// with. A run that is rolling out has built its changes, and reports its own result.
    pub(crate) fn comparisons_for(&self, run: &Run) -> (RunOrigin, Vec<String>) {
        let mut origin = run.origin.clone();
        let key = run
            .repository
            .clone()
            .zip(origin.branch().map(str::to_owned));
        let head = key
            .and_then(|key| self.refs.get(&key))
            .filter(|_| run.is_push());
        let earlier = head
            .into_iter()
            .flat_map(|head| head.unproven.range(..run.id).rev());
        let is_published = |id: &RunId| {
            self.runs
                .get(id)
                .is_some_and(|open| open.version().is_some())
        };
        let unbuilt = earlier.take_while(|(id, _)| !is_published(id));
        let commits: Option<Vec<String>> = unbuilt.map(|(_, before)| before.clone()).collect();
        if let (None, RunOrigin::Git { before, .. }) = (&commits, &mut origin) {
            *before = None;
        }
        (origin, commits.unwrap_or_default())
    }
}
