//! Until Azure has a version's full replica, only small batches start from it, and only from a fast
//! copy that exists. No channel points to it, and it is no fleet's good version.

use std::collections::{BTreeMap, BTreeSet};

use oast_ledger::state::Ledger;
use oast_model::azure::route::{CopyRoute, FastCopies};
use oast_model::fleet::VersionRef;
use oast_model::ids::RunId;
use oast_model::task::WorkOrder;

use super::Wrong;

/// The region of the fleets, and of pipelines that name none.
pub const HOME_REGION: &str = "region-0";
/// The most VMs that may start from a fast copy at once.
const SMALL: usize = 10;

/// What workers have really made on Azure, by run and region.
#[derive(Debug, Default)]
pub struct Replicas {
    started: BTreeMap<(RunId, String), BTreeSet<CopyRoute>>,
    complete: BTreeSet<(RunId, String)>,
}

impl Replicas {
    /// Records that a replica was started, with these fast copies.
    pub fn start(&mut self, run: RunId, copies: &FastCopies) {
        let routes = self.started.entry((run, copies.region.clone()));
        routes.or_default().extend(&copies.routes);
    }

    /// Records that a replica exists.
    pub fn complete(&mut self, run: RunId, region: String) {
        self.complete.insert((run, region));
    }

    fn is_missing(&self, run: RunId) -> bool {
        let mut started = self.started.keys();
        started.any(|key| key.0 == run && !self.complete.contains(key))
    }

    /// Checks the images of a batch that a worker starts.
    pub fn check_batch(&self, work: &WorkOrder) -> Wrong {
        let WorkOrder::Batch { order, image, .. } = work else {
            return None;
        };
        let image = image.as_ref()?;
        let key = (image.run?, HOME_REGION.to_owned());
        let made = self.started.get(&key)?;
        let is_right = match image.route {
            Some(route) => made.contains(&route) && order.instances.len() <= SMALL,
            None => self.complete.contains(&key),
        };
        (!is_right).then(|| format!("a batch starts from a missing copy of {}", image.version))
    }

    /// Checks a whole state.
    pub fn check_state(&self, ledger: &Ledger) -> Wrong {
        if self.started.is_empty() {
            return None;
        }
        let in_channels = ledger.images().iter().flat_map(|(image, record)| {
            record.channels.values().map(move |number| VersionRef {
                image: image.clone(),
                number: *number,
            })
        });
        let fleets = ledger.fleets().iter();
        let good = fleets.filter_map(|(_, fleet)| fleet.good.clone());
        let wrong = in_channels.chain(good).find(|version| {
            let record = ledger.versions().get(version);
            record.is_some_and(|record| self.is_missing(record.run))
        });
        wrong.map(|version| format!("{version} is in use without its full replica"))
    }
}
