//! Image provenance: SLSA provenance v1 in an in-toto statement v1.
//!
//! Field names follow the specifications. docs/reference/images.md defines the `buildType`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

const STATEMENT: &str = "https://in-toto.io/Statement/v1";
const PREDICATE: &str = "https://slsa.dev/provenance/v1";
/// The kind of build that [`ProvenanceStatement::new`] describes.
pub const BUILD_TYPE: &str = "oast://build/disk/v1";
/// Name of the subject that is the raw disk.
pub const DISK: &str = "disk.raw";
/// Subject names of the SBOMs.
pub const CYCLONEDX: &str = "sbom.cdx.json";
/// See [`CYCLONEDX`].
pub const SPDX: &str = "sbom.spdx.json";

/// Digests by algorithm, in hexadecimal.
pub type DigestSet = BTreeMap<String, String>;

/// An artifact and its digests.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ResourceDescriptor {
    /// A human-readable name.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// The artifact's origin.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub uri: String,
    /// Digests of its content.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub digest: DigestSet,
    /// Additional metadata.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, Value>,
}

impl ResourceDescriptor {
    /// Creates a descriptor with one digest.
    pub fn new(name: &str, algorithm: &str, digest: impl ToString) -> ResourceDescriptor {
        ResourceDescriptor {
            name: name.to_owned(),
            digest: [(algorithm.to_owned(), digest.to_string())].into(),
            ..ResourceDescriptor::default()
        }
    }
}

/// An in-toto statement: a claim about its subjects.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ProvenanceStatement {
    #[serde(rename = "_type")]
    kind: String,
    /// The outputs: the disk and its SBOMs.
    pub subject: Vec<ResourceDescriptor>,
    predicate_type: String,
    /// How the subjects were built.
    pub predicate: SlsaPredicate,
}

/// SLSA's provenance.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SlsaPredicate {
    /// The build's inputs.
    pub build_definition: BuildDefinition,
    /// Details of the build's execution.
    pub run_details: RunDetails,
}

/// The inputs of a build.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BuildDefinition {
    build_type: String,
    /// Parameters chosen by the requester: repository, commit, pipeline and inputs.
    pub external_parameters: BTreeMap<String, Value>,
    /// Parameters chosen by the farm: worker, engine and trust.
    #[serde(default)]
    pub internal_parameters: BTreeMap<String, Value>,
    /// Every input with its digest, including the layers.
    #[serde(default)]
    pub resolved_dependencies: Vec<ResourceDescriptor>,
}

/// Details of a build's execution.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunDetails {
    /// The builder that attests to the result.
    pub builder: BuilderIdentity,
    /// Identifies the run.
    #[serde(default)]
    pub metadata: BuildMetadata,
}

/// The identity of the attesting builder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BuilderIdentity {
    /// `oast://FARM`.
    pub id: String,
    /// Versions of the builder's components.
    #[serde(default)]
    pub version: BTreeMap<String, String>,
}

/// Identifies the run that performed a build.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BuildMetadata {
    /// Run, task and lease.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub invocation_id: String,
    /// RFC 3339.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub started_on: Option<String>,
}

/// The payload is not the expected provenance statement.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StatementError {
    /// The payload is not a well-formed statement.
    #[error("the signed payload is not an in-toto statement: {0}")]
    Form(String),
    /// A statement of another kind.
    #[error("the signed payload is {0}, not SLSA provenance v1 for a disk")]
    Kind(String),
}

impl ProvenanceStatement {
    /// Creates a statement that `subject` was built from these parameters and dependencies.
    pub fn new(
        subject: Vec<ResourceDescriptor>,
        external_parameters: BTreeMap<String, Value>,
        internal_parameters: BTreeMap<String, Value>,
        resolved_dependencies: Vec<ResourceDescriptor>,
        run_details: RunDetails,
    ) -> ProvenanceStatement {
        ProvenanceStatement {
            kind: STATEMENT.to_owned(),
            subject,
            predicate_type: PREDICATE.to_owned(),
            predicate: SlsaPredicate {
                build_definition: BuildDefinition {
                    build_type: BUILD_TYPE.to_owned(),
                    external_parameters,
                    internal_parameters,
                    resolved_dependencies,
                },
                run_details,
            },
        }
    }

    /// The bytes that are signed.
    pub fn to_json(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("a statement has text keys only")
    }

    /// Parses a signed payload.
    ///
    /// # Errors
    /// [`StatementError`].
    pub fn read(payload: &[u8]) -> Result<ProvenanceStatement, StatementError> {
        let statement: ProvenanceStatement =
            serde_json::from_slice(payload).map_err(|err| StatementError::Form(err.to_string()))?;
        let build = &statement.predicate.build_definition.build_type;
        for (is, wanted) in [
            (&statement.kind, STATEMENT),
            (&statement.predicate_type, PREDICATE),
            (build, BUILD_TYPE),
        ] {
            if is != wanted {
                return Err(StatementError::Kind(is.clone()));
            }
        }
        Ok(statement)
    }

    /// A digest of a subject.
    pub fn digest(&self, name: &str, algorithm: &str) -> Option<&str> {
        let subject = self.subject.iter().find(|subject| subject.name == name)?;
        subject.digest.get(algorithm).map(String::as_str)
    }
}
