//! Starts an execution's command or attaches to it, and follows it to its end.

use std::time::Duration;

use oast_daemon::clock::with_timeout;
use oast_guest_protocol::{
    GuestCommand, GuestRefusalKind, GuestReply, GuestRequest, GuestRun, GuestRunOutcome, ProcessEnd,
};
use oast_model::task::{CommandEnd, FailedExit, InstanceCommand};

use super::instance::is_down;
use super::output::CommandOutput;
use super::{CommandContext, INSTANCE, PAUSE_MAX, PAUSE_MIN};
use crate::fleets::guest::GuestError;
use crate::fleets::provider::InstanceObservation;
use crate::runner::AttemptError;

/// What an attempt knows about the command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StartKnowledge {
    /// No request has been sent to the instance.
    NotRequested,
    /// A request may have arrived.
    Requested,
    /// The daemon has confirmed the start.
    Started,
}

/// What an attempt has learned over all its connections.
struct CommandProgress<'a> {
    start: StartKnowledge,
    output: CommandOutput<'a>,
    /// Since when no connection has reached the command.
    lost_at: Option<Duration>,
}

impl CommandContext<'_> {
    /// Returns how the command ended, as far as that can be known.
    pub(super) async fn execute(&self) -> Result<CommandEnd, AttemptError> {
        let end = match self.order.is_windows {
            true => self.execute_on_windows().await?,
            false => self.execute_with_daemon().await?,
        };
        self.log(format!("`{}` {end}", self.order.task.command));
        Ok(end)
    }

    pub(super) fn guest_command(&self) -> GuestCommand {
        match &self.order.task.command {
            InstanceCommand::Named(name) => GuestCommand::Named(name.clone()),
            InstanceCommand::Argv(argv) => GuestCommand::Argv(argv.clone()),
        }
    }

    async fn execute_with_daemon(&self) -> Result<CommandEnd, AttemptError> {
        let mut progress = CommandProgress {
            start: match self.attempt.number {
                1 => StartKnowledge::NotRequested,
                _ => StartKnowledge::Requested,
            },
            output: CommandOutput::new(&self.attempt.log),
            lost_at: None,
        };
        // The daemon enforces the timeout. This limit is for a daemon that does not.
        let limit = self.order.timeout.duration() + self.order.patience.duration() * 2;
        let end = with_timeout(&**self.clock, limit, self.follow(&mut progress)).await;
        progress.output.flush();
        let overdue = || CommandEnd::Unknown("its instance did not report its completion".into());
        end.unwrap_or_else(|_| Ok(overdue()))
    }

    /// Reconnects until the command has ended or its instance is lost.
    async fn follow(&self, progress: &mut CommandProgress<'_>) -> Result<CommandEnd, AttemptError> {
        let mut pause = PAUSE_MIN;
        loop {
            let before = progress.start;
            let lost = |why: String| match before {
                StartKnowledge::NotRequested => CommandEnd::NotStarted(why.into()),
                StartKnowledge::Requested | StartKnowledge::Started => {
                    CommandEnd::Unknown(why.into())
                }
            };
            let observation = self.observe().await?;
            let Some(instance) = observation.instance(&self.set, INSTANCE) else {
                return Ok(lost("its instance no longer exists".to_owned()));
            };
            if is_down(instance) {
                return Ok(lost(format!("its instance stopped: {}", instance.note)));
            }
            self.attempt.lease.permit().await?;
            let error = match self.connect(instance, progress).await {
                Ok(outcome) => return Ok(self.end_of(outcome, &mut progress.output)),
                Err(error) => error,
            };
            match error.refusal() {
                Some(GuestRefusalKind::NoRelease | GuestRefusalKind::UnknownOperation) => {
                    return Ok(lost("its instance has lost its disk".to_owned()));
                }
                Some(GuestRefusalKind::Invalid | GuestRefusalKind::Unsupported) => {
                    return Ok(lost(error.to_string()));
                }
                _ => {}
            }
            let now = self.clock.monotonic();
            if progress.lost_at.is_none() {
                self.log(format!("reconnecting to the instance: {error}"));
                pause = PAUSE_MIN;
            }
            if now >= *progress.lost_at.get_or_insert(now) + self.order.patience.duration() {
                return Err(AttemptError::error(&error));
            }
            self.clock.sleep(pause).await;
            pause = (pause * 2).min(PAUSE_MAX);
        }
    }

    /// Copies the output over one connection, from where the last one ended.
    async fn connect(
        &self,
        instance: &InstanceObservation,
        progress: &mut CommandProgress<'_>,
    ) -> Result<GuestRunOutcome, GuestError> {
        let task = &self.order.task;
        let is_known = progress.start == StartKnowledge::Started;
        let request = GuestRequest::Run(GuestRun {
            operation: task.execution.to_string(),
            command: self.guest_command(),
            timeout_ms: self.order.timeout.as_millis(),
            attach_only: is_known,
            cancel: false,
            offset: progress.output.bytes(),
        });
        if !is_known {
            progress.start = StartKnowledge::Requested;
        }
        let mut call = self.daemons.open(instance, &request).await?;
        loop {
            match call.next().await? {
                Some(GuestReply::Started { attached }) => {
                    if progress.start != StartKnowledge::Started {
                        self.log(match attached {
                            true => {
                                format!("attached to `{}`; its output so far follows", task.command)
                            }
                            false => format!("running `{}`", task.command),
                        });
                    }
                    (progress.start, progress.lost_at) = (StartKnowledge::Started, None);
                }
                Some(GuestReply::Output { data, .. }) => progress.output.push(&data.0),
                Some(GuestReply::Finished(outcome)) => return Ok(outcome),
                Some(_) => return Err(GuestError::Protocol("no output".to_owned())),
                None => {
                    return Err(GuestError::Unreachable(
                        "it closed the connection".to_owned(),
                    ));
                }
            }
        }
    }

    pub(super) fn end_of(
        &self,
        outcome: GuestRunOutcome,
        output: &mut CommandOutput<'_>,
    ) -> CommandEnd {
        let exit = match outcome {
            GuestRunOutcome::Ended(ProcessEnd::Code(0)) => return CommandEnd::Succeeded,
            GuestRunOutcome::Ended(ProcessEnd::Code(code)) => FailedExit::Code(code),
            GuestRunOutcome::Ended(ProcessEnd::Signal(signal)) => FailedExit::Signal(signal),
            GuestRunOutcome::TimedOut => FailedExit::Timeout(self.order.timeout),
            GuestRunOutcome::NotStarted(why) => {
                return CommandEnd::NotStarted(super::output::sanitize_for_ledger(&why).into());
            }
            GuestRunOutcome::Cancelled => {
                return CommandEnd::Unknown("it was stopped on its instance".into());
            }
            GuestRunOutcome::Unknown => {
                return CommandEnd::Unknown("its instance restarted while it was running".into());
            }
        };
        output.flush();
        let line = output.error_line();
        CommandEnd::Failed { exit, line }
    }
}
