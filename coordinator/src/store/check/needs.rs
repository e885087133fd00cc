//! What the ledger needs from the store, and on whose behalf.

use std::collections::BTreeMap;
use std::fmt;

use oast_artifacts::Digest;
use oast_ledger::state::Ledger;
use oast_model::artifact::ArtifactRef;
use oast_model::fleet::VersionRef;
use oast_model::ids::RunId;

/// Something that cannot be used without its artifacts.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum StoreUser {
    /// A published version.
    Version(VersionRef),
    /// The packs of a hosted repository.
    Repository(String),
    /// An LFS object of a hosted repository.
    LfsObject {
        /// The repository.
        repository: String,
        /// The object's SHA-256.
        oid: String,
    },
    /// An open run.
    Run(RunId),
    /// The cached layer with this address.
    Layer(Digest),
}

impl StoreUser {
    /// What it is, as one word.
    pub fn kind(&self) -> &'static str {
        match self {
            StoreUser::Version(_) => "version",
            StoreUser::Repository(_) => "repository",
            StoreUser::LfsObject { .. } => "lfs-object",
            StoreUser::Run(_) => "run",
            StoreUser::Layer(_) => "layer",
        }
    }

    /// The name by which commands know it.
    pub fn name(&self) -> String {
        match self {
            StoreUser::Version(version) => version.to_string(),
            StoreUser::Repository(name) => name.clone(),
            StoreUser::LfsObject { repository, oid } => format!("{oid} of {repository}"),
            StoreUser::Run(run) => run.to_string(),
            StoreUser::Layer(address) => address.to_string(),
        }
    }
}

impl fmt::Display for StoreUser {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.kind(), self.name())
    }
}

/// The artifacts of each user.
pub type StoreNeeds = BTreeMap<StoreUser, Vec<ArtifactRef>>;

/// Everything that must be in the store. Finished runs need nothing, because their files expire.
pub fn needed_artifacts(ledger: &Ledger) -> StoreNeeds {
    let mut needs = StoreNeeds::new();
    for (name, version) in ledger.versions().iter() {
        let artifacts = version.image.artifacts().collect();
        needs.insert(StoreUser::Version(name.clone()), artifacts);
    }
    for (name, record) in ledger.hosted_records().iter() {
        let packs = record.packs.iter().map(|pack| ArtifactRef::Blob(pack.blob));
        needs.insert(StoreUser::Repository(name.clone()), packs.collect());
        for (oid, object) in ledger.lfs_objects_of(name) {
            let (repository, oid) = (name.clone(), oid.to_owned());
            let artifacts = vec![ArtifactRef::Blob(object.blob)];
            needs.insert(StoreUser::LfsObject { repository, oid }, artifacts);
        }
    }
    for (id, run) in ledger.runs().iter() {
        let image = run.image().into_iter().flat_map(|image| image.artifacts());
        let artifacts = image.chain(run.tree().map(ArtifactRef::Tree)).collect();
        needs.insert(StoreUser::Run(*id), artifacts);
    }
    for (_, layer) in ledger.layers().iter() {
        let artifacts = vec![ArtifactRef::Layer(layer.manifest)];
        needs.insert(StoreUser::Layer(layer.manifest), artifacts);
    }
    needs
}
