//! Why a fleet's rollout policy does not admit a version.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::fleet::VersionRef;
use crate::names::{FleetName, RepositoryName};
use crate::units::TimeSpan;

/// A fleet's objection to a version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyObjection {
    /// The fleet that has the policy.
    pub fleet: FleetName,
    /// The version.
    pub version: VersionRef,
    /// The rule that the version does not meet.
    pub rule: UnmetRule,
}

/// A rule of a fleet's policy that a version does not meet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "rule")]
pub enum UnmetRule {
    /// It was built from uploaded files.
    Upload,
    /// It was made from a version that was built from uploaded files.
    UploadedParent {
        /// That version.
        parent: VersionRef,
    },
    /// It was built from a branch that the fleet does not accept.
    Branch {
        /// The version's branch.
        branch: String,
        /// The accepted globs.
        accepted: Vec<String>,
    },
    /// It was built from a Repository that the fleet does not accept.
    Repository {
        /// The version's Repository, if it has one.
        repository: Option<RepositoryName>,
        /// The accepted ones.
        accepted: Vec<RepositoryName>,
    },
    /// It was made from a version of a branch that is neither accepted nor the default one.
    ParentBranch {
        /// That version.
        parent: VersionRef,
        /// Its branch.
        branch: String,
    },
    /// It was made from a version of a Repository that is neither accepted nor its image's home.
    ParentRepository {
        /// That version.
        parent: VersionRef,
        /// Its Repository, if it has one.
        repository: Option<RepositoryName>,
    },
    /// It was made from another team's version that did not come from its image's default branch.
    SharedParent {
        /// That version.
        parent: VersionRef,
    },
    /// It was published before versions recorded their source.
    UnknownSource,
    /// The team has no fleet of the name in `after`.
    MissingFleet {
        /// The preceding fleet.
        on: FleetName,
    },
    /// The preceding fleet has not run it.
    NotRun {
        /// The preceding fleet.
        on: FleetName,
    },
    /// The preceding fleet is still rolling it out.
    RollingOut {
        /// The preceding fleet.
        on: FleetName,
    },
    /// The preceding fleet rolled it back.
    Rejected {
        /// The preceding fleet.
        on: FleetName,
    },
    /// The preceding fleet has not run it for long enough.
    TooShort {
        /// The preceding fleet.
        on: FleetName,
        /// The time that `after` requires.
        required: TimeSpan,
    },
    /// The same, and its time does not count now. Since cluster version 5.
    Unhealthy {
        /// The preceding fleet.
        on: FleetName,
        /// The time that `after` requires.
        required: TimeSpan,
    },
}

/// Stored text, in the reply to a channel move: replicas of all versions must produce the same
/// bytes.
impl fmt::Display for PolicyObjection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (fleet, version) = (&self.fleet, &self.version);
        write!(f, "the policy of fleet `{fleet}` excludes {version}: ")?;
        self.rule.fmt(f)
    }
}

impl fmt::Display for UnmetRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            UnmetRule::Upload => f.write_str("it was built from uploaded files; push a commit"),
            UnmetRule::UploadedParent { parent } => write!(
                f,
                "it contains {parent}, which was built from uploaded files; build that image from a commit"
            ),
            UnmetRule::Branch { branch, accepted } => write!(
                f,
                "it was built from branch `{branch}`; merge it into `{}`",
                accepted.join("` or `")
            ),
            UnmetRule::Repository {
                repository,
                accepted,
            } => {
                write!(
                    f,
                    "it was built from {}; ",
                    describe_repository(repository.as_ref())
                )?;
                let names: Vec<&str> = accepted.iter().map(RepositoryName::as_str).collect();
                if !names.is_empty() {
                    write!(f, "build it from `{}`, or ", names.join("` or `"))?;
                }
                f.write_str("list its repository in `sources.repositories`")
            }
            UnmetRule::ParentBranch { parent, branch } => write!(
                f,
                "it contains {parent}, which was built from branch `{branch}`; build that image \
                 from its default branch, then rebuild this one"
            ),
            UnmetRule::ParentRepository { parent, repository } => write!(
                f,
                "it contains {parent}, which was built from {}; build that image from the \
                 repository that published it first, or add its repository to \
                 `sources.repositories`",
                describe_repository(repository.as_ref())
            ),
            UnmetRule::SharedParent { parent } => write!(
                f,
                "it contains {parent}, which was not built from the default branch of that image's repository; ask its team for a version that was, then rebuild this one"
            ),
            UnmetRule::UnknownSource => f.write_str(
                "it was published before versions recorded their source; run its pipeline again",
            ),
            UnmetRule::MissingFleet { on } => write!(
                f,
                "`after` names fleet `{on}`, which the team does not have; create it or change the policy"
            ),
            UnmetRule::NotRun { on } => write!(
                f,
                "it has not run successfully on fleet `{on}`; roll it out there first"
            ),
            UnmetRule::RollingOut { on } => {
                write!(f, "its rollout to fleet `{on}` has not succeeded yet")
            }
            UnmetRule::Rejected { on } => write!(f, "fleet `{on}` rejected it"),
            UnmetRule::Unhealthy { on, required } => {
                write!(
                    f,
                    "fleet `{on}` is not healthy, and must run it healthily for {required}"
                )
            }
            UnmetRule::TooShort { on, required } => {
                write!(f, "it has not run on fleet `{on}` for {required}")
            }
        }
    }
}

fn describe_repository(repository: Option<&RepositoryName>) -> String {
    match repository {
        Some(name) => format!("repository `{name}`"),
        None => "an unregistered repository".to_owned(),
    }
}
