//! Reads and writes Azure cleanup records: notes in a folder, or ledger records once the store is
//! in an account.

use std::collections::BTreeMap;

use bytes::Bytes;
use oast_artifacts::{ArtifactStore, NoteAct, NoteOutcome, StoreError};
use oast_daemon::random;
use oast_daemon::task::TaskRegistry;
use oast_ledger::state::{CleanupWrite, Command, CommandRequest};
use oast_model::principal::Principal;

use crate::ledger_client::{LedgerClient, LedgerReadError, WriteError};
use crate::shared_folder::FolderFault;
use crate::store_switch::{StillSwitching, SwitchGate, current_view};

/// The subject under which workers keep these notes.
const SUBJECT: &str = "azure/debts";

/// A cleanup record could not be read or written.
#[derive(Debug, thiserror::Error)]
pub enum CleanupRecordError {
    /// The folder is wrong or hangs.
    #[error(transparent)]
    Folder(#[from] FolderFault),
    /// The store failed, or the name is invalid.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The ledger has no quorum.
    #[error(transparent)]
    Read(#[from] LedgerReadError),
    /// The ledger did not accept the record.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// A migration is switching.
    #[error(transparent)]
    Switching(#[from] StillSwitching),
}

/// A member's access to the cleanup records.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CleanupRecords<'a> {
    pub farm: &'a LedgerClient,
    pub artifacts: &'a ArtifactStore,
    pub tasks: &'a TaskRegistry,
    pub switch: &'a SwitchGate,
}

impl CleanupRecords<'_> {
    /// As [`ArtifactStore::note`], wherever the records are.
    pub(crate) async fn note(
        self,
        subject: &str,
        act: NoteAct,
    ) -> Result<NoteOutcome, CleanupRecordError> {
        let view = current_view(self.farm).await?;
        if matches!(act, NoteAct::List) && subject == SUBJECT && view.awaits_decision() {
            // Workers delete what they find listed.
            return Ok(NoteOutcome::default());
        }
        let (view, pass) = match act {
            NoteAct::List | NoteAct::Read(_) => (view, None),
            NoteAct::Write(..) | NoteAct::Remove(_) => {
                let (view, pass) = self.switch.enter().await?;
                (view, Some(pass))
            }
        };
        if view.store_account().is_none() || subject != SUBJECT {
            let (store, subject) = (self.artifacts.clone(), subject.to_owned());
            let noting = move || {
                // The write goes on if its caller gives up.
                let _pass = pass;
                store.note(&subject, act)
            };
            return Ok(self.farm.store().run(self.tasks, "note", noting).await??);
        }
        let mut outcome = NoteOutcome::default();
        match act {
            NoteAct::List => {
                let records = view.cleanup_records();
                outcome.names = records.map(|(name, _)| name.to_owned()).collect();
            }
            NoteAct::Read(name) => {
                let text = view.cleanup_record(&name);
                outcome.text = text.map(|text| Bytes::from(text.to_owned()));
            }
            NoteAct::Write(name, text) => self.write(name, Some(as_text(&text)), false).await?,
            NoteAct::Remove(name) => self.write(name, None, false).await?,
        }
        Ok(outcome)
    }

    /// Makes the ledger's records equal to the folder's, and returns how many it changed.
    pub(crate) async fn import(self) -> Result<usize, CleanupRecordError> {
        let (view, store) = (self.farm.read().await?, self.artifacts.clone());
        let reading = move || {
            let mut notes = BTreeMap::new();
            for name in store.note(SUBJECT, NoteAct::List)?.names {
                let text = store.note(SUBJECT, NoteAct::Read(name.clone()))?.text;
                notes.insert(name, text.map(|text| as_text(&text)));
            }
            Ok::<_, StoreError>(notes)
        };
        let gate = self.farm.store();
        let mut pending_notes = gate.run(self.tasks, "read-notes", reading).await??;
        for (name, _) in view.cleanup_records() {
            pending_notes.entry(name.to_owned()).or_default();
        }
        pending_notes.retain(|name, text| view.cleanup_record(name) != text.as_deref());
        let count = pending_notes.len();
        for (name, text) in pending_notes {
            self.write(name, text, true).await?;
        }
        Ok(count)
    }

    async fn write(
        self,
        name: String,
        text: Option<String>,
        is_import: bool,
    ) -> Result<(), WriteError> {
        let request = CommandRequest {
            principal: Principal::farm(),
            request_id: Some(random::request_id()),
            command: Command::WriteCleanup(CleanupWrite {
                name,
                text,
                is_import,
            }),
        };
        self.farm.write(&request).await.map(drop)
    }
}

/// A record is JSON. One that is damaged stays unreadable, which workers report.
fn as_text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
