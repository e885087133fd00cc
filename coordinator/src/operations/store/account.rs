//! The check of a storage account, and when it is due.
//!
//! Requests cost money, so a working account is checked rarely. A failed request of this member, or
//! a change in what a peer reports, brings the next check forward.

use std::ops::ControlFlow;
use std::time::Duration;

use bytes::Bytes;
use oast_artifacts::{StoreBackend, WriteCondition};

use crate::shared_folder::{FolderFault, FolderState, read_account_label, verify_account};

/// Interval between the checks of a working account. Each makes two requests.
const QUIET_PAUSE: Duration = Duration::from_secs(60);
/// Interval between the checks of one that is faulty, or may be.
const ALERT_PAUSE: Duration = Duration::from_secs(2);

/// How the farm's container is recognized.
#[derive(Clone, Debug)]
pub enum AccountEvidence {
    /// It carries this id.
    Id(String),
    /// The farm is new, so it holds no other farm's artifacts.
    Unused,
    /// Not at all, because the member has no ledger yet and may be joining a farm.
    Unknown,
}

/// Reads a container's id and owner, and writes the marker of `writer`, a member of `cluster`. Blocks.
///
/// # Errors
/// The container is not the farm's, or does not work.
pub fn check_account(
    backend: &dyn StoreBackend,
    evidence: &AccountEvidence,
    cluster: &str,
    writer: &str,
) -> Result<FolderState, FolderFault> {
    let state = match evidence {
        AccountEvidence::Id(id) => {
            verify_account(backend, id, cluster).map(|()| FolderState::Ready)?
        }
        AccountEvidence::Unused => {
            require_unused(backend, cluster).map(|()| FolderState::Unrecorded)?
        }
        AccountEvidence::Unknown => FolderState::Unrecorded,
    };
    // Only a write shows a full account, or a role that may only read.
    let marker = Bytes::from_static(b"checked\n");
    let write_result = backend.put(&format!("members/{writer}"), marker, WriteCondition::Always);
    write_result.map_err(|err| FolderFault::of_backend(backend, &err))?;
    Ok(state)
}

/// Keeps a new farm out of another one's container, whose images it would collect as garbage. An id
/// alone is no obstacle, because this farm's leader writes it before the ledger has it.
pub(super) fn require_unused(backend: &dyn StoreBackend, cluster: &str) -> Result<(), FolderFault> {
    let Some(label) = read_account_label(backend)? else {
        return Ok(());
    };
    let foreign = |cause: String| {
        let advice = format!("{cause}; use an empty container for a new farm");
        FolderFault::of_account(FolderState::Foreign, &backend.location(), &advice)
    };
    if let Some(owner) = label.other_owner(cluster) {
        return Err(foreign(format!("cluster {owner} owns it")));
    }
    let mut is_used = false;
    let list_result = backend.list("manifests/", &mut |page| {
        is_used = !page.is_empty();
        match is_used {
            true => ControlFlow::Break(()),
            false => ControlFlow::Continue(()),
        }
    });
    list_result.map_err(|err| FolderFault::of_backend(backend, &err))?;
    if !is_used {
        return Ok(());
    }
    Err(foreign(format!(
        "it holds the artifacts of the store {}, which is not recorded in this member's ledger",
        label.id
    )))
}

/// What a member knows of the account's health without asking it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct AccountSigns {
    /// Changes with every failed request of this member.
    pub(super) failures: u64,
    /// The peers that report a fault.
    pub(super) faulty_peers: usize,
    /// A call has found that the container is not the farm's.
    pub(super) is_refused: bool,
}

/// The time between two checks, from the last one's result and the signs when it began.
pub(super) fn check_interval(
    state: FolderState,
    then: AccountSigns,
    now: AccountSigns,
) -> Duration {
    match state == FolderState::Ready && then == now {
        true => QUIET_PAUSE,
        false => ALERT_PAUSE,
    }
}

#[cfg(test)]
mod tests {
    use oast_artifacts::{BackendErrorKind, MemoryBackend};

    use super::*;
    use crate::shared_folder::claim_account;

    #[test]
    fn a_check_names_each_fault_and_keeps_a_new_farm_out_of_a_used_container() {
        let backend = MemoryBackend::default();
        let check = |recorded: Option<&str>| {
            let id = |id: &str| AccountEvidence::Id(id.to_owned());
            let evidence = recorded.map_or(AccountEvidence::Unused, id);
            check_account(&backend, &evidence, "demo", "1").unwrap_or_else(|fault| fault.state)
        };
        assert_eq!(check(None), FolderState::Unrecorded);
        assert_eq!(check(Some("other")), FolderState::Empty);
        let id = claim_account(&backend, "demo").unwrap();
        assert_eq!(claim_account(&backend, "demo").unwrap(), id);
        assert_eq!(check(None), FolderState::Unrecorded);
        assert_eq!(check(Some("other")), FolderState::Foreign);
        check_account(&backend, &AccountEvidence::Unused, "shop", "1").unwrap_err();
        let manifest = backend.put("manifests/a", Bytes::new(), WriteCondition::Always);
        manifest.unwrap();
        assert_eq!(check(None), FolderState::Foreign);
        assert_eq!(check(Some(&id)), FolderState::Ready);
        backend.fail_with(Some(BackendErrorKind::Denied));
        assert_eq!(check(Some(&id)), FolderState::Failing);
    }

    #[test]
    fn three_idle_members_make_at_most_ten_requests_a_minute() {
        let backend = MemoryBackend::default();
        let id = claim_account(&backend, "demo").unwrap();
        let before = backend.requests();
        let state = check_account(&backend, &AccountEvidence::Id(id), "demo", "1").unwrap();
        let quiet = AccountSigns::default();
        let each_minute = 3 * (backend.requests() - before) * 60;
        assert!(each_minute / check_interval(state, quiet, quiet).as_secs() <= 10);
        let failed = AccountSigns {
            failures: 1,
            ..quiet
        };
        assert_eq!(check_interval(state, quiet, failed), ALERT_PAUSE);
    }
}
