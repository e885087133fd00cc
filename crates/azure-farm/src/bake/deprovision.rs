//! Waits for the detached end of `generalize.sh`, which powers a Linux VM off if it succeeds.

use std::time::Duration;

use oast_worker::runner::AttemptError;

use super::machine::{BuilderVm, ScriptResult};

/// Deprovisioning takes seconds; the rest is for services that are slow to stop.
const POWER_OFF: Duration = Duration::from_secs(10 * 60);
/// Prints the output of the detached script, and fails if that script has failed.
const READ_LOG: &str = "tail -n 20 /run/oast/last.log; ! grep -q '^failed with' /run/oast/last.log";
const READ_LIMIT: Duration = Duration::from_secs(60);

/// Returns when the VM is off or gone.
///
/// # Errors
/// The VM is still running. The error has the script's output if the agent can report it.
pub(super) async fn wait_for_power_off(
    builder: &BuilderVm<'_>,
) -> Result<ScriptResult, AttemptError> {
    match builder.wait_for_power_off(POWER_OFF).await? {
        ScriptResult::Late => {}
        ended => return Ok(ended),
    }
    // A command for a stopped agent would wait until its own timeout.
    if builder.has_agent().await? {
        let script = READ_LOG.to_owned();
        let read = builder.run("deprovision-log", script, READ_LIMIT, Vec::new(), |_, _| ());
        if let ScriptResult::Ran {
            exit: 1, output, ..
        } = read.await?
        {
            return Err(AttemptError::Failed {
                reason: "deprovisioning the VM failed: check that the steps leave `waagent` and \
                         its configuration intact"
                    .to_owned(),
                details: output.lines().map(str::to_owned).collect(),
            });
        }
    }
    Err(AttemptError::errored(format!(
        "the VM did not power off within {} minutes of `waagent -deprovision+user`: check that \
         this command works in the image, and that no service blocks the shutdown",
        POWER_OFF.as_secs() / 60
    )))
}
