//! What a scenario needs of the machine. A scenario that lacks something is counted as skipped.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

pub use oast_daemon::testing::have;

/// The binary under test: `OAST_BIN`, else a built one beside the test itself.
#[must_use]
pub fn oast(test: &str) -> Option<PathBuf> {
    let named = std::env::var_os("OAST_BIN").map(PathBuf::from);
    let found = named.or_else(beside).filter(|path| path.exists());
    let what = "the binary: run `cargo xtask test`, or `cargo build` first, or set OAST_BIN";
    have(found.is_some(), what, test).then_some(found).flatten()
}

/// `target/<profile>`, which holds programs, and tests in `build/<package>/<hash>/out`.
fn profile_folder() -> Option<PathBuf> {
    let own = std::env::current_exe().ok()?;
    let build = own.ancestors().nth(4).filter(|it| it.ends_with("build"));
    Some(build.unwrap_or(&own).parent()?.to_owned())
}

fn beside() -> Option<PathBuf> {
    Some(profile_folder()?.join("oast"))
}

/// Where suites keep what is costly to rebuild: `oast-test-cache` in the target folder.
///
/// # Panics
/// When the test binary lies nowhere.
#[must_use]
pub fn cache() -> PathBuf {
    let profile = profile_folder().expect("a running test has a file");
    profile.with_file_name("oast-test-cache")
}

/// Whether a program can be started.
#[must_use]
pub fn program(name: &str) -> bool {
    let tried = Command::new(name)
        .arg("--version")
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status();
    tried.is_ok()
}

/// Whether this process is root.
#[must_use]
pub fn root() -> bool {
    rustix::process::geteuid().is_root()
}

/// The repository's own folder.
#[must_use]
pub fn workspace() -> PathBuf {
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    here.parent().unwrap_or(here).to_owned()
}
