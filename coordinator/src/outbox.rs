//! Delivers the ledger's outbox while this member is the leader.
//!
//! ```text
//! ledger changes -> DeliveryPlanner -> confirm leadership -> send -> RecordDeliveries
//! ```
//!
//! A message is sent before its result is recorded, so a leader that stops in between causes a
//! duplicate and never a loss. See `docs/design/integrations.md#statuses-and-notifications`.

mod git_host;
mod mail;
mod notifier;
mod payloads;
#[cfg(test)]
mod tests;

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use oast_daemon::clock::with_timeout;
use oast_daemon::metrics::{CounterFamily, Metric, MetricsRegistry};
use oast_daemon::panic::{PanicScope, contain_future};
use oast_ledger::delivery::{DeliveryPlanner, NoticeText, PlannedDelivery};
use oast_ledger::state::{
    Command, DELIVERIES_MAX, DeliveryFailure, DeliveryResult, DestinationSpec, Ledger,
    OutboxDestination, OutboxKey, OutboxMessage,
};
use oast_model::codec;
use oast_model::digest::Digest;
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use crate::ledger_client::LedgerClient;
use crate::secrets::SecretStore;
pub use notifier::Notifier;
pub(crate) use notifier::OutgoingNotice;

/// The longest attempt. It must be shorter than [`oast_ledger::state::REPEAT_AFTER`].
const ATTEMPT_LIMIT: Duration = Duration::from_secs(25);
/// The time between two plans while messages wait, and between two attempts to use the ledger.
const TURN: Duration = Duration::from_millis(250);
/// The time between two plans of an idle outbox, which only expire entries.
const IDLE_TURN: Duration = Duration::from_secs(60);

/// The kind of a failed attempt, and its cause without secrets.
pub(crate) type AttemptFailure = (DeliveryFailure, String);

/// Sends the outbox's messages.
pub(crate) struct OutboxSender {
    farm: LedgerClient,
    secrets: SecretStore,
    notifier: Notifier,
    attempts: CounterFamily,
}

impl OutboxSender {
    pub(crate) fn new(
        farm: LedgerClient,
        secrets: SecretStore,
        notifier: Notifier,
        metrics: &MetricsRegistry,
    ) -> OutboxSender {
        OutboxSender {
            farm,
            secrets,
            notifier,
            attempts: metrics.counters(Metric::DeliveriesTotal),
        }
    }

    /// Runs until shutdown. The end of a term drops the requests in flight.
    pub(crate) async fn run(self, shutdown: CancellationToken) {
        let mut leadership = self.farm.leadership();
        loop {
            let term = self.farm.leading();
            let term_ends = async {
                while self.farm.leading() == term {
                    tokio::select! {
                        Ok(()) = leadership.changed() => {}
                        () = self.farm.clock().sleep(4 * TURN) => {}
                    }
                }
            };
            tokio::select! {
                biased;
                () = shutdown.cancelled() => return,
                () = term_ends => {}
                () = self.lead(term.unwrap_or_default()), if term.is_some() => {}
            }
        }
    }

    /// Delivers for one term. It returns only when the member stops.
    async fn lead(&self, term: u64) {
        let clock = self.farm.clock();
        self.confirm_leadership(term).await;
        let mut planner = DeliveryPlanner::new(&self.farm.view(), clock.wall());
        let mut changes = self.farm.changes();
        let (mut sending, mut recording) = (FuturesUnordered::new(), FuturesUnordered::new());
        let mut results: Vec<DeliveryResult> = Vec::new();
        let mut planned = self.farm.view().outbox().clone();
        let mut next_plan = Duration::ZERO;
        loop {
            {
                let view = self.farm.view();
                // Most commands of a busy farm leave the outbox as it is.
                if clock.monotonic() >= next_plan || !view.outbox().is_same_as(&planned) {
                    let plan = planner.plan(&view, clock.wall());
                    planned = view.outbox().clone();
                    next_plan = clock.monotonic() + if plan.has_backlog { TURN } else { IDLE_TURN };
                    plan.dropped.iter().for_each(|to| self.count_dropped(to));
                    results.extend(plan.expired);
                    for delivery in plan.deliveries {
                        sending.push(self.deliver(term, delivery));
                    }
                }
            }
            if recording.is_empty() && !results.is_empty() {
                let batch = results.drain(..results.len().min(DELIVERIES_MAX));
                recording.push(self.record(batch.collect()));
            }
            tokio::select! {
                Some((delivery, attempt)) = sending.next() => {
                    results.push(planner.finish(delivery, attempt, clock.wall()));
                }
                Some(keys) = recording.next() => {
                    keys.iter().for_each(|key| planner.release(key));
                    next_plan = Duration::ZERO;
                }
                changed = changes.changed() => if changed.is_err() {
                    return std::future::pending().await;
                },
                () = clock.sleep(next_plan.saturating_sub(clock.monotonic())) => {}
            }
        }
    }

    /// Waits until a quorum confirms this term, so that a replaced leader sends nothing outdated.
    async fn confirm_leadership(&self, term: u64) {
        while self.farm.read().await.is_err() || self.farm.leading() != Some(term) {
            self.farm.clock().sleep(TURN).await;
        }
    }

    /// Proposes results until the ledger has them. Giving up would send their messages again.
    async fn record(&self, results: Vec<DeliveryResult>) -> Vec<OutboxKey> {
        let keys = results.iter().map(|result| result.key.clone()).collect();
        let command = Command::RecordDeliveries { results };
        let seq = loop {
            match self.farm.write_as_leader(command.clone()).await {
                Ok(written) => break written.seq,
                Err(error) => debug!(%error, "Failed to record deliveries; will retry."),
            }
            self.farm.clock().sleep(TURN).await;
        };
        while self.farm.wait_for_applied(seq).await.is_err() {
            self.farm.clock().sleep(TURN).await;
        }
        keys
    }

    async fn deliver(
        &self,
        term: u64,
        delivery: PlannedDelivery,
    ) -> (PlannedDelivery, Result<u32, AttemptFailure>) {
        self.confirm_leadership(term).await;
        let subject = format!("{:?}", delivery.key.destination);
        let sending = contain_future(PanicScope::Remote, &subject, Box::pin(self.send(&delivery)));
        let attempt = with_timeout(&**self.farm.clock(), ATTEMPT_LIMIT, sending).await;
        let attempt = attempt.map(|sent| {
            sent.unwrap_or_else(|panic| Err((DeliveryFailure::Rejected, panic.to_string())))
        });
        let attempt = attempt.unwrap_or_else(|_| {
            let message = format!("no response within {} s", ATTEMPT_LIMIT.as_secs());
            Err((DeliveryFailure::Unavailable, message))
        });
        let destination = &delivery.key.destination;
        let result = match &attempt {
            Ok(_) => "delivered",
            Err((DeliveryFailure::Rejected, error)) => {
                warn!(?destination, %error, "A message was rejected and will not be retried.");
                "rejected"
            }
            Err((_, error)) => {
                warn!(?destination, %error, "Failed to deliver a message; will retry.");
                "failed"
            }
        };
        self.attempts.with(&[destination.kind(), result]).inc();
        (delivery, attempt)
    }

    async fn send(&self, delivery: &PlannedDelivery) -> Result<u32, AttemptFailure> {
        let view = self.farm.view();
        match (
            view.destination_spec(&delivery.key.destination),
            &delivery.entry.message,
        ) {
            (Some(DestinationSpec::Repository(spec)), _) => {
                let client = self.secrets.host_client(spec);
                let client =
                    client.map_err(|error| (DeliveryFailure::Misconfigured, error.message))?;
                git_host::post_to_git_host(&client, delivery, self.notifier.base_url()).await
            }
            (Some(DestinationSpec::Rule(team, rule)), OutboxMessage::Notice(notice)) => {
                let outgoing = OutgoingNotice {
                    id: message_id(&view, delivery),
                    at: delivery.entry.changed_at,
                    team,
                    rule,
                    text: NoticeText::of(notice, delivery.entry.replaced),
                    notice: Some(notice),
                };
                let now = self.farm.clock().wall();
                let sent = self.notifier.send(&self.secrets, &outgoing, now).await;
                sent.map(|()| 1)
            }
            // The ledger has removed the entry with its destination, and ignores the result.
            _ => Ok(0),
        }
    }

    fn count_dropped(&self, destination: &OutboxDestination) {
        warn!(
            ?destination,
            "Dropped a message that was queued for too long."
        );
        self.attempts.with(&[destination.kind(), "dropped"]).inc();
    }
}

/// An id that every attempt of a message shares, by which a receiver recognizes a duplicate.
fn message_id(view: &Ledger, delivery: &PlannedDelivery) -> String {
    let farm = view.farm();
    let parts = (&farm.name, &farm.id, &delivery.key, delivery.entry.revision);
    let mut id = Digest::of(&codec::encode(&parts)).to_string();
    id.truncate(32);
    id
}
