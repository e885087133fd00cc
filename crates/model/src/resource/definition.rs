//! The kinds of resource, and the document that wraps each one.

use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::{FleetSpec, RepositorySpec, TeamSpec};
use crate::format::*;
use crate::names::TeamName;
use crate::pipeline::ApiVersion;

/// A record that `oast apply` creates.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, UsesFeatures)]
#[serde(rename_all = "snake_case")]
pub enum Resource {
    /// A fleet of instances.
    Fleet(FleetSpec),
    /// A watched Git repository.
    Repository(RepositorySpec),
    /// A team.
    Team(TeamSpec),
}

impl Resource {
    /// Returns the kind of resource.
    pub const fn kind(&self) -> ResourceKind {
        match self {
            Self::Fleet(_) => ResourceKind::Fleet,
            Self::Repository(_) => ResourceKind::Repository,
            Self::Team(_) => ResourceKind::Team,
        }
    }

    /// Returns the name, which is unique within the kind and the team.
    pub fn name(&self) -> &str {
        match self {
            Self::Fleet(fleet) => fleet.name.as_str(),
            Self::Repository(repository) => repository.name.as_str(),
            Self::Team(team) => team.name.as_str(),
        }
    }

    /// Returns the owning team. A team owns itself.
    pub const fn team(&self) -> &TeamName {
        match self {
            Self::Fleet(fleet) => &fleet.team,
            Self::Repository(repository) => &repository.team,
            Self::Team(team) => &team.name,
        }
    }
}

/// The kind of a resource.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, FileKeyword,
)]
#[serde(rename_all = "snake_case")]
#[keys(what = "a resource kind")]
pub enum ResourceKind {
    /// A fleet of instances.
    #[key(name = "Fleet")]
    Fleet,
    /// A watched Git repository.
    #[key(name = "Repository")]
    Repository,
    /// A team.
    #[key(name = "Team")]
    Team,
}

/// A resource, created with `oast apply -f FILE`. Separate several resources with `---`.
#[derive(FileKeys)]
#[keys(
    what = "a resource",
    stores = Resource,
    hint("metadata", "put the name at the top level: `name: ...`"),
    hint(
        "bake rollout triggers publish",
        "this is a pipeline key; commit pipelines to a repository instead of applying them"
    ),
)]
pub(super) struct ResourceDocument {
    /// Version of the file format.
    api_version: ApiVersion,
    /// Kind of resource.
    kind: ResourceKind,
    /// Name of the resource: lowercase letters, digits and hyphens.
    #[key(TextRule::Any, read = read_name(kind), extend = pattern_schema(SCOPED_NAME_PATTERN))]
    name: String,
    /// Settings of the resource. The keys depend on `kind`.
    #[key(read = read_spec(kind, name.clone()), print = print_spec, schema = json!({}))]
    spec: Resource,
}

impl ResourceDocument {
    fn from_stored(resource: &Resource) -> Self {
        Self {
            api_version: ApiVersion::V1,
            kind: resource.kind(),
            name: resource.name().to_owned(),
            spec: resource.clone(),
        }
    }

    fn into_stored(self) -> Option<Resource> {
        Some(self.spec)
    }
}

fn read_name(
    reader: &mut DocumentReader,
    node: &YamlNode,
    kind: Option<ResourceKind>,
) -> Option<String> {
    let what = format!("a {}'s name", kind?.as_str().to_ascii_lowercase());
    let name = match kind? {
        ResourceKind::Fleet | ResourceKind::Repository => reader.scoped_name(node, &what),
        ResourceKind::Team => reader.name(node, &what),
    };
    name.map(str::to_owned)
}

fn read_spec(
    reader: &mut DocumentReader,
    node: &YamlNode,
    kind: Option<ResourceKind>,
    name: Option<String>,
) -> Option<Resource> {
    reader.resource_name = name;
    Some(match kind? {
        ResourceKind::Fleet => Resource::Fleet(FleetSpec::FORMAT.read(reader, node)?),
        ResourceKind::Repository => {
            Resource::Repository(RepositorySpec::FORMAT.read(reader, node)?)
        }
        ResourceKind::Team => Resource::Team(TeamSpec::FORMAT.read(reader, node)?),
    })
}

fn print_spec(resource: &Resource) -> JsonValue {
    match resource {
        Resource::Fleet(fleet) => FleetSpec::FORMAT.print(fleet),
        Resource::Repository(repository) => RepositorySpec::FORMAT.print(repository),
        Resource::Team(team) => TeamSpec::FORMAT.print(team),
    }
}

/// Returns the resource's name, which is written outside `spec` but stored inside it.
pub(super) fn document_name<T: FromStr>(reader: &mut DocumentReader, _: &YamlNode) -> Option<T> {
    reader.resource_name.as_ref()?.parse().ok()
}
