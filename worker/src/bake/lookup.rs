//! Looks up layers that the farm has already built.
//!
//! Lookups go to the members, whose ledger records every finished step. Without a session, a lookup
//! times out as a cache miss, and the step harmlessly runs again. Before running a step, the worker
//! asks the leader whether another worker is already running it, and proceeds if there is no
//! response.

use std::collections::BTreeMap;
use std::time::Duration;

use oast_artifacts::Digest;
use oast_daemon::clock::{SharedClock, with_timeout};
use oast_daemon::secret::Secret;
use oast_daemon::telemetry::error_chain;
use oast_model::bake::CachedLayer;
use oast_model::codec::Packed as _;
use oast_model::ids::LeaseToken;
use oast_model::task::BakeLineage;
use oast_proto::worker::LOOKUP_KEYS_MAX;
use oast_proto::worker::v1 as wire;
use oast_proto::worker::v1::workers_client::WorkersClient;
use tokio::sync::watch;
use tonic::transport::Channel;
use tracing::{debug, warn};

use crate::credentials::authorized_request;

/// Total time for all attempts, which is enough for a leader election.
const PATIENCE: Duration = Duration::from_secs(8);
/// Timeout for one response.
const ANSWER: Duration = Duration::from_secs(3);
/// Timeout for a claim, after which the work proceeds without a response.
const CLAIM: Duration = Duration::from_secs(1);
/// Delay between attempts.
const PAUSE: Duration = Duration::from_millis(100);

/// The response to a layer claim.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LayerClaim {
    /// No other worker is known to be running the step.
    Free,
    /// The named worker is running the step.
    Taken(String),
    /// The step has finished in the meantime.
    Known(Box<CachedLayer>),
}

/// Looks up known layers.
#[tonic::async_trait]
pub trait LayerLookup: std::fmt::Debug + Send + Sync + 'static {
    /// The known layers, by key, for consecutive steps of the work under a lease.
    async fn find(
        &self,
        first_step: usize,
        keys: &[Digest],
        token: LeaseToken,
    ) -> BTreeMap<Digest, CachedLayer>;

    /// Claims the right to build a key's layer, as a step of the work under a lease.
    async fn claim(&self, key: Digest, token: LeaseToken, step: u16) -> LayerClaim;

    /// The present lineage of the bake under a lease; `None` if there is no response.
    async fn lineage(&self, _token: LeaseToken) -> Option<BakeLineage> {
        None
    }
}

/// Looks up layers over the session's connection.
#[derive(Clone, Debug)]
pub struct RemoteLayerLookup {
    /// The channel to the leader while there is one.
    pub channel: watch::Receiver<Option<Channel>>,
    /// Our access token, where we have no certificate.
    pub token: Option<Secret<String>>,
    /// For timeouts.
    pub clock: SharedClock,
}

#[tonic::async_trait]
impl LayerLookup for RemoteLayerLookup {
    async fn find(
        &self,
        first_step: usize,
        keys: &[Digest],
        token: LeaseToken,
    ) -> BTreeMap<Digest, CachedLayer> {
        let mut layers = BTreeMap::new();
        for request in lookup_requests(first_step, keys, token) {
            let finding = self.find_with_retries(request);
            match with_timeout(&*self.clock, PATIENCE, finding).await {
                Ok(found) => layers.extend(found),
                Err(late) => {
                    warn!(error = %error_chain(&late), "Layer lookup failed; cached steps may run again.");
                    break;
                }
            }
        }
        layers
    }

    async fn claim(&self, key: Digest, token: LeaseToken, step: u16) -> LayerClaim {
        let open = self.channel.borrow().clone();
        let Some(open) = open else {
            return LayerClaim::Free;
        };
        let wire_request = wire::ClaimLayerRequest {
            key: key.to_string(),
            token: token.as_u64(),
            step: u32::from(step),
        };
        let mut request = authorized_request(self.token.as_ref(), wire_request);
        request.set_timeout(CLAIM);
        let mut members = WorkersClient::new(open);
        let answer = with_timeout(&*self.clock, CLAIM, members.claim_layer(request)).await;
        let answer = match answer {
            Ok(Ok(answer)) => answer.into_inner(),
            Ok(Err(status)) => {
                debug!(code = ?status.code(), reason = status.message(), "Cannot tell whether another worker is building the layer; building it here.");
                return LayerClaim::Free;
            }
            Err(_) => return LayerClaim::Free,
        };
        if !answer.maker.is_empty() {
            return LayerClaim::Taken(answer.maker);
        }
        match CachedLayer::unpack(&answer.layer) {
            Ok(layer) => LayerClaim::Known(Box::new(layer)),
            Err(_) => LayerClaim::Free,
        }
    }

    async fn lineage(&self, token: LeaseToken) -> Option<BakeLineage> {
        let mut members = WorkersClient::new(self.channel.borrow().clone()?);
        let token = token.as_u64();
        let mut request =
            authorized_request(self.token.as_ref(), wire::GetLineageRequest { token });
        request.set_timeout(ANSWER);
        let answer = with_timeout(&*self.clock, ANSWER, members.get_lineage(request)).await;
        let answer = answer.ok()?.inspect_err(|status| {
            debug!(code = ?status.code(), reason = status.message(), "Failed to read a bake's lineage.");
        });
        BakeLineage::unpack(&answer.ok()?.into_inner().lineage).ok()
    }
}

impl RemoteLayerLookup {
    async fn find_with_retries(
        &self,
        wire_request: wire::FindLayersRequest,
    ) -> BTreeMap<Digest, CachedLayer> {
        let mut channel = self.channel.clone();
        loop {
            let open = match channel.wait_for(Option::is_some).await {
                Ok(open) => open.clone(),
                // The session has ended permanently, because the worker is stopping.
                Err(_) => return BTreeMap::new(),
            };
            if let Some(open) = open {
                let mut request = authorized_request(self.token.as_ref(), wire_request.clone());
                request.set_timeout(ANSWER);
                match WorkersClient::new(open).find_layers(request).await {
                    Ok(answer) => return decode_layers(answer.into_inner()),
                    Err(status) => {
                        debug!(code = ?status.code(), reason = status.message(), "Layer lookup failed; retrying.");
                    }
                }
            }
            self.clock.sleep(PAUSE).await;
        }
    }
}

/// Splits a lookup into requests that the leader accepts.
fn lookup_requests(
    first_step: usize,
    keys: &[Digest],
    token: LeaseToken,
) -> Vec<wire::FindLayersRequest> {
    let first_steps = (first_step..).step_by(LOOKUP_KEYS_MAX);
    let parts = first_steps.zip(keys.chunks(LOOKUP_KEYS_MAX));
    parts
        .map(|(first_step, keys)| wire::FindLayersRequest {
            keys: keys.iter().map(ToString::to_string).collect(),
            first_step: u32::try_from(first_step).unwrap_or(u32::MAX),
            token: token.as_u64(),
        })
        .collect()
}

fn decode_layers(answer: wire::FindLayersResponse) -> BTreeMap<Digest, CachedLayer> {
    let layers = answer.layers.iter().filter_map(|body| {
        let layer = CachedLayer::unpack(body)
            .inspect_err(|err| warn!(error = %error_chain(err), "Failed to read a cached layer."))
            .ok()?;
        Some((layer.key, layer))
    });
    layers.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_lookup_is_split_and_keeps_the_step_of_each_key() {
        let keys = Vec::from_iter((0..2_001_u16).map(|step| Digest::of(&step.to_le_bytes())));
        let token = LeaseToken::from_u64(7);
        let requests = lookup_requests(3, &keys, token);
        let parts = requests.iter().map(|it| (it.first_step, it.keys.len()));
        assert_eq!(
            Vec::from_iter(parts),
            [(3, 1_000), (1_003, 1_000), (2_003, 1)]
        );
        assert_eq!(requests[2].keys, [keys[2_000].to_string()]);
        assert!(lookup_requests(3, &[], token).is_empty());
    }
}
