//! The farms of released versions in `testdata/released/`. `cargo xtask record farm` records one
//! with the release's binary, and `tests/released.rs` continues it with this one.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::need;
use crate::small;

pub mod renamed;
pub mod service;
pub mod users;

/// A released version whose farm is recorded.
#[derive(Clone, Copy, Debug)]
pub struct Release {
    /// Its commit, which names the recording.
    pub commit: &'static str,
    /// The cluster version at which the farm is held.
    pub cluster_version: u32,
}

/// Release 0.1.0.
pub const V0_1_0: Release = Release {
    commit: "d927742",
    cluster_version: 2,
};
/// Release 0.1.1.
pub const V0_1_1: Release = Release {
    commit: "4a00c18",
    cluster_version: 3,
};
/// Release 0.2.0.
pub const V0_2_0: Release = Release {
    commit: "6baa054e",
    cluster_version: 4,
};

impl Release {
    /// The path of its recording.
    #[must_use]
    pub fn archive(self) -> PathBuf {
        let folder = need::workspace().join("tests/testdata/released");
        folder.join(format!("{}.tar.zst", self.commit))
    }
}

/// Whether a farm of this cluster version has users, an audit log and encrypted secrets.
#[must_use]
pub fn has_access_control(cluster_version: u32) -> bool {
    cluster_version >= V0_1_1.cluster_version
}

/// Whether a farm of this cluster version has settings, hooks, complete backups, and its secrets in
/// the ledger.
#[must_use]
pub fn has_services(cluster_version: u32) -> bool {
    cluster_version >= V0_2_0.cluster_version
}

/// The folder with a complete backup, in farms that have one.
pub const BACKUP: &str = "backup";
/// The export of the audit log, in farms that have one.
pub const AUDIT_EXPORT: &str = "audit.jsonl";
/// Who owns everything, see [`crate::documents::TEAM`].
pub const TEAM: &str = "demo";
/// Name of repository, pipeline and image.
pub const IMAGE: &str = "web";
/// The fleet, of [`COUNT`] instances.
pub const FLEET: &str = "web-prod";
/// Its instances.
pub const COUNT: u32 = 3;
/// A secret's name and value.
pub const SECRET: (&str, &str) = ("password", "correct horse battery staple");
/// Somebody who may look, and whose token is among the farm's.
pub const VIEWER: &str = "ann";
/// What the farm showed, in [`Shown`].
pub const SHOWN: &str = "shown.json";
/// Snapshots that an operator saved: between the two rollouts, and at the end.
pub const SAVED: [&str; 2] = ["early.oast", "late.oast"];

/// A command and the JSON that it printed.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Shown {
    /// What was typed behind `oast`.
    pub words: Vec<String>,
    /// What it printed.
    pub said: Value,
}

/// The hosted repository.
#[must_use]
pub fn repository() -> String {
    format!(
        "apiVersion: oast/v1\nkind: Repository\nname: {IMAGE}\nspec:\n  team: {TEAM}\n  url: farm:{IMAGE}\n"
    )
}

/// A pipeline with a step that needs the secret. It is another step for each `mark`.
#[must_use]
pub fn pipeline(mark: &str, rollout: &str) -> String {
    let (name, value) = SECRET;
    let steps = format!(
        "    - run: {{ command: \"write /etc/mark {mark}\\nknow PASSWORD {}\", network: none }}\n      \
         secrets: [{{ name: {name}, env: PASSWORD }}]\n",
        small::hash(value)
    );
    let rest = format!("triggers: [{{ git: {{ branches: [main] }} }}]\n{rollout}");
    small::pipeline(TEAM, IMAGE, &steps, &rest)
}

/// A rollout to [`FLEET`], one instance after the other.
#[must_use]
pub fn rollout(soak: &str) -> String {
    format!(
        "rollout:\n  - fleet: {FLEET}\n    strategy: {{ canary: 1, batch: 1, maxUnavailable: 1, soak: {soak}, healthyDeadline: 1m }}\n"
    )
}
