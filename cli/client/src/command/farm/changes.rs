//! `oast watch --all`: streams every change in the farm, starting from any position.
//!
//! The position is the sequence number of the last command printed. After a failure the watch
//! resumes from it on another member, without loss or duplicates. The final position is printed so
//! that the user can resume later.

use std::time::Duration;

use oast_daemon::clock::{Clock, SystemClock, with_timeout};
use oast_daemon::exit::ProcessExit;
use oast_proto::{fault, v1};
use tonic::{Code, Status, Streaming};

use crate::client::{FarmClient, MemberClient, is_retryable};
use crate::fail::CliError;
use crate::json::{ChangeJson, ChangedJson};
use crate::output::{OutputArgs, print_note, strip_control_sequences};

/// A member reports its position every 5 s. After this long without a message, the watch switches
/// to another member.
const SILENCE: Duration = Duration::from_secs(16);
/// Delay before a broken watch is resumed.
const PAUSE: Duration = Duration::from_millis(100);

/// Prints changes until Ctrl-C or the time limit.
pub async fn follow_changes(
    client: &FarmClient,
    filter: v1::WatchFilter,
    from: u64,
    output: OutputArgs,
    limit: Option<Duration>,
) -> anyhow::Result<ProcessExit> {
    let mut printer = ChangeOutput { at: from, output };
    let late = async {
        match limit {
            Some(limit) => SystemClock.sleep(limit).await,
            None => std::future::pending().await,
        }
    };
    let exit = tokio::select! {
        biased;
        _ = tokio::signal::ctrl_c() => ProcessExit::Interrupted,
        () = late => ProcessExit::TimedOut,
        failed = printer.follow(client, &filter) => return Err(failed),
    };
    if printer.at > 0 {
        print_note(format!(
            "To resume: oast watch --all --after {}",
            printer.at
        ));
    }
    Ok(exit)
}

struct ChangeOutput {
    at: u64,
    output: OutputArgs,
}

impl ChangeOutput {
    /// Returns only on error.
    async fn follow(&mut self, client: &FarmClient, filter: &v1::WatchFilter) -> anyhow::Error {
        let members = client.addresses().len();
        let mut compacted = 0;
        loop {
            let request = v1::WatchRequest {
                from_seq: self.at,
                filter: Some(filter.clone()),
            };
            let opened = client
                .open(|member: MemberClient| {
                    let request = request.clone();
                    async move { member.changes().watch(request).await }
                })
                .await;
            let broken = match opened {
                Ok((stream, member)) => {
                    let before = self.at;
                    let broken = self.print_stream(stream).await;
                    let status = broken
                        .as_ref()
                        .err()
                        .and_then(|err| err.downcast_ref::<Status>());
                    if status.is_some_and(|status| client.outlives(status)) {
                        continue;
                    }
                    client.fail_over_from(&member);
                    if self.at > before {
                        compacted = 0;
                    }
                    broken
                }
                Err(status) => Err(status.into()),
            };
            let Err(err) = broken else {
                SystemClock.sleep(PAUSE).await;
                continue;
            };
            let Some(status) = err.downcast_ref::<Status>() else {
                return err;
            };
            if fault::stable_reason(status).as_deref() == Some("COMPACTED") {
                // A restarted member retains fewer changes than the others.
                compacted += 1;
                if compacted < members {
                    client.fail_over();
                    continue;
                }
            }
            if status.code() == Code::OutOfRange {
                return CliError::failed(strip_control_sequences(status.message()))
                    .hint(
                        "run `oast run list` to see the current state, then `oast watch --all` \
                        to follow new changes",
                    )
                    .into();
            }
            // An error from the member is final, but a connection error may be transient.
            if !is_retryable(status) && fault::stable_reason(status).is_some() {
                return err;
            }
            SystemClock.sleep(PAUSE).await;
        }
    }

    /// Prints a stream's changes. Returns `Ok` when the watch should switch to another member.
    async fn print_stream(
        &mut self,
        mut stream: Streaming<v1::WatchResponse>,
    ) -> anyhow::Result<()> {
        let first = self.at == 0;
        loop {
            let message = match with_timeout(&SystemClock, SILENCE, stream.message()).await {
                Ok(message) => message?,
                Err(_) => return Ok(()),
            };
            let Some(message) = message else {
                return Ok(());
            };
            if first && self.at == 0 && self.output.is_text() {
                print_note(format!(
                    "Following changes after {}. Press Ctrl-C to stop.",
                    message.seq
                ));
            }
            for change in message.changes {
                if let Some(change) = ChangeJson::read(change) {
                    self.print(&change)?;
                }
            }
            self.at = message.seq;
        }
    }

    fn print(&self, change: &ChangeJson) -> std::io::Result<()> {
        // The stream never ends, so every JSON format prints one value per line.
        let output = self.output.streaming();
        let (kind, name, what) = match &change.what {
            ChangedJson::Run(run) => {
                let about = if run.reason.is_empty() {
                    &run.subject
                } else {
                    &run.reason
                };
                ("run", &run.id, format!("{}  {}", run.phase, about))
            }
            ChangedJson::Rollout(rollout) => {
                let what = format!("{}  {} to {}", rollout.phase, rollout.fleet, rollout.to);
                ("rollout", &rollout.id, what)
            }
            ChangedJson::Fleet(fleet) => ("fleet", &fleet.name, format!("target {}", fleet.target)),
            ChangedJson::DeletedFleet(name) => ("fleet", name, "deleted".to_owned()),
        };
        let line = || {
            let what = what.lines().next().unwrap_or_default();
            let what = strip_control_sequences(what).replace('_', " ");
            format!(
                "{:<10} {kind:<7} {:<10} {}\n",
                change.seq,
                strip_control_sequences(name),
                what.trim_end()
            )
        };
        output.one(name, change, line)
    }
}
