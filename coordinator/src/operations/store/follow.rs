//! Keeps a member's backend and gates on the store that the ledger names.

use std::error::Error;

use oast_daemon::telemetry::error_chain;
use tracing::{info, warn};

use super::StoreMonitor;
use super::identity::write_identity_copy;
use crate::shared_folder::{FolderFault, FolderKind, FolderReport, FolderState};
use crate::store_place::{StorePlace, current_place};

impl StoreMonitor {
    /// Switches to a new place, passes a new record to the gates, and checks against it at once.
    pub(super) fn follow_ledger(&mut self) {
        let view = self.farm.view();
        let place = current_place(&self.location.configured, &view);
        let has_moved = place != self.location.place;
        if !has_moved && view.farm().store == self.identity {
            return;
        }
        self.identity.clone_from(&view.farm().store);
        self.location.place = place;
        let switched = match has_moved {
            true => self.switch(),
            false => Ok(()),
        };
        self.set_gates();
        if let Err(err) = switched {
            let (place, cause) = (&self.location.place, error_chain(&*err));
            let message = format!(
                "the farm's store has moved to {place}, which this member cannot open: {cause}; \
                 fix the problem and restart the member"
            );
            let state = FolderState::Failing;
            let fault = FolderFault { state, message };
            self.farm.store().set_refusal(Some(fault.clone()));
            // A migration waits until every member says that it uses the account.
            self.farm.store().set_account(None);
            self.unopened = Some(fault);
            return;
        }
        self.unopened = None;
        let Some(identity) = self.identity.clone() else {
            return;
        };
        let (data_dir, place) = (self.location.data_dir.clone(), self.location.place.clone());
        self.tasks.detach("copy-store-identity", move || {
            if let Err(error) = write_identity_copy(&data_dir, &identity, &place) {
                warn!(%error, "The store's identity will not be available to `oast doctor --config`.");
            }
        });
    }

    fn switch(&mut self) -> Result<(), Box<dyn Error>> {
        let location = &self.location;
        let backend = self.farm.accounts().open_place(&location.place)?;
        location
            .artifacts
            .replace_backend(backend, &location.local)?;
        info!(store = %location.place, "The farm's store has moved.");
        // What was known of the old place says nothing about the new one.
        for folder in &self.folders {
            folder.gate.set_report(FolderReport::default());
            let name = folder.gate.kind().name();
            self.free_bytes.remove(&[name]);
            for fault in FolderState::FAULTS {
                self.faults.remove(&[name, fault.name()]);
            }
        }
        self.warn_of_configuration();
        Ok(())
    }

    /// Tells the gates the store's place and identity, and makes their checks due.
    pub(super) fn set_gates(&mut self) {
        let (store, git) = (self.farm.store(), self.farm.git_folder());
        let url = match &self.location.place {
            StorePlace::Account(url) => Some(url.clone()),
            StorePlace::Folder(_) => None,
        };
        self.account = url.as_ref().map(|_| self.location.artifacts.backend());
        match (&url, &self.identity) {
            (Some(_), Some(identity)) => {
                let (backend, cluster) = (
                    self.location.artifacts.backend(),
                    self.farm.handle().cluster(),
                );
                store.expect_account(backend, &identity.artifacts, cluster);
                git.set_refusal(None);
            }
            // Until the ledger has it, members may disagree, and pushes would go to `git_dir`.
            (Some(url), None) => {
                let advice = "the ledger has not recorded it yet; try again, or see `oast \
                              operator store status`";
                let fault = FolderFault::of_account(FolderState::Unrecorded, url, advice);
                store.set_refusal(Some(fault.clone()));
                git.set_refusal(Some(fault));
            }
            (None, Some(identity)) => {
                for (gate, kind) in [(store, FolderKind::Artifacts), (git, FolderKind::Git)] {
                    gate.expect_id(self.location.path(kind), kind.id_in(identity));
                }
            }
            (None, None) => {}
        }
        store.set_account(url);
        for folder in &mut self.folders {
            folder.stuck.extend(folder.running.take());
            (folder.began, folder.alone_since) = (None, None);
        }
    }

    pub(super) fn warn_of_configuration(&self) {
        match (&self.location.place, &self.location.configured.account) {
            (StorePlace::Account(url), configured) if configured.as_ref() != Some(url) => warn!(
                "The farm's store is in {url}. Set `store` to that URL in this member's \
                 configuration, and remove `store_dir` and `private_dir`."
            ),
            (StorePlace::Folder(folder), Some(_)) => warn!(
                "`store` is not used, because the farm's store is the folder {}. Move it with `oast operator store migrate`.",
                folder.display()
            ),
            _ => {}
        }
    }
}
