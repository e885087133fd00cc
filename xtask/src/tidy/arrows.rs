//! Checks the allowed dependencies between crates, as shown in ARCHITECTURE.md, against the
//! manifests.

use anyhow::Result;

use crate::command::{capture_stdout, cargo_command};
use crate::problem::TidyProblem;
use crate::workspace::CargoWorkspace;

/// Each workspace crate and the workspace crates that it may depend on. Dependencies point only
/// downwards; coordinator and worker meet only in proto and model.
const ARROWS: &[(&str, &[&str])] = &[
    ("oast-model-derive", &[]),
    ("oast-model", &["oast-types", "oast-model-derive"]),
    ("oast-ledger", &["oast-model"]),
    ("oast-proto", &[]),
    ("oast-artifacts", &["oast-platform", "oast-types"]),
    ("oast-attest", &[]),
    ("oast-guest-protocol", &[]),
    ("oast-guest", &["oast-guest-protocol"]),
    ("oast-guest-binary", &[]),
    ("oast-http", &["oast-daemon"]),
    ("oast-git-host", &["oast-model", "oast-daemon", "oast-http"]),
    ("oast-registry", &["oast-daemon", "oast-http"]),
    (
        "oast-outbox",
        &["oast-daemon", "oast-http", "oast-proto", "oast-types"],
    ),
    ("oast-tls", &["oast-platform", "oast-daemon", "oast-types"]),
    ("oast-server", &["oast-daemon", "oast-tls", "oast-types"]),
    ("oast-types", &[]),
    ("oast-daemon", &["oast-types"]),
    (
        "oast-identity",
        &[
            "oast-oidc",
            "oast-http",
            "oast-daemon",
            "oast-ledger",
            "oast-model",
        ],
    ),
    (
        "oast-replication",
        &["oast-tls", "oast-types", "oast-daemon", "oast-proto"],
    ),
    (
        "oast-sandbox",
        &["oast-platform", "oast-http", "oast-daemon"],
    ),
    (
        "oast-debian",
        &[
            "oast-http",
            "oast-types",
            "oast-artifacts",
            "oast-daemon",
            "oast-sandbox",
        ],
    ),
    (
        "oast-disk",
        &[
            "oast-platform",
            "oast-disk-format",
            "oast-types",
            "oast-sandbox",
            "oast-artifacts",
            "oast-attest",
            "oast-daemon",
            "oast-model",
        ],
    ),
    (
        "oast-local-cloud",
        &[
            "oast-guest-protocol",
            "oast-http",
            "oast-server",
            "oast-artifacts",
            "oast-daemon",
            "oast-debian",
            "oast-disk",
            "oast-proto",
            "oast-sandbox",
        ],
    ),
    // The tests use the daemon crate to detect the machine's capabilities.
    ("oast-packer", &["oast-daemon", "oast-model"]),
    ("oast-dockerfile", &["oast-model"]),
    (
        "oast-coordinator",
        &[
            "oast-disk-format",
            "oast-oidc",
            "oast-disk",
            "oast-outbox",
            "oast-git-host",
            "oast-http",
            "oast-guest-protocol",
            "oast-server",
            "oast-tls",
            "oast-replication",
            "oast-proto",
            "oast-artifacts",
            "oast-attest",
            "oast-daemon",
            "oast-identity",
            "oast-ledger",
            "oast-model",
        ],
    ),
    (
        "oast-worker",
        &[
            "oast-platform",
            "oast-disk-format",
            "oast-dockerfile",
            "oast-registry",
            "oast-guest-protocol",
            "oast-http",
            "oast-server",
            "oast-tls",
            "oast-debian",
            "oast-disk",
            "oast-local-cloud",
            "oast-sandbox",
            "oast-proto",
            "oast-artifacts",
            "oast-attest",
            "oast-daemon",
            "oast-model",
            "oast-packer",
        ],
    ),
    (
        "oast-azure-farm",
        &[
            "oast-disk-format",
            "oast-registry",
            // A test pulls from the simulated registry.
            "oast-http",
            "oast-sandbox",
            "oast-outbox",
            "oast-disk",
            "oast-azure",
            "oast-azure-sim",
            "oast-guest-protocol",
            "oast-tls",
            "oast-worker",
            "oast-proto",
            "oast-artifacts",
            "oast-daemon",
            "oast-model",
            // A test bakes a translated template.
            "oast-packer",
        ],
    ),
    (
        "oast",
        &[
            "oast-client",
            "oast-platform",
            "oast-guest-binary",
            "oast-outbox",
            "oast-http",
            "oast-tls",
            "oast-local-cloud",
            "oast-replication",
            "oast-sandbox",
            "oast-azure-farm",
            "oast-coordinator",
            "oast-worker",
            "oast-proto",
            "oast-artifacts",
            "oast-daemon",
            "oast-ledger",
            "oast-model",
            "oast-packer",
        ],
    ),
    (
        "oast-tests",
        &[
            "oast-http",
            "oast-git-host",
            "oast-registry",
            "oast-guest-protocol",
            "oast-local-cloud",
            "oast-sandbox",
            "oast-tls",
            "oast-replication",
            "oast-azure-sim",
            "oast-coordinator",
            "oast-worker",
            "oast-proto",
            "oast-artifacts",
            "oast-daemon",
            "oast-ledger",
            "oast-model",
        ],
    ),
    (
        "oast-bench",
        &[
            "oast-tests",
            "oast-azure-sim",
            "oast-artifacts",
            "oast-proto",
            "oast-daemon",
            "oast-model",
            "oast-registry",
        ],
    ),
    (
        "oast-sim",
        &[
            "oast-replication",
            "oast-coordinator",
            "oast-worker",
            "oast-proto",
            "oast-daemon",
            "oast-ledger",
            "oast-model",
        ],
    ),
    // The simulated cloud is for its tests.
    (
        "oast-azure",
        &[
            "oast-http",
            "oast-tls",
            "oast-daemon",
            "oast-model",
            "oast-azure-sim",
        ],
    ),
    ("oast-oidc", &["oast-daemon", "oast-http", "oast-model"]),
    ("oast-platform", &[]),
    (
        "oast-disk-format",
        &["oast-daemon", "oast-attest", "oast-platform", "oast-types"],
    ),
    (
        "oast-client",
        &[
            "oast-attest",
            "oast-daemon",
            "oast-disk-format",
            "oast-dockerfile",
            "oast-git-host",
            "oast-http",
            "oast-model",
            "oast-oidc",
            "oast-packer",
            "oast-platform",
            "oast-proto",
            "oast-tls",
        ],
    ),
    ("oast-azure-sim", &[]),
    ("xtask", &[]),
];

/// Crates that must not be reachable from a crate through normal dependencies, at any depth.
const UNREACHABLE: [(&str, &[&str], &str); 7] = [
    (
        "oast-client",
        &[
            "oast-artifacts",
            "oast-coordinator",
            "oast-ledger",
            "oast-replication",
            "oast-sandbox",
            "oast-worker",
        ],
        "the client also runs on macOS and Windows, and an edit of a server must not recompile it",
    ),
    // This also covers the model, on which it depends.
    (
        "oast-ledger",
        &[
            "async-std",
            "axum",
            "fastrand",
            "getrandom",
            "hyper",
            "libc",
            "mio",
            "notify",
            "oast-artifacts",
            "oast-coordinator",
            "oast-daemon",
            "oast-proto",
            "oast-worker",
            "prometheus",
            "prost",
            "protobuf",
            "raft",
            "raft-engine",
            "rand",
            "rand_chacha",
            "reqwest",
            "rustix",
            "sled",
            "socket2",
            "tempfile",
            "tokio",
            "tonic",
            "tracing",
            "ureq",
            "walkdir",
        ],
        "the ledger and the model decide and touch nothing: no I/O, no clock, no randomness, no runtime",
    ),
    (
        "oast-packer",
        &[
            "oast-daemon",
            "rustix",
            "tempfile",
            "tokio",
            "tonic",
            "ureq",
        ],
        "a template is a function of the files and the time that it is given",
    ),
    (
        "oast-worker",
        &["azure_core", "oast-ledger", "raft", "raft-engine", "sled"],
        "a worker knows no Raft and holds no farm state; what Azure's client costs to compile is azure-farm's to pay",
    ),
    (
        "oast-azure",
        &[
            "oast-azure-sim",
            "raft",
            "raft-engine",
            "reqwest",
            "sled",
            "tonic",
        ],
        "azure knows no Raft and no ledger, brings no second HTTP client, and ships no simulator",
    ),
    (
        "oast-artifacts",
        &["tokio", "tonic", "raft", "sled"],
        "the store is plain files, used from any thread",
    ),
    (
        "oast-attest",
        &["tokio", "tonic", "reqwest", "ureq", "tempfile", "jiff"],
        "documents are functions of what they describe: no clock, no files, no network",
    ),
];

/// Crates that an edit of the model must not recompile.
const BELOW_MODEL: [&str; 5] = [
    "oast-daemon",
    "oast-debian",
    "oast-registry",
    "oast-replication",
    "oast-sandbox",
];

/// Checks the direct dependencies between our own crates.
pub fn check_direct(workspace: &CargoWorkspace) -> Vec<TidyProblem> {
    let mut problems = Vec::new();
    for package in workspace.members() {
        let place = manifest_of(workspace, &package.name);
        let Some((_, allowed)) = ARROWS.iter().find(|(name, _)| *name == package.name) else {
            problems.push(TidyProblem::new(place, "a new crate: add its arrows to xtask/src/tidy/arrows.rs and a row to ARCHITECTURE.md"));
            continue;
        };
        let ours = package.dependencies.iter().filter(|dep| dep.path.is_some());
        // Tests may use what the crate itself may use, and nothing more.
        for dep in ours.filter(|dep| !allowed.contains(&dep.name.as_str())) {
            let kind = dep.kind.as_deref().unwrap_or("normal");
            let what = format!(
                "{} must not use {} ({kind} dependency): arrows point downwards only",
                package.name, dep.name
            );
            problems.push(TidyProblem::new(place.clone(), what));
        }
    }
    problems
}

/// Checks each crate's transitive dependencies, with the features that it is actually built with.
pub fn check_transitive(workspace: &CargoWorkspace) -> Result<Vec<TidyProblem>> {
    let mut problems = Vec::new();
    let why = "an edit of the model must not recompile it: use oast-types";
    let below_model = BELOW_MODEL.map(|package| (package, &["oast-model"][..], why));
    for (package, forbidden, why) in UNREACHABLE.into_iter().chain(below_model) {
        let mut tree = cargo_command();
        tree.args([
            "tree",
            "--locked",
            "--edges=normal",
            "--prefix=none",
            "--format={p}",
        ]);
        let text = capture_stdout(
            tree.args(["--package", package])
                .current_dir(&workspace.root),
        )?;
        let reached: Vec<&str> = text
            .lines()
            .filter_map(|line| line.split_whitespace().next())
            .collect();
        for name in forbidden.iter().filter(|name| reached.contains(name)) {
            let place = manifest_of(workspace, package);
            let what =
                format!("{package} reaches {name}: {why} (cargo tree -p {package} -i {name})");
            problems.push(TidyProblem::new(place, what));
        }
    }
    Ok(problems)
}

/// The path of a workspace crate's manifest, relative to the root.
fn manifest_of(workspace: &CargoWorkspace, name: &str) -> String {
    let package = workspace.members().find(|package| package.name == name);
    let path = package.and_then(|package| package.manifest_path.strip_prefix(&workspace.root).ok());
    path.map_or_else(|| name.to_owned(), |path| path.display().to_string())
}
