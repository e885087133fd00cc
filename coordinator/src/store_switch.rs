//! Pauses the writes that a migration cannot mirror: pushes and cleanup records, which go to a
//! folder before it and to the ledger after it.
//!
//! A writer takes a pass and then reads the phase. A member reads the phase and then waits for all
//! passes before it confirms `Switching`. The last import therefore sees every acknowledged write.

use std::sync::Arc;
use std::time::Duration;

use oast_daemon::clock::with_timeout;
use oast_ledger::state::{Ledger, MigrationPhase, StorePlacement};
use tokio::sync::{OwnedRwLockReadGuard, RwLock};

use crate::ledger_client::{FarmView, LedgerClient, LedgerReadError};

/// How long a write waits for the switch.
const WAIT_MAX: Duration = Duration::from_secs(30);

/// The switch has taken too long.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("the farm is switching to its storage account: try again in a minute")]
pub struct StillSwitching;

/// Delays the switch while it exists.
pub type SwitchPass = OwnedRwLockReadGuard<()>;

/// One member's writers. Clones share them.
#[derive(Clone, Debug)]
pub struct SwitchGate {
    farm: LedgerClient,
    passes: Arc<RwLock<()>>,
}

impl SwitchGate {
    pub(crate) fn new(farm: LedgerClient) -> SwitchGate {
        let passes = Arc::default();
        SwitchGate { farm, passes }
    }

    /// Returns a view that says where to write, and a pass to hold until the write has ended.
    pub(crate) async fn enter(&self) -> Result<(FarmView, SwitchPass), StillSwitching> {
        let mut changes = self.farm.changes();
        let entering = async {
            loop {
                let pass = Arc::clone(&self.passes).read_owned().await;
                let view = self.farm.view();
                if !is_switching(&view) {
                    return Some((view, pass));
                }
                drop(pass);
                changes.changed().await.ok()?;
            }
        };
        let entered = with_timeout(&**self.farm.clock(), WAIT_MAX, entering).await;
        entered.ok().flatten().ok_or(StillSwitching)
    }

    /// Returns when all present passes are gone.
    pub(crate) async fn drained(&self) {
        drop(self.passes.write().await);
    }
}

fn is_switching(view: &Ledger) -> bool {
    let placement = view.store_placement();
    matches!(placement, StorePlacement::Migrating(open) if open.phase == MigrationPhase::Switching)
}

/// A view with every acknowledged push and cleanup record. A farm that keeps both in folders needs
/// no quorum for that.
pub(crate) async fn current_view(farm: &LedgerClient) -> Result<FarmView, LedgerReadError> {
    let view = farm.view();
    match view.hosts_repositories() || view.is_store_migrating() {
        true => farm.read().await,
        false => Ok(view),
    }
}
