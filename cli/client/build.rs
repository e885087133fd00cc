//! Records the commit in the binary, and sets its stack size on Windows.

#![allow(
    clippy::disallowed_macros,
    clippy::disallowed_methods,
    reason = "a build script speaks to cargo through its output and environment"
)]

use std::path::{Path, PathBuf};
use std::process::Command;

/// Holds the commit for `env!`. Set it to name the commit of a source archive.
const COMMIT_VARIABLE: &str = "OAST_BUILD_COMMIT";

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    println!("cargo:rerun-if-env-changed={COMMIT_VARIABLE}");
    let commit = std::env::var(COMMIT_VARIABLE).ok().or_else(checkout_commit);
    let commit = commit.unwrap_or_default();
    println!("cargo:rustc-env={COMMIT_VARIABLE}={commit}");
    if std::env::var("CARGO_CFG_TARGET_ENV").is_ok_and(|name| name == "msvc") {
        // The main thread gets the 8 MiB that it has on Linux and macOS, instead of one.
        println!("cargo:rustc-link-arg-bins=/STACK:{}", 8 << 20);
    }
}

/// The commit that is checked out, or `None` outside a Git checkout.
fn checkout_commit() -> Option<String> {
    // An archive that is unpacked inside another repository must not get that one's commit.
    if !Path::new("../../.git").exists() {
        return None;
    }
    // Cargo treats a missing path as changed, which would recompile this crate in every build.
    for path in head_files().iter().filter(|path| path.exists()) {
        println!("cargo:rerun-if-changed={}", path.display());
    }
    let commit = git_output(&["rev-parse", "--short=12", "HEAD"]);
    if commit.is_none() {
        println!("cargo:warning=`git rev-parse HEAD` failed; set {COMMIT_VARIABLE} to the commit");
    }
    commit
}

/// The files and directories that change when `HEAD` resolves to another commit.
fn head_files() -> Vec<PathBuf> {
    let git_path = |name: &str| git_output(&["rev-parse", "--git-path", name]).map(PathBuf::from);
    let mut paths = vec![git_path("HEAD"), git_path("reftable")];
    if let Some(branch) = git_output(&["symbolic-ref", "HEAD"]).and_then(|name| git_path(&name)) {
        // A packed branch has no file until its next commit creates one in the nearest directory.
        let nearest = branch.ancestors().find(|path| path.exists());
        paths.push(nearest.map(Path::to_owned));
    }
    paths.into_iter().flatten().collect()
}

/// The output of a Git command, if it succeeds.
fn git_output(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}
