//! Git LFS for hosted repositories: the batch API with basic transfers.
//!
//! ```text
//! POST /git/NAME.git/info/lfs/objects/batch   which objects exist, and where to upload the rest
//! PUT, GET   .../info/lfs/objects/OID         one object
//! any        .../info/lfs/locks[/...]         501: no locking, which git-lfs accepts
//! ```
//!
//! Objects are stored in `NAME.git/lfs/objects` in the shared directory, in git-lfs's own layout,
//! or as artifacts if the repository is in the ledger. An object gets its final name only after its
//! content is verified, so stored objects are always complete. Uploads need push permission,
//! downloads need clone permission.

use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use axum::Router;
use axum::body::Body;
use axum::extract::{Path as UrlPath, Request, State};
use axum::http::header::{AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::{any, get, post};
use bytes::{Bytes, BytesMut};
use futures_util::StreamExt;
use oast_daemon::clock::Clock;
use oast_daemon::random;
use oast_daemon::telemetry::error_chain;
use serde::{Deserialize, Serialize};
use serde_json::json;
use sha2::{Digest as _, Sha256};
use tokio::fs::File;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio_util::io::ReaderStream;
use tracing::warn;

use super::folder::place;
use super::host::{self, AdmittedRequest, GitHost, GitService, RepositoryPlace};
use super::hosted::HostedError;
use super::path::{RepositoryPath, is_lfs_oid};
use crate::ports;

/// The content type that git-lfs sends and accepts.
const JSON: &str = "application/vnd.git-lfs+json";
/// Maximum size of a batch request: about ten thousand objects.
const QUESTION_MAX: usize = 1 << 20;
/// Maximum size of an object.
const OBJECT_MAX: u64 = 5 << 30;
/// Bytes that are read at once.
const PIECE_BYTES: usize = 1 << 20;
/// A partial upload left by a dead member is removed after this long.
const TORN: Duration = Duration::from_secs(24 * 60 * 60);

/// The routes below a repository.
pub(super) fn routes(repository: &str) -> Router<GitHost> {
    let path = |rest: &str| format!("{repository}/info/lfs/{rest}");
    Router::new()
        .route(&path("objects/batch"), post(handle_batch))
        .route(
            &path("objects/{oid}"),
            get(handle_download).put(handle_upload),
        )
        .route(&path("locks"), any(locks_not_implemented))
        .route(&path("locks/{*rest}"), any(locks_not_implemented))
}

#[derive(Deserialize)]
struct ObjectPath {
    oid: String,
}

/// An object's path; None for an invalid object id.
fn object_path(repository: &Path, oid: &str) -> Option<PathBuf> {
    let folder = repository.join("lfs/objects");
    is_lfs_oid(oid).then(|| folder.join(&oid[..2]).join(&oid[2..4]).join(oid))
}

/// Tells a worker that an object was never pushed. Workers recognize these words.
pub(super) fn missing_object_message(repository: &str, oid: &str) -> String {
    format!("the farm's repository {repository} has no object {oid}")
}

/// Reads an object for a worker that cannot access the directory. Passes it to `take` piece by
/// piece, until `take` returns false.
///
/// # Errors
/// A one-sentence explanation of why the object is unavailable.
pub(super) async fn stream_object<Taken: Future<Output = bool>>(
    folder: &Path,
    repository: &str,
    oid: &str,
    take: impl Fn(Bytes) -> Taken,
) -> Result<(), String> {
    let is_valid_name = oast_model::names::scoped::check_scoped(repository).is_ok();
    let path = is_valid_name.then(|| object_path(&place(folder, repository), oid));
    let lacks = || missing_object_message(repository, oid);
    let path = path.flatten().ok_or_else(lacks)?;
    let mut file = match File::open(&path).await {
        Ok(file) => file,
        Err(err) if err.kind() == io::ErrorKind::NotFound => return Err(lacks()),
        Err(err) => return Err(format!("cannot read object {oid}: {err}")),
    };
    loop {
        let mut piece = BytesMut::with_capacity(PIECE_BYTES);
        let read = file.read_buf(&mut piece).await;
        let read = read.map_err(|err| format!("cannot read object {oid}: {err}"))?;
        if read == 0 || !take(piece.freeze()).await {
            return Ok(());
        }
    }
}

#[derive(Deserialize)]
struct BatchRequest {
    operation: LfsOperation,
    #[serde(default)]
    transfers: Vec<String>,
    #[serde(default)]
    hash_algo: Option<String>,
    objects: Vec<LfsObject>,
}

#[derive(Clone, Copy, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
enum LfsOperation {
    Download,
    Upload,
}

#[derive(Clone, Deserialize, Serialize)]
struct LfsObject {
    oid: String,
    size: u64,
}

/// A response with a message that git-lfs displays.
fn lfs_response(status: StatusCode, message: impl Into<String>) -> Response {
    let message = json!({ "message": message.into() });
    (status, [(CONTENT_TYPE, JSON)], message.to_string()).into_response()
}

async fn handle_batch(
    State(host): State<GitHost>,
    UrlPath(path): UrlPath<RepositoryPath>,
    request: Request,
) -> Response {
    let path = path.into_text();
    let headers = request.headers().clone();
    // Read access admits the request; the requested operation may need more.
    let mut admitted = match host.admit(&path, GitService::Upload, &headers).await {
        Ok(admitted) => admitted,
        Err(refused) => return refused,
    };
    let authority = request.uri().authority().map(ToString::to_string);
    let body = match axum::body::to_bytes(request.into_body(), QUESTION_MAX).await {
        Ok(body) => body,
        Err(err) => return lfs_response(StatusCode::PAYLOAD_TOO_LARGE, err.to_string()),
    };
    let question: BatchRequest = match serde_json::from_slice(&body) {
        Ok(question) => question,
        Err(err) => return lfs_response(StatusCode::UNPROCESSABLE_ENTITY, err.to_string()),
    };
    if question.operation == LfsOperation::Upload {
        admitted = match host.admit(&path, GitService::Receive, &headers).await {
            Ok(admitted) => admitted,
            Err(refused) => return refused,
        };
    }
    let transfers = &question.transfers;
    if !transfers.is_empty() && !transfers.iter().any(|known| known == "basic") {
        let message = "only `basic` transfers are supported";
        return lfs_response(StatusCode::UNPROCESSABLE_ENTITY, message);
    }
    if question.hash_algo.is_some_and(|name| name != "sha256") {
        return lfs_response(
            StatusCode::CONFLICT,
            "objects must be identified by their SHA-256 hash",
        );
    }
    let Some(base) = ports::reached_at(&host.address, &headers, authority) else {
        return lfs_response(StatusCode::BAD_REQUEST, "the request has no Host header");
    };
    let mut objects = Vec::with_capacity(question.objects.len());
    let mut new_objects = 0;
    for object in question.objects {
        if !is_lfs_oid(&object.oid) {
            let error = json!({ "code": 422, "message": "its OID is not a SHA-256 hash" });
            objects.push(json!({ "oid": object.oid, "size": object.size, "error": error }));
            continue;
        }
        let stored = object_presence(&host, &admitted, &object.oid, question.operation).await;
        let mut header = serde_json::Map::new();
        // Reuse this request's credentials for the transfer, or git-lfs would look for another
        // login.
        if let Some(login) = headers.get(AUTHORIZATION).and_then(|v| v.to_str().ok()) {
            header.insert("Authorization".to_owned(), json!(login));
        }
        let href = format!("{base}/git/{path}/info/lfs/objects/{}", object.oid);
        let action = json!({ "href": href, "header": header });
        let mut answer = json!({ "oid": object.oid, "size": object.size, "authenticated": true });
        match (question.operation, stored) {
            (LfsOperation::Download, ObjectPresence::Stored) => {
                answer["actions"] = json!({ "download": action })
            }
            (LfsOperation::Download, ObjectPresence::Unreadable(error)) => {
                let (code, message) = (
                    host::status_of(&error).as_u16(),
                    error_chain(&error).to_string(),
                );
                answer["error"] = json!({ "code": code, "message": message });
            }
            (LfsOperation::Download, ObjectPresence::NeverPushed) => {
                let message =
                    "it was never pushed here; run `git lfs push --all` to send all objects";
                answer["error"] = json!({ "code": 404, "message": message });
            }
            // Without an action, the client uploads nothing.
            (LfsOperation::Upload, ObjectPresence::Stored) => {}
            (LfsOperation::Upload, _) => {
                match check_upload(&host, &admitted, &object, &mut new_objects) {
                    Ok(()) => answer["actions"] = json!({ "upload": action }),
                    Err(message) => answer["error"] = json!({ "code": 422, "message": message }),
                }
            }
        }
        objects.push(answer);
    }
    let answer = json!({ "transfer": "basic", "objects": objects, "hash_algo": "sha256" });
    ([(CONTENT_TYPE, JSON)], answer.to_string()).into_response()
}

/// Refuses an object before the client sends it. `new_objects` counts those of the batch that the
/// repository does not know.
fn check_upload(
    host: &GitHost,
    admitted: &AdmittedRequest,
    object: &LfsObject,
    new_objects: &mut usize,
) -> Result<(), String> {
    if object.size > OBJECT_MAX {
        return Err(format!("an object can be at most {OBJECT_MAX} bytes"));
    }
    let RepositoryPlace::Ledger(view) = &admitted.place else {
        return Ok(());
    };
    let has_room = host.repositories.require_room(object.size);
    has_room.map_err(|error| error_chain(&error).to_string())?;
    if view.lfs_object(admitted.key(), &object.oid).is_some() {
        return Ok(());
    }
    *new_objects += 1;
    let checked = view.check_new_lfs_objects(admitted.key(), *new_objects);
    checked.map_err(|rejection| rejection.to_string())
}

/// What the farm has of an object.
enum ObjectPresence {
    Stored,
    NeverPushed,
    /// It was pushed, and the store does not supply it.
    Unreadable(HostedError),
}

async fn object_presence(
    host: &GitHost,
    admitted: &AdmittedRequest,
    oid: &str,
    operation: LfsOperation,
) -> ObjectPresence {
    let view = match &admitted.place {
        RepositoryPlace::Ledger(view) => view,
        RepositoryPlace::Folder(place) => {
            if let Some(file) = object_path(place, oid)
                && tokio::fs::metadata(file).await.is_ok()
            {
                return ObjectPresence::Stored;
            }
            return ObjectPresence::NeverPushed;
        }
    };
    let Some(object) = view.lfs_object(admitted.key(), oid) else {
        return ObjectPresence::NeverPushed;
    };
    let checked = match operation {
        LfsOperation::Upload => host.repositories.check_lfs_object(oid, object).await,
        LfsOperation::Download => host.repositories.recheck_lfs_object(oid, object).await,
    };
    checked.map_or_else(ObjectPresence::Unreadable, |()| ObjectPresence::Stored)
}

fn hosted_failure(error: &HostedError) -> Response {
    let text = error_chain(error).to_string();
    warn!(error = %text, "Failed to transfer a Git LFS object.");
    lfs_response(host::status_of(error), text)
}

async fn handle_download(
    State(host): State<GitHost>,
    UrlPath(path): UrlPath<RepositoryPath>,
    UrlPath(ObjectPath { oid }): UrlPath<ObjectPath>,
    headers: HeaderMap,
) -> Response {
    let path = path.into_text();
    let admitted = match host.admit(&path, GitService::Upload, &headers).await {
        Ok(admitted) => admitted,
        Err(refused) => return refused,
    };
    let lacks = || lfs_response(StatusCode::NOT_FOUND, format!("there is no object {oid}"));
    let content = |len: u64, body: Body| {
        let head = [
            (CONTENT_TYPE, "application/octet-stream".to_owned()),
            (CONTENT_LENGTH, len.to_string()),
        ];
        (head, admitted.guard.wrap(body)).into_response()
    };
    let file = match &admitted.place {
        RepositoryPlace::Folder(place) => object_path(place, &oid),
        RepositoryPlace::Ledger(view) => {
            let Some(object) = view.lfs_object(admitted.key(), &oid) else {
                return lacks();
            };
            return match host.repositories.read_lfs_object(&oid, object).await {
                Ok(pieces) => content(object.bytes, Body::from_stream(pieces)),
                Err(error) => hosted_failure(&error),
            };
        }
    };
    let Some(file) = file else {
        return lacks();
    };
    let opened = async {
        let file = File::open(&file).await?;
        let len = file.metadata().await?.len();
        Ok::<_, io::Error>((file, len))
    };
    match opened.await {
        Ok((file, len)) => {
            let pieces = ReaderStream::with_capacity(file, PIECE_BYTES);
            content(len, Body::from_stream(pieces))
        }
        Err(err) if err.kind() == io::ErrorKind::NotFound => lacks(),
        Err(err) => lfs_response(StatusCode::INTERNAL_SERVER_ERROR, err.to_string()),
    }
}

async fn handle_upload(
    State(host): State<GitHost>,
    UrlPath(path): UrlPath<RepositoryPath>,
    UrlPath(ObjectPath { oid }): UrlPath<ObjectPath>,
    request: Request,
) -> Response {
    let path = path.into_text();
    let admitted = match host
        .admit(&path, GitService::Receive, request.headers())
        .await
    {
        Ok(admitted) => admitted,
        Err(refused) => return refused,
    };
    let body = admitted.guard.wrap(request.into_body());
    let stored = match &admitted.place {
        RepositoryPlace::Folder(place) => store_object(&host, place, &oid, body).await,
        RepositoryPlace::Ledger(_) => store_as_artifact(&host, &admitted, &oid, body).await,
    };
    match stored {
        Ok(()) => StatusCode::OK.into_response(),
        Err(UploadRejection::Hosted(error)) => hosted_failure(&error),
        Err(UploadRejection::Content(why)) => lfs_response(StatusCode::UNPROCESSABLE_ENTITY, why),
        Err(UploadRejection::Disk(error)) => {
            warn!(%error, "Failed to store a Git LFS object.");
            let status = match error.kind() {
                io::ErrorKind::StorageFull => StatusCode::INSUFFICIENT_STORAGE,
                _ => StatusCode::INTERNAL_SERVER_ERROR,
            };
            lfs_response(status, format!("cannot store the object: {error}"))
        }
    }
}

/// Why an upload was rejected.
enum UploadRejection {
    Content(String),
    Disk(io::Error),
    Hosted(HostedError),
}

impl From<HostedError> for UploadRejection {
    fn from(err: HostedError) -> UploadRejection {
        UploadRejection::Hosted(err)
    }
}

impl From<io::Error> for UploadRejection {
    fn from(err: io::Error) -> UploadRejection {
        UploadRejection::Disk(err)
    }
}

/// A partial upload, deleted on drop.
struct PartialUpload(PathBuf);

impl Drop for PartialUpload {
    fn drop(&mut self) {
        // After a successful rename the file no longer exists.
        let _ = oast_daemon::task::in_place(|| std::fs::remove_file(&self.0));
    }
}

async fn store_as_artifact(
    host: &GitHost,
    admitted: &AdmittedRequest,
    oid: &str,
    body: Body,
) -> Result<(), UploadRejection> {
    let repositories = &host.repositories;
    let (write, view) = host.begin(admitted).await?;
    let is_new = view.lfs_object(admitted.key(), oid).is_none();
    let checked = view.check_new_lfs_objects(admitted.key(), usize::from(is_new));
    checked.map_err(HostedError::Refused)?;
    drop(view);
    let workspace = repositories.scratch().await?;
    let part = workspace.path().join("upload");
    // Other uploads use the same disk, so the room at the start says too little.
    let require_room = |bytes: u64| repositories.require_room(bytes);
    let mut file = receive_and_verify(part.as_std_path(), oid, body, require_room).await?;
    file.flush().await?;
    Ok(repositories.add_lfs_object(write, oid, &part).await?)
}

async fn store_object(
    host: &GitHost,
    place: &Path,
    oid: &str,
    body: Body,
) -> Result<(), UploadRejection> {
    let target = object_path(place, oid);
    let target =
        target.ok_or_else(|| UploadRejection::Content(format!("{oid} is not a SHA-256 hash")))?;
    let folder = target.parent().unwrap_or(place).to_owned();
    let parts = place.join("lfs/incoming");
    tokio::fs::create_dir_all(&parts).await?;
    remove_stale_uploads(host.farm.clock().as_ref(), &parts).await;
    let part = PartialUpload(parts.join(format!("{:016x}", random::number())));
    let file = receive_and_verify(&part.0, oid, body, |_| Ok(())).await?;
    // A push that refers to this object is acknowledged later, so the object must survive a power
    // loss.
    file.sync_all().await?;
    tokio::fs::create_dir_all(&folder).await?;
    tokio::fs::rename(&part.0, &target).await?;
    File::open(&folder).await?.sync_all().await?;
    Ok(())
}

/// Writes an upload to a new file, and verifies it. `require_room` is asked before each piece.
async fn receive_and_verify(
    path: &Path,
    oid: &str,
    body: Body,
    require_room: impl Fn(u64) -> Result<(), HostedError>,
) -> Result<File, UploadRejection> {
    let mut file = File::create_new(path).await?;
    let mut hasher = Sha256::new();
    let mut size = 0_u64;
    let mut pieces = body.into_data_stream();
    while let Some(piece) = pieces.next().await {
        let piece =
            piece.map_err(|err| UploadRejection::Content(format!("it was interrupted: {err}")))?;
        size += piece.len() as u64;
        if size > OBJECT_MAX {
            let why = format!("an object can be at most {OBJECT_MAX} bytes");
            return Err(UploadRejection::Content(why));
        }
        require_room(piece.len() as u64)?;
        hasher.update(&piece);
        file.write_all(&piece).await?;
    }
    let actual_oid = to_hex(&hasher.finalize());
    if actual_oid != oid {
        let why = format!("its SHA-256 is {actual_oid}, not {oid}");
        return Err(UploadRejection::Content(why));
    }
    Ok(file)
}

async fn remove_stale_uploads(clock: &dyn Clock, parts: &Path) {
    let now = Duration::from_millis(clock.wall().as_millis());
    let Ok(mut entries) = tokio::fs::read_dir(parts).await else {
        return;
    };
    while let Ok(Some(entry)) = entries.next_entry().await {
        let changed = entry
            .metadata()
            .await
            .and_then(|metadata| metadata.modified());
        let since = changed
            .ok()
            .and_then(|at| at.duration_since(UNIX_EPOCH).ok());
        if since.is_some_and(|since| now.saturating_sub(since) > TORN) {
            let _ = tokio::fs::remove_file(entry.path()).await;
        }
    }
}

async fn locks_not_implemented() -> Response {
    lfs_response(
        StatusCode::NOT_IMPLEMENTED,
        "Oast does not support Git LFS file locking",
    )
}

fn to_hex(bytes: &[u8]) -> String {
    use std::fmt::Write as _;
    bytes.iter().fold(String::new(), |mut text, byte| {
        // Writing to a String does not fail.
        let _ = write!(text, "{byte:02x}");
        text
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const OID: &str = "4d7a214614ab2935c943f9e0ff69d22eadbb8f32b1258daaa5e2ca24d17e2393";

    #[test]
    fn only_a_digest_names_an_object() {
        let repository = Path::new("/git/web.git");
        let path = object_path(repository, OID).expect("a digest");
        assert_eq!(
            path,
            repository.join("lfs/objects/4d/7a").join(OID),
            "as git-lfs keeps it"
        );
        for wrong in ["", "../../config", &OID[1..], &OID.to_uppercase()] {
            assert_eq!(object_path(repository, wrong), None, "{wrong}");
        }
    }

    #[tokio::test]
    async fn an_upload_ends_when_other_uploads_have_filled_the_disk() {
        let folder = tempfile::tempdir().expect("a folder");
        let pieces = ["one", "two"].map(Ok::<_, io::Error>);
        let body = Body::from_stream(futures_util::stream::iter(pieces));
        let is_full = std::cell::Cell::new(false);
        let require_room = |bytes: u64| match is_full.replace(true) {
            true => Err(HostedError::NoRoom(bytes)),
            false => Ok(()),
        };
        let received =
            receive_and_verify(&folder.path().join("part"), OID, body, require_room).await;
        assert!(matches!(
            received,
            Err(UploadRejection::Hosted(HostedError::NoRoom(3)))
        ));
    }

    #[tokio::test]
    async fn a_worker_reads_an_object_whole_and_is_told_which_one_is_missing() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = object_path(&place(folder.path(), "web"), OID).expect("a digest");
        std::fs::create_dir_all(path.parent().expect("a folder")).expect("mkdir");
        let content = vec![7; 2 * PIECE_BYTES + 5];
        std::fs::write(&path, &content).expect("write");
        let taken = std::sync::Mutex::new(Vec::new());
        let take = |piece: Bytes| {
            taken.lock().expect("no panic").extend_from_slice(&piece);
            std::future::ready(true)
        };
        assert_eq!(stream_object(folder.path(), "web", OID, take).await, Ok(()));
        assert_eq!(*taken.lock().expect("no panic"), content);
        for (repository, oid) in [("web", OID.replace('4', "5")), ("../web", OID.to_owned())] {
            let why = stream_object(folder.path(), repository, &oid, take).await;
            assert!(why.is_err_and(|why| why.contains("has no object")));
        }
    }
}
