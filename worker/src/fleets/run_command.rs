//! Reaches Windows instances, which have no guest daemon, through their provider's Run Commands.
//!
//! Every script can be repeated: an instance accepts one release, and starts a command at most once.

use std::time::Duration;

use oast_daemon::clock::Clock;
use oast_guest_protocol::{GuestMode, GuestRelease};
use oast_model::fleet::GuestReport;
use oast_model::pipeline::STOP_TIMEOUT_MAX;

use super::guest::report::one_line;
use super::provider::{
    ErrorKind, FleetProvider, InstanceObservation, InstanceScript, ProviderError, ScriptExit,
    ScriptPurpose,
};
use super::windows_status::parse_status;
use crate::windows::execution::{
    ExecutionResult, INTERRUPTED, NO_RELEASE, ResultParts, WindowsExecution,
};
use crate::windows::{WindowsScript, app};

/// The time for a script's own work, on top of what it waits for.
const SCRIPT_TIME: Duration = Duration::from_secs(5 * 60);
/// The exit code of a script that has thrown an error.
const THROWN: i64 = 1;

/// Why a script did not do its work.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum RunCommandError {
    /// It may or may not have run.
    #[error("{0}")]
    Provider(ProviderError),
    /// It ended without its usual result, for example because the VM restarted.
    #[error("its Run Command {0}")]
    Broken(String),
    /// It has found a fault of the image or its settings.
    #[error("{0}")]
    Failed(String),
    /// The instance holds another release.
    #[error("it has a different release")]
    OtherRelease,
    /// The instance holds no release, so the script has started nothing.
    #[error("its instance has no settings")]
    NoRelease,
    /// An earlier script has started the command, and ended before it.
    #[error("its instance restarted while it was running")]
    Interrupted,
}

impl RunCommandError {
    /// Whether the same script may succeed later.
    pub(super) fn is_transient(&self) -> bool {
        match self {
            Self::Provider(error) => !matches!(
                error.kind,
                ErrorKind::Denied | ErrorKind::Permanent | ErrorKind::Quota
            ),
            Self::Broken(_) => true,
            Self::Failed(_) | Self::OtherRelease | Self::NoRelease | Self::Interrupted => false,
        }
    }

    /// What a user is told about a command whose result did not arrive.
    pub(super) fn describe_outcome(&self) -> String {
        let is_refused = matches!(self, Self::Provider(error) if error.kind == ErrorKind::Denied);
        match is_refused || *self == Self::NoRelease {
            true => self.to_string(),
            false => format!("the command's outcome is unknown: {self}"),
        }
    }
}

/// Runs a script, and returns its output if it exits with 0.
async fn run(
    provider: &dyn FleetProvider,
    instance: &InstanceObservation,
    purpose: ScriptPurpose,
    (script, wait): (&WindowsScript, Duration),
) -> Result<String, RunCommandError> {
    let script = InstanceScript {
        purpose,
        text: script.text.clone(),
        protected: script.protected_parameters(),
        timeout: wait + SCRIPT_TIME,
    };
    let exit = provider.run_script(instance, &script).await;
    let ScriptExit {
        code,
        output,
        error,
    } = exit.map_err(RunCommandError::Provider)?;
    let error = one_line(error.trim());
    Err(match u8::try_from(code) {
        Ok(0) => return Ok(output),
        Ok(app::OTHER_RELEASE) => RunCommandError::OtherRelease,
        Ok(NO_RELEASE) => RunCommandError::NoRelease,
        Ok(INTERRUPTED) => RunCommandError::Interrupted,
        _ if code == THROWN && !error.is_empty() => RunCommandError::Failed(error),
        _ => RunCommandError::Broken(format!("ended with exit code {code}: {error}")),
    })
}

/// Gives an instance its release, and returns when the services of `mode` run.
pub(super) async fn deliver_release(
    provider: &dyn FleetProvider,
    instance: &InstanceObservation,
    release: &GuestRelease,
    mode: GuestMode,
) -> Result<(), RunCommandError> {
    let script = app::release_script(release, mode);
    let timed = (&script, STOP_TIMEOUT_MAX.duration());
    let output = run(provider, instance, ScriptPurpose::Services, timed).await;
    output.map(drop)
}

/// Returns when exactly the services of `mode` run.
pub(super) async fn set_mode(
    provider: &dyn FleetProvider,
    instance: &InstanceObservation,
    mode: GuestMode,
) -> Result<(), RunCommandError> {
    let script = app::mode_script(mode);
    let timed = (&script, STOP_TIMEOUT_MAX.duration());
    let output = run(provider, instance, ScriptPurpose::Services, timed).await;
    output.map(drop)
}

/// The state of the services that should run.
pub(super) async fn read_status(
    provider: &dyn FleetProvider,
    instance: &InstanceObservation,
    clock: &dyn Clock,
) -> Result<GuestReport, RunCommandError> {
    let (script, polled_at) = (app::status_script(), Some(clock.wall()));
    let timed = (&script, Duration::ZERO);
    let output = run(provider, instance, ScriptPurpose::Status, timed).await?;
    let report = parse_status(&output, clock.wall());
    let report = report.ok_or_else(|| RunCommandError::Broken("printed no status".to_owned()))?;
    Ok(GuestReport {
        polled_at,
        ..report
    })
}

/// Starts a command unless the instance has, waits for its end, and fetches the next part of its
/// result. Returns the result after its last part.
pub(super) async fn next_result_part(
    provider: &dyn FleetProvider,
    instance: &InstanceObservation,
    execution: &WindowsExecution,
    parts: &mut ResultParts,
) -> Result<Option<ExecutionResult>, RunCommandError> {
    let script = execution.script(parts);
    let timed = (&script, execution.timeout);
    let output = run(provider, instance, ScriptPurpose::Command, timed).await?;
    let result = parts.add(&script, &output);
    result.map_err(|why| RunCommandError::Broken(why.to_owned()))
}
