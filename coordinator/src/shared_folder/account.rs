//! The identity and the owner of a store in a storage account, and its faults.
//!
//! A restored farm has the original's store id, so the id alone would let both use one container and
//! collect each other's artifacts. The container therefore also names the one cluster that may use it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use oast_artifacts::{BackendError, BackendErrorKind, StoreBackend, WriteCondition};
use oast_daemon::telemetry::error_chain;

use super::{FolderFault, FolderState, new_id, printable_id};

/// The object that holds the id, as in a folder. Its second line is the owner, so that one request
/// reads both.
const ID_OBJECT: &str = "store-id";
/// The longest owner that is read.
const OWNER_MAX: usize = 256;

/// What a store says about itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StoreLabel {
    pub(crate) id: String,
    /// The id of the cluster that may use it. A folder has none, and neither has a container that a
    /// restore is still filling.
    pub(crate) owner: Option<String>,
}

impl StoreLabel {
    pub(crate) fn owned(id: &str, cluster: &str) -> StoreLabel {
        StoreLabel {
            id: id.to_owned(),
            owner: Some(cluster.to_owned()),
        }
    }

    /// Blocks. Both parts appear in messages, whatever the object holds.
    pub(crate) fn read(backend: &dyn StoreBackend) -> Result<Option<StoreLabel>, BackendError> {
        let Some((_, bytes)) = backend.get(ID_OBJECT)? else {
            return Ok(None);
        };
        let mut lines = bytes.split(|byte| *byte == b'\n');
        let id = lines.next().and_then(printable_id);
        let owner = lines.next().unwrap_or_default().iter().copied();
        let owner = owner.filter(u8::is_ascii_graphic).take(OWNER_MAX);
        let owner = Some(owner.map(char::from).collect::<String>());
        let owner = owner.filter(|owner| !owner.is_empty());
        Ok(id.map(|id| StoreLabel { id, owner }))
    }

    /// Blocks.
    pub(crate) fn write(
        &self,
        backend: &dyn StoreBackend,
        condition: WriteCondition,
    ) -> Result<(), BackendError> {
        let text = match &self.owner {
            Some(owner) => format!("{}\n{owner}\n", self.id),
            None => format!("{}\n", self.id),
        };
        backend.put(ID_OBJECT, text.into(), condition)
    }

    /// Writes the label unless the store has one, and returns the one that it has then. Blocks.
    pub(crate) fn write_first(
        &self,
        backend: &dyn StoreBackend,
    ) -> Result<Option<StoreLabel>, BackendError> {
        match self.write(backend, WriteCondition::Absent) {
            Err(err) if err.kind != BackendErrorKind::ConditionFailed => Err(err),
            _ => StoreLabel::read(backend),
        }
    }

    /// The owner, if that is not this cluster.
    pub(crate) fn other_owner(&self, cluster: &str) -> Option<&str> {
        self.owner.as_deref().filter(|owner| *owner != cluster)
    }
}

impl FolderFault {
    pub(crate) fn of_account(state: FolderState, url: &str, advice: &str) -> FolderFault {
        let message = format!("the storage account {url} is {}: {advice}", state.name());
        FolderFault { state, message }
    }

    pub(crate) fn of_backend(backend: &dyn StoreBackend, err: &BackendError) -> FolderFault {
        let url = backend.location();
        match err.kind {
            BackendErrorKind::Full => {
                let advice = "request a higher limit, or run `oast operator store collect`";
                let advice = format!("{}; {advice}", error_chain(&err.err));
                FolderFault::of_account(FolderState::Full, &url, &advice)
            }
            _ => FolderFault::of_account(
                FolderState::Failing,
                &url,
                &error_chain(&err.err).to_string(),
            ),
        }
    }
}

/// The label that a container carries, if any. Blocks.
pub(crate) fn read_account_label(
    backend: &dyn StoreBackend,
) -> Result<Option<StoreLabel>, FolderFault> {
    StoreLabel::read(backend).map_err(|err| FolderFault::of_backend(backend, &err))
}

/// Makes a container this cluster's, unless another owns it. Returns its id, which is new if it had
/// none. Blocks.
pub(crate) fn claim_account(
    backend: &dyn StoreBackend,
    cluster: &str,
) -> Result<String, FolderFault> {
    let label = StoreLabel::owned(&new_id(), cluster).write_first(backend);
    let label = label.map_err(|err| FolderFault::of_backend(backend, &err))?;
    let label = label.ok_or_else(|| {
        let advice = format!("its blob `{ID_OBJECT}` contains no ID; delete that blob");
        FolderFault::of_account(FolderState::Failing, &backend.location(), &advice)
    })?;
    if label.owner.is_none() {
        take_over_account(backend, &label.id, cluster)?;
    }
    verify_account(backend, &label.id, cluster)?;
    Ok(label.id)
}

/// Makes a container with the recorded id this cluster's. Returns whether it was not before. Blocks.
pub(crate) fn take_over_account(
    backend: &dyn StoreBackend,
    recorded: &str,
    cluster: &str,
) -> Result<bool, FolderFault> {
    let own = StoreLabel::owned(recorded, cluster);
    if require_id(backend, recorded)? == own {
        return Ok(false);
    }
    let write_result = own.write(backend, WriteCondition::Always);
    write_result.map_err(|err| FolderFault::of_backend(backend, &err))?;
    Ok(true)
}

/// Checks that a container carries the recorded id, and that this cluster owns it. Blocks.
pub(crate) fn verify_account(
    backend: &dyn StoreBackend,
    recorded: &str,
    cluster: &str,
) -> Result<(), FolderFault> {
    let advice = match require_id(backend, recorded)?.owner {
        Some(owner) if owner == cluster => return Ok(()),
        Some(owner) => format!(
            "cluster {owner} owns it, but this is cluster {cluster}; if this cluster \
             replaces that one, run `oast operator store take-over`"
        ),
        None => {
            "no cluster owns it; finish restoring into it, or run `oast operator store take-over`"
                .to_owned()
        }
    };
    let url = backend.location();
    Err(FolderFault::of_account(FolderState::Foreign, &url, &advice))
}

fn require_id(backend: &dyn StoreBackend, recorded: &str) -> Result<StoreLabel, FolderFault> {
    let (state, cause) = match read_account_label(backend)? {
        Some(found) if found.id == recorded => return Ok(found),
        Some(found) => (
            FolderState::Foreign,
            format!("its ID is {}, but the farm's is {recorded}", found.id),
        ),
        None => (
            FolderState::Empty,
            format!("it does not contain the blob `{ID_OBJECT}`"),
        ),
    };
    let advice = format!(
        "{cause}; restore the container, or run `oast operator store accept` if it is lost"
    );
    Err(FolderFault::of_account(state, &backend.location(), &advice))
}

/// A container with the id and owner that it must carry. A request before every use would double
/// their number, so a match counts until a periodic check finds others.
#[derive(Debug)]
pub(super) struct ExpectedAccount {
    backend: Arc<dyn StoreBackend>,
    id: String,
    cluster: String,
    is_verified: AtomicBool,
    /// The last comparison found another label.
    is_refused: AtomicBool,
}

impl ExpectedAccount {
    pub(super) fn new(backend: Arc<dyn StoreBackend>, id: &str, cluster: &str) -> ExpectedAccount {
        ExpectedAccount {
            backend,
            id: id.to_owned(),
            cluster: cluster.to_owned(),
            is_verified: AtomicBool::new(false),
            is_refused: AtomicBool::new(false),
        }
    }

    /// Blocks unless the label is known to match.
    pub(super) fn verify(&self) -> Result<(), FolderFault> {
        match self.is_verified.load(Ordering::Relaxed) {
            true => Ok(()),
            false => self.compare(),
        }
    }

    /// Reads the label. Blocks.
    pub(super) fn compare(&self) -> Result<(), FolderFault> {
        let compared = verify_account(&*self.backend, &self.id, &self.cluster);
        let fault = compared.as_ref().err();
        self.checked(fault.map_or(FolderState::Ready, |fault| fault.state));
        compared
    }

    pub(super) fn is_refused(&self) -> bool {
        self.is_refused.load(Ordering::Relaxed)
    }

    /// Takes note of a check.
    pub(super) fn checked(&self, state: FolderState) {
        if state == FolderState::Ready || state.is_wrong() {
            self.is_verified.store(!state.is_wrong(), Ordering::Relaxed);
            self.is_refused.store(state.is_wrong(), Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use oast_artifacts::{ArtifactStore, LocalSpace, MemoryBackend};
    use oast_daemon::clock::SystemClock;

    use super::*;
    use crate::shared_folder::{FolderGate, FolderKind};

    const RESTORED: &str = "demo.7.0000002a";

    #[test]
    fn only_a_take_over_gives_a_container_to_another_cluster() {
        let backend = MemoryBackend::default();
        let id = claim_account(&backend, "demo").unwrap();
        let refusals = [
            claim_account(&backend, RESTORED).unwrap_err(),
            verify_account(&backend, &id, RESTORED).unwrap_err(),
        ];
        for fault in refusals {
            assert_eq!(fault.state, FolderState::Foreign);
            assert!(fault.message.contains("cluster demo owns it"), "{fault}");
        }
        take_over_account(&backend, "another", RESTORED).unwrap_err();
        verify_account(&backend, &id, "demo").unwrap();

        assert_eq!(take_over_account(&backend, &id, RESTORED), Ok(true));
        assert_eq!(take_over_account(&backend, &id, RESTORED), Ok(false));
        verify_account(&backend, &id, RESTORED).unwrap();
        verify_account(&backend, &id, "demo").unwrap_err();
    }

    #[test]
    fn a_container_without_an_owner_is_refused_until_it_is_claimed() {
        let backend = MemoryBackend::default();
        let written = backend.put(ID_OBJECT, "5f\n".into(), WriteCondition::Always);
        written.unwrap();
        verify_account(&backend, "5f", "demo").unwrap_err();
        assert_eq!(claim_account(&backend, "demo").unwrap(), "5f");
    }

    #[tokio::test]
    async fn a_recheck_notices_a_take_over_at_once_and_closes_the_gate() {
        let backend = Arc::new(MemoryBackend::default());
        let id = claim_account(&*backend, "demo").unwrap();
        let gate = FolderGate::new(FolderKind::Artifacts, SystemClock::shared());
        gate.expect_account(Arc::<MemoryBackend>::clone(&backend), &id, "demo");
        gate.check().await.unwrap();
        take_over_account(&*backend, &id, RESTORED).unwrap();
        gate.recheck().await.unwrap_err();
        gate.check().await.unwrap_err();
        assert!(gate.is_account_refused());
        take_over_account(&*backend, &id, "demo").unwrap();
        gate.check().await.unwrap();
        assert!(!gate.is_account_refused());
    }

    #[test]
    fn a_take_over_ends_a_collection_that_has_begun() {
        let (backend, folder) = (
            Arc::new(MemoryBackend::default()),
            tempfile::tempdir().unwrap(),
        );
        let id = claim_account(&*backend, "demo").unwrap();
        let gate = FolderGate::new(FolderKind::Artifacts, SystemClock::shared());
        gate.expect_account(Arc::<MemoryBackend>::clone(&backend), &id, "demo");
        let local = LocalSpace::new(folder.path().to_str().unwrap());
        let store = ArtifactStore::on_backend(Arc::<MemoryBackend>::clone(&backend), &local);
        let store = store.unwrap().with_collection_guard(Arc::new(gate));
        store
            .put_bytes(b"only the restored farm needs this")
            .unwrap();
        // The owner changes while the collection reads its roots.
        let roots = |owner: &'static str| {
            let (backend, id) = (&backend, &id);
            std::iter::from_fn(move || {
                take_over_account(&**backend, id, owner).unwrap();
                None
            })
        };
        let later = SystemTime::UNIX_EPOCH + Duration::from_secs(1 << 33);
        store
            .collect(roots(RESTORED), later, Duration::ZERO)
            .unwrap_err();
        let collected = store.collect(roots("demo"), later, Duration::ZERO).unwrap();
        assert_eq!(collected.moved.files, 2);
        let refusal = store.purge(roots(RESTORED), later, None).unwrap_err();
        assert!(error_chain(&refusal).to_string().contains(RESTORED));
        assert_eq!(
            store
                .purge(roots("demo"), later, None)
                .unwrap()
                .removed
                .files,
            2
        );
    }
}
