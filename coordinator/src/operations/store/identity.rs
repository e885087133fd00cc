//! Gives a store its identity, records it in the ledger, and keeps a copy in the data directory.

use std::path::Path;
use std::{fs, io};

use oast_daemon::task::TaskRegistry;
use oast_ledger::state::{Command, PlacementChange, StoreIdentity};
use tracing::info;

use super::StoreLocation;
use super::account::require_unused;
use super::check::{FolderCheck, create_layout};
use crate::ledger_client::LedgerClient;
use crate::shared_folder::{FolderFault, FolderKind, FolderState, claim_account};
use crate::store_place::StorePlace;

/// A copy of the ledger's record in the data directory, for `oast doctor --config`.
const IDENTITY_COPY: &str = "store.json";
/// The same for the container's URL. Scripts read it to learn that the folders are out of use.
const ACCOUNT_COPY: &str = "store-url";

/// Records the leader's store as the farm's.
pub(super) async fn adopt_leader_store(
    farm: LedgerClient,
    tasks: TaskRegistry,
    location: StoreLocation,
) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    // The last check may have seen another mount, or a ledger that was still catching up.
    let checks = [FolderKind::Artifacts, FolderKind::Git]
        .map(|kind| FolderCheck::new(kind, &location, &farm, Vec::new()));
    let (place, member) = (location.place.clone(), farm.clone());
    let stamping = move || {
        match location.place {
            StorePlace::Folder(_) => checks.iter().try_for_each(FolderCheck::recognize)?,
            StorePlace::Account(_) => {
                require_unused(&*location.artifacts.backend(), member.handle().cluster())?
            }
        }
        identify_store(&member, &location.place, &location.git_dir)
    };
    // An account's gate admits nothing else before it is recorded.
    let stamping = farm
        .store()
        .run_unverified(&tasks, "record-store", stamping);
    let identity = stamping.await??;
    let id = identity.artifacts.clone();
    farm.write_as_leader(record_command(&place, identity))
        .await?;
    info!(id, "The ledger has recorded the store's identity.");
    Ok(())
}

/// The command that makes this store the farm's.
pub(crate) fn record_command(place: &StorePlace, identity: StoreIdentity) -> Command {
    match place.clone() {
        StorePlace::Folder(_) => Command::RecordStore { identity },
        StorePlace::Account(url) => {
            Command::PlaceStore(PlacementChange::RecordAccount { url, identity })
        }
    }
}

/// The ids of an account or of both folders, which get new ones where they have none. An account that
/// another cluster owns is refused. Blocks.
pub(crate) fn identify_store(
    farm: &LedgerClient,
    place: &StorePlace,
    git_dir: &Path,
) -> Result<StoreIdentity, FolderFault> {
    let id = |kind: FolderKind, folder: &Path| {
        let id = kind.read_or_create_id(folder);
        id.map_err(|err| FolderFault::io(folder, &err))
    };
    match place {
        StorePlace::Folder(folder) => {
            create_layout(folder)?;
            Ok(StoreIdentity {
                artifacts: id(FolderKind::Artifacts, folder)?,
                git: id(FolderKind::Git, git_dir)?,
            })
        }
        StorePlace::Account(url) => {
            let backend = farm.accounts().open(url);
            let backend = backend
                .map_err(|err| FolderFault::of_account(FolderState::Failing, url, &err.0))?;
            // A migrated farm keeps the id of its last folder of repositories, which nothing reads.
            let git = farm.view().farm().store.as_ref().map(|ids| ids.git.clone());
            Ok(StoreIdentity {
                artifacts: claim_account(&*backend, farm.handle().cluster())?,
                git: git.unwrap_or_default(),
            })
        }
    }
}

pub(super) fn write_identity_copy(
    data_dir: &Path,
    identity: &StoreIdentity,
    place: &StorePlace,
) -> io::Result<()> {
    fs::write(data_dir.join(IDENTITY_COPY), serde_json::to_vec(identity)?)?;
    let path = data_dir.join(ACCOUNT_COPY);
    match place {
        StorePlace::Account(url) => fs::write(path, format!("{url}\n")),
        StorePlace::Folder(_) if path.exists() => fs::remove_file(path),
        StorePlace::Folder(_) => Ok(()),
    }
}

/// The identity that the member with this data directory last found in its ledger. Blocks.
pub fn read_identity_copy(data_dir: &Path) -> Option<StoreIdentity> {
    serde_json::from_slice(&fs::read(data_dir.join(IDENTITY_COPY)).ok()?).ok()
}

/// The account that the member with this data directory last found in its ledger. Blocks.
pub fn read_account_copy(data_dir: &Path) -> Option<String> {
    let text = fs::read_to_string(data_dir.join(ACCOUNT_COPY)).ok()?;
    Some(text.trim().to_owned()).filter(|url| !url.is_empty())
}
