//! Rolls an image out to scale sets managed by the user's Terraform: creates a plan, shows it, and
//! applies exactly that plan.
//!
//! The image version is passed as a variable; the configuration controls everything else. A locked
//! state is reported and waited for, never force-unlocked. The plan file contains variable values,
//! including secrets, so the caller must keep it private and remove it.

use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// How long Terraform itself waits for a lock before we report its holder and retry.
const LOCK_TRY: Duration = Duration::from_secs(5);
/// Terraform's message for a locked state.
const LOCKED: &str = "Error acquiring the state lock";
/// The exit code of `plan -detailed-exitcode` if there are changes.
const CHANGES: i32 = 2;

/// One configuration, and how it is run.
#[derive(Clone, Debug)]
pub struct TerraformRunner {
    /// The program.
    pub program: PathBuf,
    /// The folder of the configuration, initialised.
    pub folder: PathBuf,
    /// Variables with their values.
    pub variables: Vec<(String, String)>,
    /// How long to wait for the state lock.
    pub patience: Duration,
}

/// One change in a plan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct PlannedChange {
    /// The resource, as the configuration names it.
    pub address: String,
    /// The actions: create, update or delete. A replacement has two.
    pub actions: Vec<String>,
}

/// Why a Terraform command failed.
#[derive(Debug, thiserror::Error)]
pub enum TerraformError {
    /// The program cannot be started.
    #[error("start {program}")]
    Start {
        /// The program's path.
        program: PathBuf,
        #[source]
        err: std::io::Error,
    },
    /// Another process holds the state lock.
    #[error("the state remained locked by {holder} for {waited:?}; nothing was changed")]
    Locked {
        /// The lock's holder and start time.
        holder: String,
        /// How long we waited.
        waited: Duration,
    },
    /// Terraform reported an error.
    #[error("terraform {verb} failed:\n{said}")]
    Failed {
        /// The command.
        verb: &'static str,
        /// Terraform's error output.
        said: String,
    },
    /// The output of `show -json` could not be parsed.
    #[error("cannot read Terraform's plan")]
    Answer(#[source] serde_json::Error),
}

#[derive(Deserialize)]
struct PlanJson {
    #[serde(default)]
    resource_changes: Vec<ShownChange>,
}

#[derive(Deserialize)]
struct ShownChange {
    address: String,
    change: ShownActions,
}

#[derive(Deserialize)]
struct ShownActions {
    actions: Vec<String>,
}

struct PlanActions {
    code: Option<i32>,
    out: String,
    said: String,
}

impl TerraformRunner {
    /// Writes a plan to `file` and returns its changes. If there are none, the list is empty and
    /// there is no file to apply.
    ///
    /// # Errors
    /// See [`TerraformError`].
    pub fn plan(
        &self,
        file: &Path,
        tell: &mut dyn FnMut(&str),
    ) -> Result<Vec<PlannedChange>, TerraformError> {
        let mut arguments = vec![
            "-detailed-exitcode".to_owned(),
            format!("-out={}", file.display()),
        ];
        for (name, value) in &self.variables {
            arguments.extend(["-var".to_owned(), format!("{name}={value}")]);
        }
        let plan_output = self.locking("plan", &arguments, tell)?;
        if plan_output.code != Some(CHANGES) {
            return Ok(Vec::new());
        }
        let arguments = ["-json".to_owned(), file.display().to_string()];
        let show_output = self.run("show", &arguments)?;
        let show_output: PlanJson =
            serde_json::from_str(&show_output.out).map_err(TerraformError::Answer)?;
        let changes = show_output.resource_changes.into_iter();
        let changes = changes.map(|change| PlannedChange {
            address: change.address,
            actions: change.change.actions,
        });
        Ok(changes
            .filter(|change| change.actions != ["no-op"] && change.actions != ["read"])
            .collect())
    }

    /// Applies exactly what was planned. Terraform rejects a plan if the state has changed since.
    ///
    /// # Errors
    /// See [`TerraformError`].
    pub fn apply(&self, file: &Path, tell: &mut dyn FnMut(&str)) -> Result<String, TerraformError> {
        let arguments = [file.display().to_string()];
        Ok(self.locking("apply", &arguments, tell)?.out)
    }

    /// Runs a command that locks the state, retrying while the lock is held.
    fn locking(
        &self,
        verb: &'static str,
        arguments: &[String],
        tell: &mut dyn FnMut(&str),
    ) -> Result<PlanActions, TerraformError> {
        let mut waited = Duration::ZERO;
        let mut all = vec![
            "-input=false".to_owned(),
            "-no-color".to_owned(),
            format!("-lock-timeout={}s", LOCK_TRY.as_secs()),
        ];
        all.extend_from_slice(arguments);
        loop {
            match self.run(verb, &all) {
                Err(TerraformError::Failed { said, .. }) if said.contains(LOCKED) => {
                    waited += LOCK_TRY;
                    let holder = lock_holder(&said);
                    if waited >= self.patience {
                        return Err(TerraformError::Locked { holder, waited });
                    }
                    tell(&format!("the state is locked by {holder}; waiting"));
                }
                other => return other,
            }
        }
    }

    fn run(&self, verb: &'static str, arguments: &[String]) -> Result<PlanActions, TerraformError> {
        let start = |err| TerraformError::Start {
            program: self.program.clone(),
            err,
        };
        let mut child = Command::new(&self.program)
            .arg(format!("-chdir={}", self.folder.display()))
            .arg(verb)
            .args(arguments)
            .env("TF_IN_AUTOMATION", "1")
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(start)?;
        // Read both pipes concurrently, or a full one would block Terraform.
        let mut errors = child.stderr.take();
        let output_text = std::thread::scope(|scope| {
            let reading = scope.spawn(|| read_pipe_lossy(errors.as_mut()));
            let out = read_pipe_lossy(child.stdout.as_mut());
            (out, reading.join().unwrap_or_default())
        });
        let (out, output_text) = output_text;
        let code = child.wait().map_err(start)?.code();
        match code {
            Some(0) => {}
            Some(CHANGES) if verb == "plan" => {}
            _ => {
                let output_text = if output_text.trim().is_empty() {
                    out
                } else {
                    output_text
                };
                return Err(TerraformError::Failed {
                    verb,
                    said: output_text,
                });
            }
        }
        Ok(PlanActions {
            code,
            out,
            said: output_text,
        })
    }
}

impl std::fmt::Debug for PlanActions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "exit code {:?}: {}", self.code, self.said)
    }
}

/// Reads a pipe to its end, replacing invalid UTF-8.
fn read_pipe_lossy(pipe: Option<&mut impl Read>) -> String {
    let mut bytes = Vec::new();
    if let Some(pipe) = pipe {
        // On error, keep the output read so far.
        let _ = pipe.read_to_end(&mut bytes);
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Extracts the lock's holder and start time from Terraform's output.
fn lock_holder(error_text: &str) -> String {
    let after = |key: &str| {
        let mut lines = error_text
            .lines()
            .map(|line| line.trim_start_matches(['│', ' ']));
        let value = lines.find_map(|line| line.strip_prefix(key));
        value.map(str::trim).unwrap_or("somebody").to_owned()
    };
    format!("{}, since {}", after("Who:"), after("Created:"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_holder_of_a_state_lock_is_parsed_from_the_error() {
        let said = "│ Error: Error acquiring the state lock\n│ Lock Info:\n│   Who:       ann@laptop\n│   Created:   2026-12-18 05:00:00 +0000 UTC\n";
        assert_eq!(
            lock_holder(said),
            "ann@laptop, since 2026-12-18 05:00:00 +0000 UTC"
        );
    }
}
