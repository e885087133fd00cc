//! Tests whether this machine can run a farm, by making the same system calls.
//!
//! A helper process (`oast internal preflight`) runs the real sequence on the real data directory:
//! namespaces, the 65,536-id map through `newuidmap`, `/proc`, an overlay, a change of owner,
//! `pivot_root`, a network namespace and a PID namespace. It stops at the first failing call, which
//! [`fix`] maps to one suggested fix. Everything is undone, at the latest when the helper exits.
//! `oast doctor` uses this, and so does quickstart before it starts anything.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use serde::{Deserialize, Serialize};
use tokio::io::AsyncReadExt;

use crate::isolate::SyscallError;

mod fix;
mod probe;

pub use fix::shell_word;
pub use probe::preflight_main;

/// The findings of one preflight are a few lines. More output would be a bug.
const MAX_ANSWER_BYTES: u64 = 1 << 20;

/// The parameters of a preflight.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreflightRequest {
    /// The farm's data directory, which must exist.
    pub data: PathBuf,
    /// The free space that it requires.
    pub free_bytes: u64,
}

/// The outcome of one check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PreflightOutcome {
    Passed,
    /// The farm can run, with limitations.
    Limited,
    Failed,
    /// Not made, because an earlier one failed or there is nothing to check.
    Skipped,
}

/// One check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreflightFinding {
    /// `root`, `namespaces`, `id map`, `overlay`, ...
    pub name: String,
    pub outcome: PreflightOutcome,
    /// What was found, or the failing call with its path.
    pub call: String,
    pub errno: i32,
    /// The suggested fix, which may have several lines.
    pub fix: Option<String>,
}

#[derive(Debug, thiserror::Error)]
pub enum PreflightError {
    #[error("cannot run the preflight helper {exe}")]
    Run {
        exe: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("the preflight helper returned an unreadable response")]
    Answer(#[source] serde_json::Error),
}

impl PreflightFinding {
    pub(crate) fn passed(name: &str, what: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            outcome: PreflightOutcome::Passed,
            call: what.into(),
            errno: 0,
            fix: None,
        }
    }

    pub(crate) fn limited(name: &str, what: impl Into<String>, fix: impl Into<String>) -> Self {
        let fix = Some(fix.into());
        Self {
            name: name.into(),
            outcome: PreflightOutcome::Limited,
            call: what.into(),
            errno: 0,
            fix,
        }
    }

    pub(crate) fn failed(name: &str, fault: &SyscallError, fix: String) -> Self {
        let call = fault.to_string();
        Self {
            name: name.into(),
            outcome: PreflightOutcome::Failed,
            call,
            errno: fault.errno,
            fix: Some(fix),
        }
    }
}

/// Whether the findings allow a farm to run: no check has failed.
pub fn can_run_farm(findings: &[PreflightFinding]) -> bool {
    findings
        .iter()
        .all(|finding| finding.outcome != PreflightOutcome::Failed)
}

/// Runs the helper.
///
/// # Errors
/// The helper could not be run or crashed. Failed checks are reported as findings instead.
pub async fn run(
    exe: &Path,
    request: PreflightRequest,
) -> Result<Vec<PreflightFinding>, PreflightError> {
    let failed = |source| PreflightError::Run {
        exe: exe.into(),
        source,
    };
    let request_json = serde_json::to_string(&request).map_err(PreflightError::Answer)?;
    let mut helper = tokio::process::Command::new(exe)
        .args(["internal", "preflight", &request_json])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(failed)?;
    let mut answer = Vec::new();
    if let Some(stdout) = helper.stdout.take() {
        stdout
            .take(MAX_ANSWER_BYTES)
            .read_to_end(&mut answer)
            .await
            .map_err(failed)?;
    }
    helper.wait().await.map_err(failed)?;
    serde_json::from_slice(&answer).map_err(PreflightError::Answer)
}
