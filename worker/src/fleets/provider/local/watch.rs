//! A fleet's changes, from the watches of its sets.
//!
//! Works in rounds. A round lists the fleet's sets and watches each, until a watch fails or it is
//! time to check for added or removed sets. The stream ends only when it is dropped.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::stream::{BoxStream, SelectAll};
use futures_util::{Stream, StreamExt};
use tonic::{Code, Request, Status};

use oast_daemon::clock::with_timeout;
use oast_proto::localcloud::v1 as wire;

use super::LocalProvider;
use super::convert::fleet_observation;
use crate::fleets::provider::{FleetObservation, ProviderError};

/// Interval between checks for added or removed sets.
const NEW_SETS: Duration = Duration::from_secs(2);
/// Pause after a failure.
const PAUSE: Duration = Duration::from_millis(250);

type WatchItem = Result<FleetObservation, ProviderError>;
type FleetWatches = SelectAll<BoxStream<'static, Result<wire::SetState, Status>>>;

struct WatchState {
    provider: LocalProvider,
    fleet: String,
    round: Option<WatchRound>,
    last: Option<FleetObservation>,
}

struct WatchRound {
    known: BTreeMap<String, wire::SetState>,
    watches: FleetWatches,
    until: Duration,
}

pub(super) fn watch_fleet(provider: LocalProvider, fleet: String) -> impl Stream<Item = WatchItem> {
    let watch = WatchState {
        provider,
        fleet,
        round: None,
        last: None,
    };
    futures_util::stream::unfold(watch, |mut watch| async move {
        let item = watch.next().await;
        Some((item, watch))
    })
}

impl WatchState {
    async fn next(&mut self) -> WatchItem {
        loop {
            let Some(round) = &mut self.round else {
                match self.provider.start_watch_round(&self.fleet).await {
                    Ok(round) => {
                        let observation = round.observation();
                        self.round = Some(round);
                        if let Some(observation) = self.if_changed(observation) {
                            return Ok(observation);
                        }
                    }
                    Err(err) => {
                        // Always emit the next successful observation, even if it equals the
                        // previous one.
                        self.last = None;
                        self.provider.clock.sleep(PAUSE).await;
                        return Err(err);
                    }
                }
                continue;
            };
            let clock = &*self.provider.clock;
            let left = round.until.saturating_sub(clock.monotonic());
            match with_timeout(clock, left, round.change()).await {
                Ok(Ok(())) => {
                    let observation = round.observation();
                    if let Some(observation) = self.if_changed(observation) {
                        return Ok(observation);
                    }
                }
                // A hook's set is deleted while the first batch waits for its instances.
                Ok(Err(status)) if status.code() == Code::NotFound => self.round = None,
                // The cloud is down, which a new round reports.
                Ok(Err(_)) => {
                    self.provider.clock.sleep(PAUSE).await;
                    self.round = None;
                }
                Err(_) => self.round = None,
            }
        }
    }

    fn if_changed(&mut self, observation: FleetObservation) -> Option<FleetObservation> {
        if self.last.as_ref() == Some(&observation) {
            return None;
        }
        self.last = Some(observation.clone());
        Some(observation)
    }
}

impl WatchRound {
    async fn change(&mut self) -> Result<(), Status> {
        match self.watches.next().await {
            Some(state) => {
                let state = state?;
                if let Some(name) = name_of(&state) {
                    self.known.insert(name, state);
                }
                Ok(())
            }
            // There are no sets yet, so wait for the next round.
            None => std::future::pending().await,
        }
    }

    fn observation(&self) -> FleetObservation {
        fleet_observation(self.known.values())
    }
}

impl LocalProvider {
    async fn start_watch_round(&self, fleet: &str) -> Result<WatchRound, ProviderError> {
        let mut round = WatchRound {
            known: BTreeMap::new(),
            watches: SelectAll::new(),
            until: self.clock.monotonic() + NEW_SETS,
        };
        for state in self.states(fleet).await? {
            let Some(set) = name_of(&state) else { continue };
            let call = Request::new(wire::WatchRequest { set: set.clone() });
            round
                .watches
                .push(match self.client.clone().watch(call).await {
                    Ok(answer) => answer.into_inner().boxed(),
                    Err(status) => futures_util::stream::once(async { Err(status) }).boxed(),
                });
            round.known.insert(set, state);
        }
        Ok(round)
    }
}

fn name_of(state: &wire::SetState) -> Option<String> {
    Some(state.set.as_ref()?.spec.as_ref()?.name.clone())
}
