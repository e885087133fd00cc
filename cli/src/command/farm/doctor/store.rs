//! The findings of `oast doctor` about the shared folders or the storage account.

use std::path::Path;
use std::sync::mpsc;
use std::time::Duration;

use oast_client::client::FarmClient;
use oast_coordinator::config::CoordinatorConfig;
use oast_coordinator::operations::store::{
    AccountEvidence, check_account, read_account_copy, read_identity_copy,
};
use oast_coordinator::shared_folder::{FolderKind, FolderState};
use oast_proto::v1;
use oast_replication::store::identity::MemberIdentity;
use oast_sandbox::preflight::{PreflightFinding, PreflightOutcome};

use super::new_finding;
use crate::accounts::account_opener;

/// A folder hangs if it does not respond within this time.
const HANG: Duration = Duration::from_secs(10);
const FIX: &str = "see docs/runbooks/shared-store.md";

/// The members that report a fault. A farm of an earlier version reports nothing.
pub(super) async fn of_farm(client: &FarmClient) -> Vec<PreflightFinding> {
    let call = client.call(|member| async move {
        let request = v1::GetStoreStatusRequest {};
        member.operator().get_store_status(request).await
    });
    let members = call.await.map(|found| found.members).unwrap_or_default();
    let faulty = members.into_iter().filter(|member| {
        let mut faults = FolderState::FAULTS.into_iter();
        faults.any(|fault| fault.name() == member.state)
    });
    let describe = |member: v1::MemberStoreState| {
        let found = format!("the store is {} on member {}", member.state, member.member);
        new_finding("shared store", PreflightOutcome::Failed, found, Some(FIX))
    };
    faulty.map(describe).collect()
}

/// A finding if a folder does not respond. Other checks of that folder would never end.
pub(super) fn check_for_hang(folder: &Path) -> Option<PreflightFinding> {
    let (path, (give, answer)) = (folder.to_owned(), mpsc::channel());
    // Unlike most reads, this call reaches the file server. Its error is for the other checks.
    let probe = move || give.send(rustix::fs::statvfs(&path).is_ok());
    std::thread::Builder::new().spawn(probe).ok()?;
    answer.recv_timeout(HANG).err()?;
    let detail = format!("{} did not respond within {HANG:?}", folder.display());
    Some(new_finding(
        "shared store",
        PreflightOutcome::Failed,
        detail,
        Some(FIX),
    ))
}

/// Compares a member's folders with its ledger, if the member has ever read their identity there.
pub(super) fn check_store_identity(config: &CoordinatorConfig) -> Option<PreflightFinding> {
    let recorded = read_identity_copy(&config.data_dir)?;
    let verify = |kind: FolderKind, folder: &Path| kind.verify(folder, kind.id_in(&recorded));
    let verified = verify(FolderKind::Artifacts, &config.store_dir)
        .and_then(|()| verify(FolderKind::Git, &config.git_dir()));
    let name = "store identity";
    Some(match verified {
        Ok(()) => new_finding(
            name,
            PreflightOutcome::Passed,
            recorded.artifacts.clone(),
            None,
        ),
        Err(fault) => new_finding(name, PreflightOutcome::Failed, fault.message, Some(FIX)),
    })
}

/// Reads and writes the member's storage account as the member would. None if it uses a folder.
pub(super) fn check_storage_account(config: &CoordinatorConfig) -> Option<PreflightFinding> {
    let recorded = read_identity_copy(&config.data_dir).map(|identity| identity.artifacts);
    let configured = config.store.clone().filter(|_| recorded.is_none());
    let url = read_account_copy(&config.data_dir).or(configured)?;
    let check = || -> Result<String, String> {
        let backend = account_opener(&config.store_azure).open(&url);
        let backend = backend.map_err(|err| err.to_string())?;
        let evidence = match recorded {
            Some(id) => AccountEvidence::Id(id),
            None if config.join.is_empty() => AccountEvidence::Unused,
            None => AccountEvidence::Unknown,
        };
        let member = MemberIdentity::read(&config.data_dir).map_err(|err| err.to_string())?;
        let cluster = member.map_or_else(|| config.farm.clone(), |member| member.cluster);
        let checked = check_account(&*backend, &evidence, &cluster, "doctor");
        checked.map_err(|fault| fault.message)?;
        Ok(format!("{} is readable and writable", backend.location()))
    };
    Some(match check() {
        Ok(found) => new_finding("store", PreflightOutcome::Passed, found, None),
        Err(found) => new_finding("store", PreflightOutcome::Failed, found, Some(FIX)),
    })
}
