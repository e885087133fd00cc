//! Runs a step's script in the VM, with its retries and those after evictions.

use oast_daemon::secret::Secret;
use oast_model::pipeline::{OsFamily, RUN_TIMEOUT, StepAction, StepEnvironment};
use oast_worker::runner::AttemptError;
use oast_worker::windows::step::WindowsStep;

use super::backend::VmBackend;
use super::machine::ScriptResult;
use super::{EVICTIONS_MAX, script, stage_copy};

/// Number of lines of a failed step's output that its run shows.
const FAILURE_LINES: usize = 20;

type NamedSecrets = Vec<(String, Secret<String>)>;

impl VmBackend<'_> {
    /// Runs a step in a VM until it succeeds or fails permanently.
    pub(super) async fn run_with_retries(&mut self, index: usize) -> Result<(), AttemptError> {
        let (label, below) = (self.bake.label(index), self.boot_source()?);
        let bake = &self.bake.request.bake;
        let action = &bake.steps[index].action;
        let in_archive = match (action, self.bake.request.stages.exports.get(&index)) {
            (StepAction::Copy(copy), Some(export)) => {
                Some(stage_copy::from_archive(index, copy, export))
            }
            _ => self.selected_copy(index)?,
        };
        let action = in_archive.as_ref().unwrap_or(action);
        let (text, secrets) = self.script_of(index, action)?;
        let (limit, retries, good) = match action {
            StepAction::Run(run) => (run.timeout, run.retries, run.success_codes(self.base.os)),
            _ => (RUN_TIMEOUT, 0, &[0][..]),
        };
        let is_good = |exit: i64| good.iter().any(|code| i64::from(*code) == exit);
        let (mut failures, mut evictions) = (0, 0);
        loop {
            self.vm.ensure_running(&below).await?;
            let name = format!("step-{}-{failures}-{evictions}", label.number);
            let log = &self.bake.attempt.log;
            let hear = |stream, line: &str| log.line(label.number, stream, line.as_bytes());
            let script_result =
                self.vm
                    .run(&name, text.clone(), limit.duration(), secrets.clone(), hear);
            let why = match script_result.await? {
                ScriptResult::Ran {
                    exit,
                    output,
                    error,
                } => {
                    if is_good(exit) {
                        return self.check_for_leaks(index, &name).await;
                    }
                    let lines = || output.lines().chain(error.lines());
                    let count = lines().count();
                    let tail = lines().skip(count.saturating_sub(FAILURE_LINES));
                    AttemptError::Failed {
                        reason: format!("{label} ended with exit code {exit}"),
                        details: tail
                            .map(|line| self.bake.attempt.log.masked(line))
                            .collect(),
                    }
                }
                ScriptResult::Late => {
                    AttemptError::failed(format!("{label} took longer than {limit}"))
                }
                ScriptResult::Off => AttemptError::failed(format!(
                    "the VM powered off during {label}: a step must not shut it down"
                )),
                ScriptResult::Gone if evictions < EVICTIONS_MAX => {
                    evictions += 1;
                    self.log_step(
                        label.number,
                        "the VM was evicted; restarting the step on a new VM",
                    );
                    self.vm.drop_machine().await?;
                    continue;
                }
                ScriptResult::Gone => {
                    return Err(AttemptError::errored(format!(
                        "{label}: its VM was evicted {EVICTIONS_MAX} times; remove `spot` to use \
                         a regular VM"
                    )));
                }
            };
            // Deleting the VM discards the step's changes to the disk.
            self.vm.drop_machine().await?;
            if failures >= retries {
                return Err(why);
            }
            failures += 1;
            self.log_step(
                label.number,
                format!("try {} of {}", failures + 1, retries + 1),
            );
        }
    }

    /// The script that does `action` as the step with this index, and its protected parameters.
    fn script_of(
        &self,
        index: usize,
        action: &StepAction,
    ) -> Result<(String, NamedSecrets), AttemptError> {
        let bake = &self.bake.request.bake;
        let (state, secrets) = (StepEnvironment::at(bake, index), self.secrets(action)?);
        match self.base.os {
            OsFamily::Linux => {
                let mut text = script::render_step(action, &state);
                if let StepAction::App(app) = action {
                    text.push_str(&self.bake.app_layer(app)?.script);
                }
                Ok((text, secrets))
            }
            OsFamily::Windows => {
                let values = secrets.iter();
                let values = values.map(|(name, value)| (name.as_str(), value.expose().as_str()));
                let step = WindowsStep {
                    action,
                    state: &state,
                    secrets: values.collect(),
                    is_from_template: bake.steps[index].file.is_some(),
                };
                let script = step.script().ok_or_else(|| {
                    AttemptError::failed(format!(
                        "{} cannot run on Windows",
                        self.bake.label(index)
                    ))
                })?;
                let parameters = script.protected_parameters();
                Ok((script.text, parameters))
            }
        }
    }

    fn secrets(&self, action: &StepAction) -> Result<NamedSecrets, AttemptError> {
        let secret_uses = action.secrets().iter().map(|secret_uses| {
            let secret_value = self.bake.attempt.secrets.0.get(secret_uses.name.as_str());
            let secret_value = secret_value.ok_or_else(|| {
                let name = secret_uses.name.as_str();
                if let Some(advice) = self.bake.attempt.pull_request_secret_advice(name) {
                    let reason = format!("the step needs the secret {name}: {advice}");
                    return AttemptError::failed(reason);
                }
                AttemptError::failed(format!(
                    "the team has no secret `{}` for this run; to set it, run: oast secret set {}",
                    secret_uses.name, secret_uses.name
                ))
            })?;
            let name = script::secret_parameter_name(&secret_uses.delivery);
            Ok((name, Secret::new(secret_value.clone())))
        });
        secret_uses.collect()
    }
}
