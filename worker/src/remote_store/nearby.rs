//! Reads chunks from nearby workers, and tells the leader which ones this worker has.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use oast_artifacts::{
    ArtifactStore, CacheSecret, ChunkGrant, Digest, NearbyCaches, SealingKey, pack_digests,
};
use oast_daemon::clock::{SharedClock, with_timeout};
use oast_daemon::metrics::{Counter, CounterFamily, Metric, MetricsRegistry};
use oast_daemon::secret::Secret;
use oast_daemon::task::TaskRegistry;
use oast_daemon::telemetry::error_chain;
use oast_proto::worker::v1 as wire;
use oast_proto::worker::v1::nearby_cache_client::NearbyCacheClient;
use oast_proto::worker::v1::store_client::StoreClient;
use oast_tls::MemberDialer;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};
use tracing::{debug, warn};

use super::block_on;
use super::shared_cache::FETCH_WAIT;
use crate::credentials::authorized_request;

/// Maximum chunks in a call to the leader, which accepts no more.
const CALL_CHUNKS: usize = 4096;
/// Timeout for the leader's response.
const LOCATE: Duration = Duration::from_secs(5);
/// Interval between calls that keep this worker in the leader's directory.
const ANNOUNCE_EVERY: Duration = Duration::from_secs(30);
/// After this long without a call, the leader asks for the whole list again.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(90);
/// A holder is nearby: it has this long to accept a connection, and to answer a ping.
const NEAR: Duration = Duration::from_secs(2);
/// A holder that failed is not asked again for this long. Connections are renewed as often.
const REMEMBER: Duration = Duration::from_secs(60);

/// This worker's part in its region's caches.
#[derive(Clone, Debug)]
pub struct CacheSharing {
    /// Empty if the worker has none.
    pub region: String,
    /// Where it serves its cache.
    pub address: SocketAddr,
    /// Known to the leader and this worker.
    pub secret: CacheSecret,
    /// The channel to the leader while there is one.
    pub leader: watch::Receiver<Option<Channel>>,
    /// Our access token, where we have no certificate.
    pub token: Option<Secret<String>>,
    /// For timeouts.
    pub clock: SharedClock,
}

impl CacheSharing {
    async fn call(
        &self,
        wanted_chunks: &[Digest],
        held_chunks: &[Digest],
        ends_list: bool,
    ) -> Result<wire::LocateChunksResponse, Status> {
        let leader = self.leader.borrow().clone();
        let leader =
            leader.ok_or_else(|| Status::unavailable("there is no session with the leader"))?;
        let request = wire::LocateChunksRequest {
            region: self.region.clone(),
            address: self.address.to_string(),
            secret: self.secret.to_bytes(),
            wanted: pack_digests(wanted_chunks),
            held: pack_digests(held_chunks),
            ends_list,
        };
        let request = authorized_request(self.token.as_ref(), request);
        let mut leader = StoreClient::new(leader);
        match with_timeout(&*self.clock, LOCATE, leader.locate_chunks(request)).await {
            Ok(answer) => Ok(answer?.into_inner()),
            Err(late) => Err(Status::deadline_exceeded(late.to_string())),
        }
    }

    async fn announce(&self, chunks: &[Digest]) -> Result<(), Status> {
        for held in chunks.chunks(CALL_CHUNKS) {
            self.call(&[], held, false).await?;
        }
        Ok(())
    }

    /// Tries again with each new session. A link that breaks during a transfer also ends the session, and a
    /// leader that still knows this worker does not ask for its list.
    async fn announce_across_sessions(&self, chunks: &[Digest]) -> Result<(), Status> {
        let mut leader = self.leader.clone();
        loop {
            leader.mark_unchanged();
            let Err(status) = self.announce(chunks).await else {
                return Ok(());
            };
            let changed = with_timeout(&*self.clock, FORGOTTEN_AFTER, leader.changed()).await;
            if !matches!(changed, Ok(Ok(()))) {
                return Err(status);
            }
        }
    }

    /// Stays in the leader's directory until shutdown, and lists the cache for each new leader.
    pub async fn keep_announced(mut self, store: ArtifactStore, tasks: TaskRegistry) {
        let mut has_warned = false;
        loop {
            self.leader.mark_unchanged();
            match self.renew(&store, &tasks).await {
                Err(status) if status.code() == Code::InvalidArgument && !has_warned => {
                    has_warned = true;
                    let reason = status.message();
                    warn!(reason, "The leader rejected `share_cache`; correct it.");
                }
                Err(status) => debug!(
                    reason = status.message(),
                    "Cannot register the shared cache with the leader."
                ),
                Ok(()) => {}
            }
            tokio::select! {
                () = self.clock.sleep(ANNOUNCE_EVERY) => {}
                changed = self.leader.changed() => if changed.is_err() { return },
            }
        }
    }

    async fn renew(&self, store: &ArtifactStore, tasks: &TaskRegistry) -> Result<(), Status> {
        if self.call(&[], &[], false).await?.wants_list {
            let store = store.clone();
            let listing = tasks.blocking("list-cache", move || store.cached_chunks());
            let listing = listing.await.map_err(|lost| internal_status(&lost))?;
            self.announce(&listing.map_err(|err| internal_status(&err))?)
                .await?;
            self.call(&[], &[], true).await?;
        }
        Ok(())
    }
}

fn internal_status(err: &(dyn std::error::Error + 'static)) -> Status {
    Status::internal(error_chain(err).to_string())
}

/// The reading side.
#[derive(Debug)]
pub(super) struct NearbyReader {
    sharing: Arc<CacheSharing>,
    runtime: Handle,
    /// The connection to each holder, or None if it failed, with the time of that entry.
    holders: Mutex<BTreeMap<SocketAddr, (Option<Channel>, Duration)>>,
    reads: CounterFamily,
    bytes: Counter,
}

impl NearbyReader {
    pub(super) fn new(
        sharing: CacheSharing,
        runtime: Handle,
        metrics: &MetricsRegistry,
    ) -> NearbyReader {
        let bytes = metrics.counters(Metric::WorkerStoreBytes);
        NearbyReader {
            sharing: Arc::new(sharing),
            runtime,
            holders: Mutex::default(),
            reads: metrics.counters(Metric::WorkerNearbyReads),
            bytes: bytes.with(&["from_nearby"]),
        }
    }

    fn holders(&self) -> MutexGuard<'_, BTreeMap<SocketAddr, (Option<Channel>, Duration)>> {
        self.holders.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// None if the holder failed recently.
    fn channel(&self, holder: SocketAddr) -> Option<Channel> {
        let now = self.sharing.clock.monotonic();
        let connect = || {
            let _inside = self.runtime.enter();
            let endpoint = Endpoint::from_shared(format!("http://{holder}")).ok()?;
            let endpoint = endpoint
                .connect_timeout(NEAR)
                .http2_keep_alive_interval(NEAR)
                .keep_alive_timeout(NEAR);
            Some(endpoint.connect_with_connector_lazy(MemberDialer::plain().connector()))
        };
        let mut holders = self.holders();
        holders.retain(|_, (_, since)| now < *since + REMEMBER);
        let (channel, _) = holders.entry(holder).or_insert_with(|| (connect(), now));
        channel.clone()
    }

    /// Returns the sealed file, which is empty if the holder lacks it.
    fn ask(&self, channel: Channel, ticket: Bytes) -> Result<Bytes, String> {
        let clock = self.sharing.clock.clone();
        let asking = async move {
            let mut holder = NearbyCacheClient::new(channel);
            let answer = holder.read_chunk(wire::ReadChunkRequest { ticket });
            let answer = with_timeout(&*clock, FETCH_WAIT + NEAR, answer).await;
            let answer = answer.map_err(|late| late.to_string())?;
            let answer = answer.map_err(|status| status.message().to_owned())?;
            Ok(answer.into_inner().sealed)
        };
        block_on(&self.runtime, asking).unwrap_or_else(|| Err("the worker is stopping".to_owned()))
    }

    fn avoid(&self, holder: SocketAddr, reason: &str) {
        let failed = (None, self.sharing.clock.monotonic());
        if !matches!(self.holders().insert(holder, failed), Some((None, _))) {
            warn!(%holder, reason, "A nearby worker's cache is not working; fetching from the members.");
        }
    }
}

impl NearbyCaches for NearbyReader {
    fn locate(&self, chunks: &[Digest]) -> Vec<ChunkGrant> {
        let (sharing, chunks) = (Arc::clone(&self.sharing), chunks.to_vec());
        let locating = async move {
            let mut grants = Vec::new();
            for wanted in chunks.chunks(CALL_CHUNKS) {
                match sharing.call(wanted, &[], false).await {
                    Ok(answer) => grants.extend(answer.chunks.into_iter().filter_map(read_grant)),
                    Err(status) => {
                        debug!(
                            reason = status.message(),
                            "Cannot locate chunks on nearby workers."
                        );
                        break;
                    }
                }
            }
            grants
        };
        block_on(&self.runtime, locating).unwrap_or_default()
    }

    fn read(&self, grant: &ChunkGrant, is_valid: &dyn Fn(&[u8]) -> bool) -> Option<Bytes> {
        let channel = self.channel(grant.holder);
        let answer = channel.map(|channel| self.ask(channel, grant.ticket.clone()));
        let (result, file) = match answer {
            None => ("unreachable", None),
            Some(Err(reason)) => {
                self.avoid(grant.holder, &reason);
                ("unreachable", None)
            }
            Some(Ok(sealed)) if sealed.is_empty() => ("absent", None),
            Some(Ok(sealed)) => match grant.key.open(&sealed).filter(|file| is_valid(file)) {
                Some(file) => {
                    self.bytes.add(file.len() as u64);
                    ("hit", Some(file))
                }
                None => {
                    warn!(holder = %grant.holder, "A nearby worker sent a damaged chunk; fetching it from the members.");
                    ("damaged", None)
                }
            },
        };
        self.reads.with(&[result]).inc();
        file
    }

    fn announce(&self, chunks: Vec<Digest>) {
        let sharing = Arc::clone(&self.sharing);
        self.runtime.spawn(async move {
            if let Err(status) = sharing.announce_across_sessions(&chunks).await {
                debug!(
                    reason = status.message(),
                    "Cannot report newly cached chunks."
                );
            }
        });
    }
}

fn read_grant(nearby_chunk: wire::NearbyChunk) -> Option<ChunkGrant> {
    Some(ChunkGrant {
        chunk: Digest::from_bytes(nearby_chunk.chunk[..].try_into().ok()?),
        holder: nearby_chunk.address.parse().ok()?,
        ticket: nearby_chunk.ticket,
        key: SealingKey::from_bytes(&nearby_chunk.key)?,
    })
}
