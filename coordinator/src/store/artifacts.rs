//! Serves the artifact store to workers that do not share its directory. Any member can serve it.
//!
//! Artifacts from these workers are as durable as any others and need no extra trust: objects are
//! verified before they get their final names. Storage, garbage collection and backup stay in one
//! place.

mod access;
mod nearby;
mod scope;

use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use oast_artifacts::{
    ArtifactStore, LogSegmentError, NoteAct, NoteOutcome, SegmentKey, StoreError, StoreObject,
    pack_digests, unpack_digests,
};
use oast_daemon::task::{TaskPolicy, TaskRegistry};
use oast_daemon::telemetry::error_chain;
use oast_ledger::state::{CleanupChange, Ledger};
use oast_model::audit::AuditRecord;
use oast_model::cleanup::CleanupRecord;
use oast_model::digest::Digest;
use oast_model::feature::Feature;
use oast_proto::worker::v1 as wire;
use oast_proto::worker::v1::note_request::Act;
use oast_proto::worker::v1::object::Name as Named;
use oast_proto::worker::v1::store_server::{Store, StoreServer};
use oast_server::PeerAddress;
use oast_tls::CertificateName;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Response, Status};

use self::nearby::{CacheCall, CacheDirectory};
use self::scope::ContentsCache;
use crate::archive::ArchiveHandle;
use crate::audit::AuditQueue;
use crate::cleanup_records::CleanupRecordError;
use crate::git::pack::SourcePart;
use crate::git::{self, HostedRepositories};
use crate::ledger_client::{FarmView, LedgerClient};
use crate::{peer_auth, status};

/// Maximum message size: enough for the manifest of a half-tebibyte disk, or a few chunks.
const MESSAGE_MAX: usize = 20 << 20;
/// Maximum objects per fetch.
const OBJECTS_MAX: usize = 16;
const DIGEST_BYTES: usize = 32;
/// Number of pack pieces buffered for a slow worker.
const PIECES: usize = 8;

/// The service, on every member.
#[derive(Clone, Debug)]
pub struct ArtifactService {
    farm: LedgerClient,
    archive: ArchiveHandle,
    artifacts: ArtifactStore,
    repositories: HostedRepositories,
    tasks: TaskRegistry,
    notes: AuditQueue,
    contents: ContentsCache,
    caches: Arc<Mutex<CacheDirectory>>,
}

impl ArtifactService {
    /// Creates a service over the members' own directories.
    pub fn new(
        farm: LedgerClient,
        archive: ArchiveHandle,
        artifacts: ArtifactStore,
        repositories: HostedRepositories,
        tasks: TaskRegistry,
        notes: AuditQueue,
    ) -> ArtifactService {
        ArtifactService {
            contents: ContentsCache::new(artifacts.clone()),
            caches: Arc::default(),
            notes,
            farm,
            archive,
            artifacts,
            repositories,
            tasks,
        }
    }

    /// Returns the gRPC service for the internal port.
    pub fn server(self) -> StoreServer<ArtifactService> {
        StoreServer::new(self).max_decoding_message_size(MESSAGE_MAX)
    }

    /// Denies a request unless `allows` holds. Reads again before it denies, because a lease may be
    /// newer than this member's view.
    async fn require(
        &self,
        worker: &CertificateName,
        denial: &str,
        allows: impl Fn(&Ledger) -> bool,
    ) -> Result<(), Status> {
        if allows(&self.farm.view()) {
            return Ok(());
        }
        let current = self.farm.read().await?;
        match allows(&current) {
            true => Ok(()),
            false => Err(self.deny(worker, denial.to_owned())),
        }
    }

    fn deny(&self, worker: &CertificateName, denial: String) -> Status {
        self.notes.add(AuditRecord {
            who: worker.name().to_owned(),
            what: "accessed".to_owned(),
            object: "the artifact store".to_owned(),
            refused: denial.clone(),
            ..AuditRecord::default()
        });
        Status::permission_denied(denial)
    }

    /// Denies a read unless each object belongs to a lease or shell of the worker.
    async fn require_scope(
        &self,
        worker: &CertificateName,
        objects: Vec<StoreObject>,
    ) -> Result<(), Status> {
        let mut outside = self.out_of_scope(self.farm.view(), worker, objects).await?;
        if !outside.is_empty() {
            let current = self.farm.read().await?;
            outside = self.out_of_scope(current, worker, outside).await?;
        }
        outside.first().map_or(Ok(()), |object| {
            let denial =
                format!("{object} is not covered by any of this worker's leases or shell sessions");
            Err(self.deny(worker, denial))
        })
    }

    async fn out_of_scope(
        &self,
        view: FarmView,
        worker: &CertificateName,
        objects: Vec<StoreObject>,
    ) -> Result<Vec<StoreObject>, Status> {
        // Before cluster version 3, debug shells leave no record.
        if !view.has(Feature::ShellGrants) {
            return Ok(Vec::new());
        }
        let now = self.farm.clock().wall();
        let readable = access::readable_artifacts(&view, &self.archive, worker, now).await?;
        let service = self.clone();
        let check = move || -> Result<Vec<StoreObject>, Status> {
            let clock = service.farm.clock();
            let outside = service
                .contents
                .outside(readable, objects, clock.monotonic());
            outside.map_err(|err| store_error_status(&err.into()))
        };
        let gate = self.farm.store();
        gate.run(&self.tasks, "check-scope", check).await?
    }

    /// Denies a change of a cleanup record that the worker's leases do not cover.
    async fn require_cleanup(
        &self,
        worker: &CertificateName,
        subject: &str,
        act: &NoteAct,
    ) -> Result<(), Status> {
        let (name, after) = match act {
            NoteAct::List | NoteAct::Read(_) => return Ok(()),
            NoteAct::Remove(name) => (name, None),
            NoteAct::Write(name, text) => {
                let record = serde_json::from_slice::<CleanupRecord>(text);
                let record =
                    record.map_err(|err| status::invalid_field("write", err.to_string()))?;
                (name, Some(record))
            }
        };
        let read = NoteAct::Read(name.clone());
        let before = self.cleanup_note(subject, read).await?.text;
        let now = self.farm.clock().wall();
        let before = before.and_then(|text| match serde_json::from_slice(&text) {
            Ok(record) => Some(record),
            // Any worker may remove an absent record. A damaged one may be the marker that protects
            // a published image, so it counts as not yet due.
            Err(_) => after.is_none().then(|| CleanupRecord {
                renewed_at: now.as_millis(),
                ..CleanupRecord::default()
            }),
        });
        let change = CleanupChange {
            name,
            before: before.as_ref(),
            after: after.as_ref(),
        };
        let allows = |view: &Ledger| view.may_change_cleanup(worker.name(), change, now);
        let denial =
            format!("this worker holds no lease that allows this change to cleanup record {name}");
        self.require(worker, &denial, allows).await
    }

    async fn cleanup_note(&self, subject: &str, act: NoteAct) -> Result<NoteOutcome, Status> {
        let outcome = self.repositories.cleanup_records().note(subject, act).await;
        outcome.map_err(|error| match error {
            CleanupRecordError::Folder(fault) => fault.into(),
            CleanupRecordError::Store(err) => store_error_status(&err.into()),
            CleanupRecordError::Read(err) => err.into(),
            CleanupRecordError::Write(err) => err.into(),
            CleanupRecordError::Switching(err) => Status::unavailable(err.to_string()),
        })
    }

    /// Denies reads to a worker that has neither a lease nor a debug shell.
    async fn require_work(&self, worker: Option<&CertificateName>) -> Result<(), Status> {
        let Some(worker) = worker else {
            return Ok(());
        };
        let now = self.farm.clock().wall();
        let allows = |view: &Ledger| access::may_read(view, worker, now);
        self.require(
            worker,
            "this worker holds no lease and is not serving a shell",
            allows,
        )
        .await
    }

    async fn with_store<T: Send + 'static>(
        &self,
        name: &'static str,
        work: impl FnOnce(&ArtifactStore) -> Result<T, LogSegmentError> + Send + 'static,
    ) -> Result<T, Status> {
        let store = self.artifacts.clone();
        let task = self
            .farm
            .store()
            .run(&self.tasks, name, move || work(&store));
        task.await?.map_err(|err| store_error_status(&err))
    }
}

fn store_error_status(err: &LogSegmentError) -> Status {
    match err {
        LogSegmentError::Store(StoreError::NoSpace { .. }) => {
            status::with_reason(Code::ResourceExhausted, "NO_SPACE", err.to_string())
        }
        LogSegmentError::Store(err) if err.is_unreachable() => status::with_reason(
            Code::Unavailable,
            "STORE_UNAVAILABLE",
            error_chain(err).to_string(),
        ),
        // `Missing`: a collection took a chunk while its manifest arrived.
        LogSegmentError::Store(StoreError::Corrupt { .. } | StoreError::Missing { .. }) => {
            status::invalid_field("objects", err.to_string())
        }
        LogSegmentError::Name { .. } | LogSegmentError::TooLong { .. } => {
            status::invalid_field("log", err.to_string())
        }
        err => status::internal_error(err),
    }
}

fn parse_digest(bytes: &[u8]) -> Result<Digest, Status> {
    let bytes: Result<[u8; DIGEST_BYTES], _> = bytes.try_into();
    let bytes =
        bytes.map_err(|_| status::invalid_field("digest", "a digest must be 32 bytes long"))?;
    Ok(Digest::from_bytes(bytes))
}

fn parse_store_object(wire_object: &wire::Object) -> Result<StoreObject, Status> {
    match &wire_object.name {
        Some(Named::Manifest(bytes)) => Ok(StoreObject::Manifest(parse_digest(bytes)?)),
        Some(Named::Chunk(bytes)) => Ok(StoreObject::Chunk(parse_digest(bytes)?)),
        None => Err(status::invalid_field(
            "objects",
            "an object name is missing",
        )),
    }
}

impl Store for ArtifactService {
    async fn look(
        &self,
        request: Request<wire::LookRequest>,
    ) -> Result<Response<wire::LookResponse>, Status> {
        // Needs no lease: a worker probes its store with this call before it accepts tasks.
        peer_auth::identify_worker(&self.farm, &request)?;
        let blob = parse_digest(&request.into_inner().blob)?;
        let look = move |store: &ArtifactStore| Ok(store.try_status(blob)?);
        let lookup = self.with_store("look", look).await?;
        Ok(Response::new(wire::LookResponse {
            stored: lookup.stored,
            revoked: lookup.revoked,
            leave_folder: self.farm.is_folder_closed(),
        }))
    }

    async fn find_missing(
        &self,
        request: Request<wire::FindMissingRequest>,
    ) -> Result<Response<wire::FindMissingResponse>, Status> {
        let worker = peer_auth::identify_worker(&self.farm, &request)?;
        self.require_work(worker.as_ref()).await?;
        let chunks = unpack_digests(&request.into_inner().chunks);
        let chunks = chunks
            .ok_or_else(|| status::invalid_field("chunks", "each digest must be 32 bytes long"))?;
        let find = move |store: &ArtifactStore| Ok(store.try_missing(&chunks)?);
        let missing = self.with_store("find-missing", find).await?;
        Ok(Response::new(wire::FindMissingResponse {
            chunks: pack_digests(&missing),
        }))
    }

    async fn fetch(
        &self,
        request: Request<wire::FetchRequest>,
    ) -> Result<Response<wire::FetchResponse>, Status> {
        let worker = peer_auth::identify_worker(&self.farm, &request)?;
        self.require_work(worker.as_ref()).await?;
        let mut wire_objects = request.into_inner().objects;
        if wire_objects.len() > OBJECTS_MAX {
            let message = format!("at most {OBJECTS_MAX} objects are allowed at once");
            return Err(status::invalid_field("objects", message));
        }
        let objects: Vec<StoreObject> = wire_objects
            .iter()
            .map(parse_store_object)
            .collect::<Result<_, _>>()?;
        let read = move |store: &ArtifactStore| Ok(store.files(&objects)?);
        let files = self.with_store("read-objects", read).await?;
        let mut files = files.into_iter();
        wire_objects.retain_mut(|object| match files.next().flatten() {
            Some(file) => {
                object.file = file;
                true
            }
            None => false,
        });
        if let Some(worker) = worker {
            // Only found objects are checked, so that a lost one is not reported as forbidden.
            let scope_objects = wire_objects
                .iter()
                .map(parse_store_object)
                .collect::<Result<_, _>>()?;
            self.require_scope(&worker, scope_objects).await?;
        }
        Ok(Response::new(wire::FetchResponse {
            objects: wire_objects,
        }))
    }

    async fn put(
        &self,
        request: Request<wire::PutRequest>,
    ) -> Result<Response<wire::PutResponse>, Status> {
        if let Some(worker) = peer_auth::identify_worker(&self.farm, &request)? {
            let allows = |view: &Ledger| access::holds_lease(view, &worker);
            self.require(&worker, "this worker holds no lease", allows)
                .await?;
        }
        self.farm.store().require_room()?;
        let objects = request.into_inner().objects;
        let objects = objects
            .into_iter()
            .map(|named| Ok((parse_store_object(&named)?, named.file)));
        let objects: Vec<(StoreObject, Bytes)> = objects.collect::<Result<_, Status>>()?;
        let store = move |store: &ArtifactStore| Ok(store.receive(&objects)?);
        self.with_store("store-objects", store).await?;
        Ok(Response::new(wire::PutResponse {}))
    }

    async fn append_log(
        &self,
        request: Request<wire::AppendLogRequest>,
    ) -> Result<Response<wire::AppendLogResponse>, Status> {
        let worker = peer_auth::identify_worker(&self.farm, &request)?;
        let params = request.into_inner();
        if let Some(worker) = worker {
            let now = self.farm.clock().wall();
            let (archive, view) = (&self.archive, self.farm.view());
            if !access::owns_log(&view, archive, &worker, &params, now).await? {
                // The lease may be newer than this member's view.
                let current = self.farm.read().await?;
                if !access::owns_log(&current, archive, &worker, &params, now).await? {
                    let denial = "this log does not belong to any of this worker's attempts";
                    return Err(self.deny(&worker, denial.to_owned()));
                }
            }
        }
        let key = SegmentKey {
            run: params.run,
            task: params.task,
            attempt: params.attempt,
        };
        let feed = self.farm.log_feed().clone();
        let append = move |store: &ArtifactStore| {
            let appended = store.append_log(&key, params.offset, &params.records);
            // Also after an error or without the caller, because the bytes may have arrived.
            feed.announce(&key);
            appended
        };
        let length = self.with_store("append-log", append).await?;
        Ok(Response::new(wire::AppendLogResponse { length }))
    }

    async fn note(
        &self,
        request: Request<wire::NoteRequest>,
    ) -> Result<Response<wire::NoteResponse>, Status> {
        let worker = peer_auth::identify_worker(&self.farm, &request)?;
        let wire::NoteRequest { subject, name, act } = request.into_inner();
        let act = match act {
            Some(Act::Write(text)) => NoteAct::Write(name, text),
            Some(Act::Remove(_)) => NoteAct::Remove(name),
            None if name.is_empty() => NoteAct::List,
            None => NoteAct::Read(name),
        };
        if let Some(worker) = worker {
            self.require_cleanup(&worker, &subject, &act).await?;
        }
        let outcome = self.cleanup_note(&subject, act).await?;
        Ok(Response::new(wire::NoteResponse {
            names: outcome.names,
            text: outcome.text,
        }))
    }

    async fn locate_chunks(
        &self,
        request: Request<wire::LocateChunksRequest>,
    ) -> Result<Response<wire::LocateChunksResponse>, Status> {
        let worker = peer_auth::identify_worker(&self.farm, &request)?;
        let from = request.extensions().get::<PeerAddress>();
        let from = from.map(|from| from.0.ip());
        let teams = worker.as_ref().and_then(|worker| {
            let view = self.farm.view();
            view.reservation(worker.name()).cloned()
        });
        let call = CacheCall::read(request.into_inner(), from, teams.unwrap_or_default())?;
        if let Some(worker) = worker.as_ref().filter(|_| !call.wanted.is_empty()) {
            let chunk_objects = call.wanted.iter().copied().map(StoreObject::Chunk);
            self.require_scope(worker, chunk_objects.collect()).await?;
        }
        let name = worker.map_or_else(|| call.address.to_string(), |own| own.name().to_owned());
        let mut caches = self.caches.lock().unwrap_or_else(PoisonError::into_inner);
        let now = self.farm.clock().monotonic();
        Ok(Response::new(caches.locate(&name, &call, now)))
    }

    type FetchCommitStream = ReceiverStream<Result<wire::FetchCommitResponse, Status>>;

    async fn fetch_commit(
        &self,
        request: Request<wire::FetchCommitRequest>,
    ) -> Result<Response<Self::FetchCommitStream>, Status> {
        let worker = peer_auth::identify_worker(&self.farm, &request)?;
        let params = request.into_inner();
        if let Some(worker) = worker {
            let allows = |view: &Ledger| access::works_for_owner(view, &worker, &params.repository);
            self.require(
                &worker,
                "this worker has no task for that repository's team",
                allows,
            )
            .await?;
        }
        if !self.farm.view().hosts_repositories() {
            self.farm.git_folder().check().await?;
        }
        let (sender, pieces) = mpsc::channel(PIECES);
        let repositories = self.repositories.clone();
        // The task ends when the caller disconnects.
        self.tasks
            .spawn("pack-commit", TaskPolicy::STATEFUL, async move {
                let say = |pack: Bytes| {
                    let (to, piece) = (sender.clone(), wire::FetchCommitResponse { pack });
                    async move { to.send(Ok(piece)).await.is_ok() }
                };
                let part = match params.lfs_object.as_str() {
                    "" if !params.history_of.is_empty() => SourcePart::History(&params.history_of),
                    "" => SourcePart::Commit {
                        id: &params.commit,
                        have: &params.have,
                    },
                    oid => SourcePart::LfsObject(oid),
                };
                let sent =
                    git::pack::stream_source_part(&repositories, &params.repository, part, say)
                        .await;
                if let Err(status) = sent {
                    let _ = sender.send(Err(status)).await;
                }
            });
        Ok(Response::new(ReceiverStream::new(pieces)))
    }
}
