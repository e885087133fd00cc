//! The records of what each instance runs.
//!
//! Only the leader has observations, so these wait in its memory. They are collected whether or
//! not the destination answers, because instances have no history.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use oast_outbox::export::{ActivityEncoder, ExportBody, FarmActivity};

use crate::api::ApiService;

/// Compressed bytes that may wait in memory, which is about a million records. Collecting pauses
/// above it.
const WAITING_BYTES: usize = 32 << 20;

/// Shared by the collecting and the sending half of an exporter.
pub(super) struct InstanceRecords(Mutex<(Box<dyn ActivityEncoder>, Vec<ExportBody>)>);

impl InstanceRecords {
    pub(super) fn new(encoder: Box<dyn ActivityEncoder>) -> InstanceRecords {
        InstanceRecords(Mutex::new((encoder, Vec::new())))
    }

    fn lock(&self) -> MutexGuard<'_, (Box<dyn ActivityEncoder>, Vec<ExportBody>)> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Removes everything that was collected.
    pub(super) fn take(&self) -> Vec<ExportBody> {
        let (encoder, bodies) = &mut *self.lock();
        bodies.extend(encoder.flush());
        std::mem::take(bodies)
    }

    /// Lists the instances at the given interval, forever.
    pub(super) async fn collect(&self, api: &ApiService, every: Duration) {
        loop {
            self.collect_once(api);
            api.farm.clock().sleep(every).await;
        }
    }

    fn collect_once(&self, api: &ApiService) {
        let (encoder, bodies) = &mut *self.lock();
        let bytes: usize = bodies.iter().map(|body| body.bytes.len()).sum();
        if bytes > WAITING_BYTES {
            return;
        }
        let (view, now) = (api.farm.view(), api.farm.clock().wall());
        let fleets = view
            .fleets()
            .iter()
            .map(|(_, fleet)| api.fleets.fleet(fleet));
        let fleets: Vec<_> = fleets.collect();
        bodies.extend(encoder.add(FarmActivity::Fleets(&fleets), now));
    }
}
