//! Runs an execution's command in a Windows instance, and copies its output when it has ended.

use std::time::Duration;

use oast_model::task::CommandEnd;

use super::instance::is_down;
use super::output::{CommandOutput, sanitize_for_ledger};
use super::{CommandContext, INSTANCE};
use crate::fleets::run_command::{RunCommandError, next_result_part};
use crate::runner::AttemptError;
use crate::windows::execution::{ResultParts, WindowsExecution};

/// The pause before a script is repeated. Azure allows a VM four writes a minute.
pub(super) const RETRY_PAUSE: Duration = Duration::from_secs(15);

impl CommandContext<'_> {
    /// Returns how the command ended, as far as that can be known.
    pub(super) async fn execute_on_windows(&self) -> Result<CommandEnd, AttemptError> {
        let task = &self.order.task;
        let execution = WindowsExecution {
            operation: task.execution.to_string(),
            command: self.guest_command(),
            input: Vec::new(),
            timeout: self.order.timeout.duration(),
        };
        let mut may_have_started = self.attempt.number > 1;
        let (mut parts, mut lost_at) = (ResultParts::default(), None);
        self.log(format!(
            "running `{}`; its output follows when it has ended",
            task.command
        ));
        let result = loop {
            let was_requested = may_have_started;
            let lost = |why: &str| match was_requested {
                true => CommandEnd::Unknown(sanitize_for_ledger(why).into()),
                false => CommandEnd::NotStarted(sanitize_for_ledger(why).into()),
            };
            let observation = self.observe().await?;
            let Some(instance) = observation.instance(&self.set, INSTANCE) else {
                return Ok(lost("its instance no longer exists"));
            };
            if is_down(instance) {
                return Ok(lost(&format!("its instance stopped: {}", instance.note)));
            }
            self.attempt.lease.permit().await?;
            may_have_started = true;
            match next_result_part(self.provider, instance, &execution, &mut parts).await {
                Ok(Some(result)) => break result,
                Ok(None) => lost_at = None,
                Err(RunCommandError::NoRelease) => {
                    return Ok(lost("its instance has lost its disk"));
                }
                Err(error @ (RunCommandError::Interrupted | RunCommandError::Failed(_))) => {
                    let why = sanitize_for_ledger(&error.to_string());
                    return Ok(CommandEnd::Unknown(why.into()));
                }
                Err(error) => {
                    let now = self.clock.monotonic();
                    let deadline = *lost_at.get_or_insert(now) + self.order.patience.duration();
                    if !error.is_transient() || now >= deadline {
                        return Err(AttemptError::error(&error));
                    }
                    self.log(format!("reconnecting to the instance: {error}"));
                    self.clock.sleep(RETRY_PAUSE).await;
                }
            }
        };
        let mut output = CommandOutput::new(&self.attempt.log);
        for stream in [&result.stdout, &result.stderr] {
            output.push(stream);
            output.flush();
        }
        Ok(self.end_of(result.outcome, &mut output))
    }
}
