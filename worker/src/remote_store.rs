//! Remote access to the artifact store, for a worker that does not share the members' directory.
//!
//! Store calls block arbitrary threads, so the connections run on a small dedicated runtime that is
//! never blocked.

mod connection;
mod nearby;
mod shared_cache;

use std::sync::{Arc, mpsc};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use camino::{Utf8Path, Utf8PathBuf};
use oast_artifacts::{
    ArtifactStore, Digest, NearbyCaches, NoteAct, NoteOutcome, RemoteBlobStatus, RemoteStore,
    RemoteStoreError, SegmentKey, StoreObject, pack_digests, unpack_digests,
};
use oast_daemon::clock::{SharedClock, with_timeout};
use oast_daemon::metrics::{Counter, Metric, MetricsRegistry};
use oast_daemon::secret::Secret;
use oast_daemon::task::TaskRegistry;
use oast_daemon::telemetry::error_chain;
use oast_proto::worker::v1 as wire;
use oast_proto::worker::v1::note_request::Act;
use oast_proto::worker::v1::object::Name;
use oast_proto::worker::v1::store_client::StoreClient;
use oast_tls::MemberDialer;
use tokio::io::AsyncWriteExt as _;
use tokio::runtime::{Handle, Runtime};
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};
use tracing::{debug, warn};

use self::connection::{ANSWER, CallKind, MemberConnection};
pub use self::nearby::CacheSharing;
use self::nearby::NearbyReader;
pub use self::shared_cache::SharedCache;
use crate::address::MemberAddresses;

/// A put of more bytes is a bulk call.
const SMALL_PUT_BYTES: usize = 256 << 10;
/// Interval between cache size checks.
const TRIM_EVERY: Duration = Duration::from_secs(10 * 60);
/// Age after which a killed worker's partial writes are discarded.
const TORN: Duration = Duration::from_secs(24 * 60 * 60);

/// A remote store served by the members.
#[derive(Debug)]
pub struct MemberStore {
    line: Arc<MemberConnection>,
    nearby: Option<NearbyReader>,
    fetched_bytes: Counter,
    sent_bytes: Counter,
    /// `None` only during drop.
    runtime: Option<Runtime>,
}

impl MemberStore {
    /// Creates a store that may use any of these members.
    ///
    /// # Errors
    /// A thread cannot be spawned.
    pub fn new(
        addresses: MemberAddresses,
        dialer: MemberDialer,
        token: Option<Secret<String>>,
        clock: SharedClock,
        sharing: Option<CacheSharing>,
        metrics: &MetricsRegistry,
    ) -> std::io::Result<MemberStore> {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("upstream")
            .enable_all()
            .build()?;
        let retries = metrics.counter(Metric::WorkerStoreRetries);
        let line = MemberConnection::new(addresses, dialer, token, clock, retries);
        let line = Arc::new(line);
        runtime.spawn(Arc::clone(&line).close_idle_lanes());
        let bytes = metrics.counters(Metric::WorkerStoreBytes);
        Ok(MemberStore {
            line,
            nearby: sharing.map(|own| NearbyReader::new(own, runtime.handle().clone(), metrics)),
            fetched_bytes: bytes.with(&["from_members"]),
            sent_bytes: bytes.with(&["to_members"]),
            runtime: Some(runtime),
        })
    }

    /// Whether a member answers that workers no longer use the members' folder. Blocks.
    pub(crate) fn is_folder_closed(&self) -> bool {
        self.look_up(Digest::of(&[]))
            .is_ok_and(|answer| answer.leave_folder)
    }

    fn look_up(&self, blob: Digest) -> Result<wire::LookResponse, RemoteStoreError> {
        let blob = Bytes::copy_from_slice(blob.as_bytes());
        let question = wire::LookRequest { blob };
        self.request_blocking(
            CallKind::Optional,
            question,
            |mut members, question| async move { members.look(question).await },
        )
    }

    /// Returns the reason if the member rejects one of the objects.
    fn put(&self, objects: Vec<(StoreObject, Bytes)>) -> Result<Option<String>, RemoteStoreError> {
        let bytes: usize = objects.iter().map(|(_, file)| file.len()).sum();
        let kind = match bytes > SMALL_PUT_BYTES {
            true => CallKind::Bulk,
            false => CallKind::Small,
        };
        let objects = objects
            .into_iter()
            .map(|(object, file)| wire_object(object, file));
        let question = wire::PutRequest {
            objects: objects.collect(),
        };
        let rejection =
            self.request_blocking(kind, question, |mut members, question| async move {
                match members.put(question).await {
                    Err(status) if status.code() == Code::InvalidArgument => {
                        Ok(Response::new(Some(status.message().to_owned())))
                    }
                    answer => answer.map(|_| Response::new(None)),
                }
            })?;
        self.sent_bytes.add(bytes as u64);
        Ok(rejection)
    }

    /// Sends a request and blocks until there is a response.
    fn request_blocking<Q, A, Answered>(
        &self,
        kind: CallKind,
        question: Q,
        call: impl Fn(StoreClient<Channel>, tonic::Request<Q>) -> Answered + Send + Sync + 'static,
    ) -> Result<A, RemoteStoreError>
    where
        Q: Clone + Send + Sync + 'static,
        A: Send + 'static,
        Answered: Future<Output = Result<Response<A>, Status>> + Send,
    {
        let line = self.line.clone();
        let runtime = self.runtime.as_ref().expect("it goes with this");
        let asking = async move { line.request(kind, question, call).await };
        let answer = block_on(runtime.handle(), asking);
        answer.unwrap_or_else(|| Err(RemoteStoreError("the worker is stopping".to_owned())))
    }

    /// Downloads a commit from a repository that the farm hosts, without its history, as a Git
    /// pack. It may depend on the files of the commits in `have`.
    ///
    /// # Errors
    /// No member has it, or the file cannot be written.
    pub async fn fetch_commit(
        &self,
        repository: &str,
        commit: &str,
        have: Vec<String>,
        to: Utf8PathBuf,
    ) -> Result<(), RemoteStoreError> {
        let request = wire::FetchCommitRequest {
            repository: repository.to_owned(),
            commit: commit.to_owned(),
            have,
            ..wire::FetchCommitRequest::default()
        };
        self.fetch_pieces(request, to).await
    }

    /// Downloads the list of a hosted commit's ancestors.
    ///
    /// # Errors
    /// No member has it, or the file cannot be written.
    pub async fn fetch_history(
        &self,
        repository: &str,
        commit: &str,
        to: Utf8PathBuf,
    ) -> Result<(), RemoteStoreError> {
        let request = wire::FetchCommitRequest {
            repository: repository.to_owned(),
            history_of: commit.to_owned(),
            ..wire::FetchCommitRequest::default()
        };
        self.fetch_pieces(request, to).await
    }

    /// Downloads a Git LFS object from a repository that the farm hosts. Its validity must be
    /// checked against its digest.
    ///
    /// # Errors
    /// No member has it, or the file cannot be written.
    pub async fn fetch_lfs_object(
        &self,
        repository: &str,
        oid: &str,
        to: Utf8PathBuf,
    ) -> Result<(), RemoteStoreError> {
        let request = wire::FetchCommitRequest {
            repository: repository.to_owned(),
            lfs_object: oid.to_owned(),
            ..wire::FetchCommitRequest::default()
        };
        self.fetch_pieces(request, to).await
    }

    async fn fetch_pieces(
        &self,
        request: wire::FetchCommitRequest,
        to: Utf8PathBuf,
    ) -> Result<(), RemoteStoreError> {
        let line = self.line.clone();
        let runtime = self.runtime.as_ref().expect("it goes with this");
        let fetching = runtime.spawn(async move { line.fetch_commit(request, &to).await });
        // Abort the download if the caller is dropped.
        let fetching = AbortOnDropHandle::new(fetching);
        fetching
            .await
            .map_err(|err| RemoteStoreError(err.to_string()))?
    }
}

/// Runs a future on the connections' runtime, and blocks until it ends. None if the worker stops.
fn block_on<T: Send + 'static>(
    runtime: &Handle,
    future: impl Future<Output = T> + Send + 'static,
) -> Option<T> {
    let (give, answer) = mpsc::channel();
    runtime.spawn(async move {
        // The caller waits below.
        let _ = give.send(future.await);
    });
    answer.recv().ok()
}

impl Drop for MemberStore {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            // Dropping the runtime normally would block, which is not allowed on another runtime's
            // thread.
            runtime.shutdown_background();
        }
    }
}

impl MemberConnection {
    async fn fetch_commit(
        &self,
        request: wire::FetchCommitRequest,
        to: &Utf8Path,
    ) -> Result<(), RemoteStoreError> {
        let write = |err: std::io::Error| RemoteStoreError(format!("write {to}: {err}"));
        let opened = self.request(
            CallKind::Small,
            request,
            |mut members, request| async move { members.fetch_commit(request).await },
        );
        let mut pieces = opened.await?;
        let mut file = tokio::fs::File::create_new(to).await.map_err(write)?;
        loop {
            let piece = with_timeout(&*self.clock, ANSWER, pieces.message()).await;
            let piece = piece.map_err(|late| RemoteStoreError(late.to_string()))?;
            match piece.map_err(|status| RemoteStoreError(status.message().to_owned()))? {
                Some(piece) => file.write_all(&piece.pack).await.map_err(write)?,
                None => return file.flush().await.map_err(write),
            }
        }
    }
}

fn wire_object(object: StoreObject, file: Bytes) -> wire::Object {
    let name = Bytes::copy_from_slice(object.digest().as_bytes());
    let name = match object {
        StoreObject::Manifest(_) => Name::Manifest(name),
        StoreObject::Chunk(_) => Name::Chunk(name),
    };
    wire::Object {
        name: Some(name),
        file,
    }
}

impl RemoteStore for MemberStore {
    fn look(&self, blob: Digest) -> Result<RemoteBlobStatus, RemoteStoreError> {
        let answer = self.look_up(blob)?;
        Ok(RemoteBlobStatus {
            stored: answer.stored,
            revoked: answer.revoked,
        })
    }

    fn missing(&self, chunks: &[Digest]) -> Result<Vec<Digest>, RemoteStoreError> {
        let question = wire::FindMissingRequest {
            chunks: pack_digests(chunks),
        };
        let answer = self.request_blocking(
            CallKind::Small,
            question,
            |mut members, question| async move { members.find_missing(question).await },
        )?;
        unpack_digests(&answer.chunks)
            .ok_or_else(|| RemoteStoreError("a member sent an incomplete digest".to_owned()))
    }

    fn fetch(
        &self,
        objects: &[StoreObject],
    ) -> Result<Vec<(StoreObject, Bytes)>, RemoteStoreError> {
        let names = objects
            .iter()
            .map(|object| wire_object(*object, Bytes::new()));
        let question = wire::FetchRequest {
            objects: names.collect(),
        };
        let kind = match objects.len() > 1 {
            true => CallKind::Bulk,
            false => CallKind::Small,
        };
        let answer = self.request_blocking(kind, question, |mut members, question| async move {
            members.fetch(question).await
        })?;
        let bytes = answer.objects.iter().map(|object| object.file.len() as u64);
        self.fetched_bytes.add(bytes.sum());
        let files = answer.objects.into_iter().filter_map(|fetched| {
            // Ignore objects that were not requested.
            let is_it =
                |object: &&StoreObject| wire_object(**object, Bytes::new()).name == fetched.name;
            Some((*objects.iter().find(is_it)?, fetched.file))
        });
        Ok(files.collect())
    }

    fn store(&self, objects: Vec<(StoreObject, Bytes)>) -> Result<(), RemoteStoreError> {
        self.put(objects)?
            .map_or(Ok(()), |reason| Err(RemoteStoreError(reason)))
    }

    fn offer(&self, objects: Vec<(StoreObject, Bytes)>) -> Result<bool, RemoteStoreError> {
        Ok(self.put(objects)?.is_none())
    }

    fn nearby(&self) -> Option<&dyn NearbyCaches> {
        Some(self.nearby.as_ref()?)
    }

    fn append(&self, log: &SegmentKey, at: u64, bytes: Bytes) -> Result<u64, RemoteStoreError> {
        let question = wire::AppendLogRequest {
            run: log.run.clone(),
            task: log.task.clone(),
            attempt: log.attempt,
            offset: at,
            records: bytes,
        };
        let answer = self.request_blocking(
            CallKind::Small,
            question,
            |mut members, question| async move { members.append_log(question).await },
        )?;
        Ok(answer.length)
    }

    fn note(&self, subject: &str, act: NoteAct) -> Result<NoteOutcome, RemoteStoreError> {
        let (name, act) = match act {
            NoteAct::List => (String::new(), None),
            NoteAct::Read(name) => (name, None),
            NoteAct::Write(name, text) => (name, Some(Act::Write(text))),
            NoteAct::Remove(name) => (name, Some(Act::Remove(true))),
        };
        let question = wire::NoteRequest {
            subject: subject.to_owned(),
            name,
            act,
        };
        let answer = self.request_blocking(
            CallKind::Small,
            question,
            |mut members, question| async move { members.note(question).await },
        )?;
        Ok(NoteOutcome {
            names: answer.names,
            text: answer.text,
        })
    }
}

/// Keeps the store within `most` bytes, from when it is a cache until shutdown.
pub async fn trim_periodically(
    store: ArtifactStore,
    most: u64,
    clock: SharedClock,
    tasks: TaskRegistry,
) {
    loop {
        clock.sleep(TRIM_EVERY).await;
        let now = SystemTime::UNIX_EPOCH + Duration::from_millis(clock.wall().as_millis());
        if !store.is_cache() {
            continue;
        }
        let store = store.clone();
        let trimming = move || {
            store.sweep(now, TORN)?;
            store.trim(most, now)
        };
        match tasks.blocking("trim-store", trimming).await {
            Ok(Ok(swept)) if swept.files == 0 => {}
            Ok(Ok(swept)) => debug!(
                files = swept.files,
                bytes = swept.bytes,
                "Evicted stale chunks from the cache."
            ),
            Ok(Err(err)) => {
                warn!(error = %error_chain(&err), "Failed to shrink the store cache.");
            }
            Err(lost) => warn!(error = %error_chain(&lost), "Failed to check the cache size."),
        }
    }
}
