//! Serves this worker's cache to nearby workers that a member has authorized.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use bytes::Bytes;
use oast_artifacts::{ArtifactStore, CacheSecret};
use oast_daemon::metrics::{Counter, Metric, MetricsRegistry};
use oast_daemon::task::TaskRegistry;
use oast_proto::worker::v1 as wire;
use oast_proto::worker::v1::nearby_cache_server::{NearbyCache, NearbyCacheServer};
use tokio::sync::Semaphore;
use tonic::service::Routes;
use tonic::{Request, Response, Status};

/// How long a read waits for a chunk that this worker is fetching.
pub(super) const FETCH_WAIT: Duration = Duration::from_secs(30);
/// Reads at once, each of which takes a thread.
const READS_MAX: usize = 64;
/// Anyone can call, and a ticket has 60 bytes.
const REQUEST_BYTES_MAX: usize = 1024;

/// The service `NearbyCache`.
#[derive(Debug)]
pub struct SharedCache {
    store: ArtifactStore,
    secret: CacheSecret,
    tasks: TaskRegistry,
    reads: Arc<Semaphore>,
    bytes: Counter,
}

impl SharedCache {
    /// The routes of the port. They serve nothing while `store` is the members' folder.
    pub fn routes(
        store: ArtifactStore,
        secret: CacheSecret,
        tasks: TaskRegistry,
        metrics: &MetricsRegistry,
    ) -> Router {
        let bytes = metrics.counters(Metric::WorkerStoreBytes);
        let cache = SharedCache {
            store,
            secret,
            tasks,
            reads: Arc::new(Semaphore::new(READS_MAX)),
            bytes: bytes.with(&["to_nearby"]),
        };
        let server = NearbyCacheServer::new(cache).max_decoding_message_size(REQUEST_BYTES_MAX);
        Routes::new(server).into_axum_router()
    }
}

impl NearbyCache for SharedCache {
    async fn read_chunk(
        &self,
        request: Request<wire::ReadChunkRequest>,
    ) -> Result<Response<wire::ReadChunkResponse>, Status> {
        let chunk = self.secret.chunk_of(&request.get_ref().ticket);
        let chunk = chunk.ok_or_else(|| {
            Status::permission_denied("no member has issued this ticket since the worker started")
        })?;
        let (store, key) = (self.store.clone(), self.secret.key(chunk));
        let turn = Arc::clone(&self.reads).acquire_owned().await;
        let read = move || {
            let _turn = turn;
            let file = store.cached_chunk(chunk, FETCH_WAIT);
            file.map_or_else(Bytes::new, |file| key.seal(&file))
        };
        let sealed = self.tasks.blocking("share-chunk", read).await;
        let sealed = sealed.map_err(|lost| Status::unavailable(lost.to_string()))?;
        self.bytes.add(sealed.len() as u64);
        Ok(Response::new(wire::ReadChunkResponse { sealed }))
    }
}
