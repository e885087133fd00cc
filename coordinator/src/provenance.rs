//! The provenance signer: builds an image's provenance statement and signs it with the farm's key.
//!
//! ```text
//! worker reports a bake -> facts from the ledger (pure, [`bake_facts`]) -> statement
//!                       -> signature -> artifact store
//! ```
//!
//! Only members sign, because workers run untrusted code (docs/design/images.md#provenance). The
//! run, commit, pipeline, lease and layers come from the ledger; the result digests come from the
//! lease holder's report. The same bake gives the same bytes, so signing is idempotent.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::sync::Arc;

use oast_artifacts::{ArtifactStore, Digest, StoreError};
use oast_attest::dsse;
use oast_attest::hash::sha256_hex;
use oast_attest::key::SigningKey;
use oast_attest::provenance::{
    BuildMetadata, BuilderIdentity, CYCLONEDX, DISK, ProvenanceStatement, ResourceDescriptor,
    RunDetails, SPDX,
};
use oast_daemon::secret::redact_urls;
use oast_ledger::state::Ledger;
use oast_model::audit::SealPayload;
use oast_model::bake::{BakedImage, CachedLayer, ENGINE_VERSION};
use oast_model::codec;
use oast_model::ids::LeaseToken;
use oast_model::names::WorkerName;
use oast_model::pipeline::StageName;
use oast_model::task::{RunOrigin, Task, TaskOwner};
use serde::Deserialize;
use serde_json::{Value, json};

/// The first cluster version in which images have SBOMs and provenance.
pub const SINCE: u32 = 2;
/// The algorithm name for an artifact store address: blake3 of a blob's chunk list.
const ADDRESS: &str = "oastBlob";
/// Maximum SBOM size.
pub const SBOM_MAX: u64 = 64 << 20;
/// A layer's record is a few short fields.
const RECORD_MAX: u64 = 64 << 10;

/// Supplies the farm's current signing key.
pub trait SigningKeySource: Debug + Send + Sync {
    /// The key, or why this member cannot use it. Blocks if the key is still in a file.
    fn signing_key(&self) -> Result<Arc<SigningKey>, String>;
}

/// A failure to sign an image's provenance.
#[derive(Debug, thiserror::Error)]
pub enum ProvenanceError {
    /// An artifact store error.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// A layer's record is malformed.
    #[error("layer {0} of the image has no readable record")]
    Layer(Digest),
    /// This member cannot use the signing key.
    #[error("{0}")]
    Key(String),
}

/// Signs with the farm's key.
#[derive(Clone, Debug)]
pub struct ProvenanceSigner {
    keys: Arc<dyn SigningKeySource>,
    store: ArtifactStore,
}

impl ProvenanceSigner {
    /// Creates a signer that stores its documents in `store`.
    pub fn new(keys: Arc<dyn SigningKeySource>, store: ArtifactStore) -> ProvenanceSigner {
        ProvenanceSigner { keys, store }
    }

    /// Signs the current head of the audit log and returns the envelope as JSON.
    ///
    /// # Errors
    /// [`ProvenanceError::Key`].
    pub fn sign(&self, sealed: &SealPayload) -> Result<String, ProvenanceError> {
        let key = self.keys.signing_key().map_err(ProvenanceError::Key)?;
        let payload = serde_json::to_vec(sealed).expect("numbers and texts are always JSON");
        let envelope = dsse::sign_statement(&key, &payload);
        Ok(String::from_utf8_lossy(&envelope.to_json()).into_owned())
    }

    /// Signs and stores an image's provenance, and returns its address. Blocks.
    ///
    /// # Errors
    /// [`ProvenanceError`].
    pub fn sign_provenance(
        &self,
        case: BakeFacts,
        image: &BakedImage,
    ) -> Result<Digest, ProvenanceError> {
        let mut subject = vec![ResourceDescriptor::new(DISK, "blake3", image.disk_digest)];
        let bills = image.bills.iter();
        let bills: Vec<(&str, Digest)> = bills
            .flat_map(|bills| [(CYCLONEDX, bills.cyclonedx), (SPDX, bills.spdx)])
            .collect();
        // One after the other, each would cost two round trips to an account.
        let blob_limits: Vec<(Digest, u64)> = (bills.iter().map(|(_, blob)| (*blob, SBOM_MAX)))
            .chain(case.layers.iter().map(|(blob, _)| (*blob, RECORD_MAX)))
            .chain(
                case.stage_layers
                    .iter()
                    .map(|step| (step.layer.manifest, RECORD_MAX)),
            )
            .collect();
        let addresses = blob_limits.iter().map(|(blob, _)| *blob);
        let read: BTreeMap<Digest, Vec<u8>> = addresses
            .zip(self.store.read_blobs(&blob_limits)?)
            .collect();
        for (name, blob) in bills {
            subject.push(ResourceDescriptor::new(
                name,
                "sha256",
                sha256_hex(&read[&blob]),
            ));
        }
        let mut dependencies = case.dependencies;
        for (place, (address, known)) in (1..).zip(case.layers) {
            let mut layer =
                Self::layer(&format!("layer {place}"), address, &read[&address], known)?;
            if place <= case.shared_layers {
                layer.annotations.remove("inputs");
            }
            dependencies.push(layer);
        }
        for step in case.stage_layers {
            let place = format!("step {}", step.number);
            let address = step.layer.manifest;
            let mut layer = Self::layer(&place, address, &read[&address], Some(step.layer))?;
            if step.is_other_image {
                layer.annotations.remove("inputs");
            }
            layer
                .annotations
                .insert("stage".to_owned(), step.stage.into());
            dependencies.push(layer);
        }
        let statement = ProvenanceStatement::new(
            subject,
            case.external,
            case.internal,
            dependencies,
            case.details,
        );
        let key = self.keys.signing_key().map_err(ProvenanceError::Key)?;
        let envelope = dsse::sign_statement(&key, &statement.to_json());
        Ok(self.store.put_bytes(&envelope.to_json())?.blob)
    }

    fn layer(
        place: &str,
        address: Digest,
        record: &[u8],
        cached_layer: Option<CachedLayer>,
    ) -> Result<ResourceDescriptor, ProvenanceError> {
        let record: LayerSummary =
            serde_json::from_slice(record).map_err(|_| ProvenanceError::Layer(address))?;
        let title = cached_layer.as_ref().map(|layer| layer.title.as_str());
        let mut layer = ResourceDescriptor::new(
            &format!("{place}: {}", title.unwrap_or("of unknown title")),
            ADDRESS,
            address,
        );
        layer.uri = format!("oast://layer/{}", record.key);
        if !record.inputs.is_empty() {
            layer
                .annotations
                .insert("inputs".to_owned(), json!(record.inputs));
        }
        if let Some(cached_layer) = cached_layer {
            layer
                .annotations
                .insert("worker".to_owned(), cached_layer.worker.as_str().into());
        }
        Ok(layer)
    }
}

/// The fields of a layer's record that this module reads.
#[derive(Deserialize)]
struct LayerSummary {
    key: Digest,
    #[serde(default)]
    inputs: BTreeMap<String, String>,
    #[serde(default)]
    parts: BTreeMap<String, String>,
}

/// The named parts of a layer's key. Empty if its record is missing or predates them.
pub fn layer_key_parts(store: &ArtifactStore, address: Digest) -> BTreeMap<String, String> {
    let record = store.read_blob(address, RECORD_MAX).ok();
    let record = record.and_then(|bytes| serde_json::from_slice::<LayerSummary>(&bytes).ok());
    record.map(|record| record.parts).unwrap_or_default()
}

/// The ledger's data about a bake.
#[derive(Debug)]
pub struct BakeFacts {
    external: BTreeMap<String, Value>,
    internal: BTreeMap<String, Value>,
    dependencies: Vec<ResourceDescriptor>,
    /// Addresses of the image's layers, the base first, with their records.
    layers: Vec<(Digest, Option<CachedLayer>)>,
    stage_layers: Vec<StageLayer>,
    /// How many of them another team has built, whose inputs are private.
    shared_layers: usize,
    details: RunDetails,
}

/// Collects the ledger's data about the bake under a lease. None if that worker holds no such
/// lease, in which case nothing can be published.
pub fn bake_facts(
    ledger: &Ledger,
    token: LeaseToken,
    worker: &WorkerName,
    image: &BakedImage,
) -> Option<BakeFacts> {
    let lease = ledger
        .leases()
        .get(&token)
        .filter(|lease| lease.worker == *worker)?;
    let task = ledger.tasks().get(&lease.task)?;
    let TaskOwner::Run(id) = task.owner else {
        return None;
    };
    let run = ledger.runs().get(&id)?;
    let farm = &ledger.farm().name;

    let mut external: BTreeMap<String, Value> = BTreeMap::new();
    let mut dependencies = Vec::new();
    match &run.origin {
        RunOrigin::Git {
            url,
            branch,
            commit,
            ..
        } => {
            let url = redact_urls(url).into_owned();
            let mut source = ResourceDescriptor::new("source", "gitCommit", commit);
            let full_ref = run.origin.full_ref();
            source.uri = format!("git+{url}@{}", full_ref.as_ref().unwrap_or(commit));
            dependencies.push(source);
            external.insert("repository".to_owned(), url.into());
            external.insert("branch".to_owned(), branch.as_str().into());
            external.insert("commit".to_owned(), commit.as_str().into());
        }
        RunOrigin::Upload { commit, dirty, .. } => {
            external.insert("upload".to_owned(), true.into());
            external.insert("commit".to_owned(), json!(commit));
            external.insert("dirty".to_owned(), (*dirty).into());
        }
    }
    external.insert("path".to_owned(), run.path.as_str().into());
    external.insert("inputs".to_owned(), json!(run.inputs));
    if let Some(tree) = run.tree() {
        dependencies.push(ResourceDescriptor::new("tree", ADDRESS, tree));
    }
    if let Some(pipeline) = &run.pipeline {
        let revision = Digest::of(&codec::encode(pipeline));
        external.insert("image".to_owned(), pipeline.publish.image.as_str().into());
        external.insert("base".to_owned(), image.base.as_str().into());
        external.insert("arch".to_owned(), image.arch.as_str().into());
        dependencies.push(ResourceDescriptor::new("pipeline", "blake3", revision));
    }
    for (reference, digest) in &task.pins {
        let digits = digest.trim_start_matches("sha256:");
        let mut pinned = ResourceDescriptor::new("registry image", "sha256", digits);
        pinned.uri = format!("oci://{reference}");
        dependencies.push(pinned);
    }
    let internal = [
        ("team", json!(run.team.as_str())),
        ("worker", json!(worker.as_str())),
        ("incarnation", json!(lease.incarnation)),
        ("engine", json!(ENGINE_VERSION)),
        ("startedBy", json!(run.started_by)),
        ("cause", json!(run.cause)),
    ];
    let layers = image.layers.iter().map(|address| {
        let mut finished = task.finished_in(None).chain(task.finished_layers());
        (
            *address,
            finished.find(|layer| layer.manifest == *address).cloned(),
        )
    });
    let granted = task.attempts.iter().find(|attempt| attempt.token == token);
    Some(BakeFacts {
        external,
        internal: internal
            .into_iter()
            .map(|(key, value)| (key.to_owned(), value))
            .collect(),
        dependencies,
        layers: layers.collect(),
        stage_layers: stage_layers(task),
        shared_layers: ledger.shared_layer_count(task, image),
        details: RunDetails {
            builder: BuilderIdentity {
                id: format!("oast://{farm}"),
                version: [("oast".to_owned(), env!("CARGO_PKG_VERSION").to_owned())].into(),
            },
            metadata: BuildMetadata {
                invocation_id: format!("oast://{farm}/{id}/{}/{token}", task.id),
                started_on: granted.map(|attempt| attempt.granted_at.to_string()),
            },
        },
    })
}

/// A layer that a step added to a stage.
#[derive(Debug)]
struct StageLayer {
    number: usize,
    stage: StageName,
    layer: CachedLayer,
    /// It is the top of an image, whose inputs may be another team's.
    is_other_image: bool,
}

fn stage_layers(task: &Task) -> Vec<StageLayer> {
    let (mut stages, mut manifests) = (BTreeSet::new(), BTreeSet::new());
    let layers = task.steps.iter().enumerate().filter_map(|(number, step)| {
        let (stage, layer) = (step.stage.as_ref()?, step.layer()?);
        let is_base = stages.insert(stage);
        // A setting repeats the layer before it, and a stage that of the stage below.
        manifests.insert(layer.manifest).then(|| StageLayer {
            number,
            stage: stage.clone(),
            layer: layer.clone(),
            is_other_image: is_base && step.reads.is_some(),
        })
    });
    layers.collect()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    fn store(folder: &Path) -> ArtifactStore {
        ArtifactStore::open(camino::Utf8Path::from_path(folder).expect("text")).expect("a store")
    }

    impl SigningKeySource for Arc<SigningKey> {
        fn signing_key(&self) -> Result<Arc<SigningKey>, String> {
            Ok(self.clone())
        }
    }

    /// The statement names the disk, the SBOMs by their own hash and each layer with what entered
    /// its key; signed once more it is the same document.
    #[test]
    fn provenance_names_the_disk_the_sboms_and_every_layer() {
        let folder = tempfile::tempdir().expect("a folder");
        let store = store(folder.path());
        let pem = SigningKey::generate().expect("random bytes");
        let farm_key = Arc::new(SigningKey::read(&pem).expect("a key"));
        let provenance_signer = ProvenanceSigner::new(Arc::new(farm_key.clone()), store.clone());
        let put = |bytes: &[u8]| store.put_bytes(bytes).expect("stored").blob;
        let key = Digest::of(b"key");
        let record = json!({"key": key, "index": key, "inputs": {"packageIndices": "00ff"}});
        let layer = put(record.to_string().as_bytes());
        let image = BakedImage {
            base: "debian-12".into(),
            containers: Default::default(),
            arch: oast_model::pipeline::Arch::Amd64,
            layers: vec![layer],
            disk: Digest::of(b"address"),
            disk_size: 1,
            disk_digest: Digest::of(b"disk"),
            packages: Digest::of(b"packages"),
            package_count: 1,
            bills: Some(oast_model::bake::SbomDigests {
                cyclonedx: put(b"cyclonedx"),
                spdx: put(b"spdx"),
            }),
            provenance: None,
            scans: Vec::new(),
            ancestry: None,
            kernel_args: Vec::new(),
            azure: None,
        };
        let case = |layers| BakeFacts {
            external: BTreeMap::new(),
            internal: BTreeMap::new(),
            dependencies: vec![ResourceDescriptor::new("source", "gitCommit", "ab")],
            layers,
            shared_layers: 0,
            stage_layers: Vec::new(),
            details: RunDetails {
                builder: BuilderIdentity {
                    id: "oast://acme".into(),
                    version: BTreeMap::new(),
                },
                metadata: BuildMetadata::default(),
            },
        };
        let sign_provenance = |layers| provenance_signer.sign_provenance(case(layers), &image);
        let address = sign_provenance(vec![(layer, None)]).expect("signed");
        assert_eq!(
            sign_provenance(vec![(layer, None)]).expect("signed"),
            address
        );
        let envelope = store.read_blob(address, SBOM_MAX).expect("stored");
        let proof = oast_attest::verify::verify(oast_attest::verify::ImageEvidence {
            envelope: &envelope,
            key: &farm_key.public(),
            disk: Some(&Digest::of(b"disk").to_string()),
            bills: &[(CYCLONEDX, b"cyclonedx"), (SPDX, b"spdx")],
        });
        let statement = proof.expect("all of it holds").statement;
        let inputs = &statement.predicate.build_definition.resolved_dependencies;
        assert_eq!(inputs.len(), 2);
        assert_eq!(inputs[1].uri, format!("oast://layer/{key}"));
        assert_eq!(inputs[1].annotations["inputs"]["packageIndices"], "00ff");

        let foreign = put(b"no record");
        assert!(matches!(
            sign_provenance(vec![(foreign, None)]),
            Err(ProvenanceError::Layer(_))
        ));
        assert!(matches!(
            sign_provenance(vec![(Digest::of(b"gone"), None)]),
            Err(ProvenanceError::Store(_))
        ));
    }
}
