//! Sends one commit or LFS object of a hosted repository to a worker that cannot read its directory.

use std::path::Path;
use std::process::Stdio;

use bytes::{Bytes, BytesMut};
use futures_util::StreamExt as _;
use oast_daemon::telemetry::error_chain;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tonic::Status;

use super::folder::place;
use super::hosted::{HostedError, HostedRepositories};
use super::lfs;
use super::process::{GitError, git_command, run_for_output};
use crate::store_switch::current_view;

/// Bytes that are read from git at once.
const PIECE_BYTES: usize = 1 << 20;
/// Commits of a worker that are considered.
const HAVE_MAX: usize = 64;

/// What a worker wants of a hosted repository.
#[derive(Clone, Copy, Debug)]
pub(crate) enum SourcePart<'a> {
    /// A commit, without the files of the commits in `have`.
    Commit { id: &'a str, have: &'a [String] },
    /// The LFS object with this id.
    LfsObject(&'a str),
    /// The log of the commit with this id.
    History(&'a str),
}

/// Passes a part of a repository to `take` piece by piece, until `take` returns false.
///
/// # Errors
/// `FailedPrecondition` if it does not exist or git failed, and another code if this member cannot
/// reach it.
pub(crate) async fn stream_source_part<Taken: Future<Output = bool>>(
    repositories: &HostedRepositories,
    repository: &str,
    part: SourcePart<'_>,
    take: impl Fn(Bytes) -> Taken,
) -> Result<(), Status> {
    if oast_model::names::scoped::check_scoped(repository).is_err() {
        let why = format!("{repository:?} is not a valid repository name");
        return Err(Status::failed_precondition(why));
    }
    let (farm, folder) = (repositories.farm(), repositories.folder());
    // Bakes go on without a quorum, and an older view may have what they need.
    let (view, stale) = match current_view(farm).await {
        Ok(view) => (view, None),
        Err(error) => (farm.view(), Some(error)),
    };
    // What an older view lacks may exist, so the run must not fail because of it.
    let missing = |why: String| match &stale {
        Some(error) => {
            Status::unavailable(format!("this member's state may be out of date: {error}"))
        }
        None => Status::failed_precondition(why),
    };
    let unavailable = |error: HostedError| Status::unavailable(error_chain(&error).to_string());
    let sent = match (part, view.hosts_repositories()) {
        (SourcePart::Commit { id, have }, false) => {
            let packed =
                stream_commit_pack(folder, &place(folder, repository), id, have, take).await;
            packed.map_err(|error| error.to_string())
        }
        (SourcePart::History(id), false) => {
            stream_history(folder, &place(folder, repository), id, take).await
        }
        (SourcePart::History(id), true) => {
            let workspace = repositories
                .open(repository, view)
                .await
                .map_err(unavailable)?;
            stream_history(folder, workspace.path().as_std_path(), id, take).await
        }
        (SourcePart::LfsObject(oid), false) => {
            lfs::stream_object(folder, repository, oid, take).await
        }
        (SourcePart::Commit { id, have }, true) => {
            let opened = repositories.open(repository, view).await;
            let workspace = opened.map_err(unavailable)?;
            let packed =
                stream_commit_pack(folder, workspace.path().as_std_path(), id, have, take).await;
            if packed.is_err() {
                repositories.distrust(&workspace).await;
            }
            packed.map_err(|error| error.to_string())
        }
        (SourcePart::LfsObject(oid), true) => {
            let lacks = || missing(lfs::missing_object_message(repository, oid));
            let object = view.lfs_object(repository, oid).ok_or_else(lacks)?;
            let pieces = repositories.read_lfs_object(oid, object).await;
            let mut pieces = pieces.map_err(unavailable)?;
            while let Some(piece) = pieces.next().await {
                if !take(piece.map_err(unavailable)?).await {
                    break;
                }
            }
            Ok(())
        }
    };
    sent.map_err(missing)
}

async fn stream_history<Taken: Future<Output = bool>>(
    folder: &Path,
    place: &Path,
    commit: &str,
    take: impl Fn(Bytes) -> Taken,
) -> Result<(), String> {
    let mut command = git_command(folder);
    command.arg("--git-dir").arg(place);
    let arguments = oast_model::commits::log_arguments(commit);
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let log = run_for_output(command, arguments)
        .await
        .map_err(|error| error.to_string())?;
    for piece in log.chunks(PIECE_BYTES) {
        if !take(Bytes::copy_from_slice(piece)).await {
            break;
        }
    }
    Ok(())
}

/// Packs a commit and its files, without its history and without the files of the commits in `have`.
/// Passes the pack to `take` piece by piece, until `take` returns false.
///
/// # Errors
/// There is no such repository or commit, or git failed.
async fn stream_commit_pack<Taken: Future<Output = bool>>(
    folder: &Path,
    place: &Path,
    commit: &str,
    have: &[String],
    take: impl Fn(Bytes) -> Taken,
) -> Result<(), GitError> {
    let failed = |verb: &str, message: String| GitError::Failed {
        verb: verb.to_owned(),
        said: message,
    };
    let is_id = |text: &str| text.len() >= 40 && text.bytes().all(|b| b.is_ascii_hexdigit());
    if !is_id(commit) {
        let message = format!("{commit:?} is not a valid commit ID");
        return Err(failed("pack-objects", message));
    }
    let in_place = || {
        let mut command = git_command(folder);
        command.arg("--git-dir").arg(place);
        command
    };
    // This fails with git's explanation if the commit does not exist.
    run_for_output(in_place(), ["rev-list", "--no-walk", commit, "--"]).await?;
    let have = have.iter().map(String::as_str).take(HAVE_MAX);
    let have: Vec<&str> = have.filter(|id| is_id(id) && *id != commit).collect();
    let mut common_commits = Vec::new();
    if !have.is_empty() {
        let words = ["rev-list", "--no-walk", "--ignore-missing"].into_iter();
        common_commits = run_for_output(in_place(), words.chain(have).chain(["--"])).await?;
    }
    // With every commit marked as shallow, git compares their trees and ignores their history.
    let common_commits = String::from_utf8_lossy(&common_commits);
    let all = common_commits.lines().chain([commit]);
    let shallow: Vec<String> = all.map(|id| format!("--shallow {id}\n")).collect();
    let objects = format!("{}{commit}\n--not\n{common_commits}", shallow.concat());
    let mut packing = in_place();
    packing
        .args(["pack-objects", "--stdout", "-q"])
        .args(["--revs", "--thin", "--shallow"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null());
    let mut packing = packing.spawn().map_err(GitError::Start)?;
    let (Some(mut stdin), Some(mut stdout)) = (packing.stdin.take(), packing.stdout.take()) else {
        return Err(failed(
            "pack-objects",
            "its input and output are not available".to_owned(),
        ));
    };
    // It reads the whole list before it prints anything.
    let write_result = stdin.write_all(objects.as_bytes()).await;
    drop(stdin);
    let broken = |err: std::io::Error| failed("pack-objects", err.to_string());
    write_result.map_err(broken)?;
    loop {
        let mut piece = BytesMut::with_capacity(PIECE_BYTES);
        while piece.len() < PIECE_BYTES && stdout.read_buf(&mut piece).await.map_err(broken)? > 0 {}
        if piece.is_empty() {
            break;
        }
        if !take(piece.freeze()).await {
            return Ok(());
        }
    }
    match packing.wait().await.map_err(broken)? {
        status if status.success() => Ok(()),
        status => Err(failed("pack-objects", status.to_string())),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;

    async fn run(folder: &Path, words: &[&str]) -> String {
        let mut command = git_command(folder);
        command.current_dir(folder);
        command.args(["-c", "user.name=a", "-c", "user.email=a@example.com"]);
        let printed = run_for_output(command, words).await.unwrap();
        String::from_utf8(printed).unwrap().trim().to_owned()
    }

    /// `OAST_TEST_GIT_MB` sets the size of the repository.
    #[tokio::test]
    async fn a_one_line_commit_transfers_little_to_a_worker_that_has_its_parent() {
        let size = oast_daemon::config::process_env("OAST_TEST_GIT_MB");
        let megabytes: usize = size.map_or(2, |text| text.parse().unwrap());
        let folder = tempfile::tempdir().unwrap();
        let (folder, work) = (folder.path(), folder.path().join("work"));
        run(folder, &["init", "work"]).await;
        let mut noise = std::fs::File::open("/dev/urandom").unwrap();
        for number in 0..megabytes * 200 {
            let mut bytes = [0; 5_000];
            std::io::Read::read_exact(&mut noise, &mut bytes).unwrap();
            std::fs::write(work.join(number.to_string()), bytes).unwrap();
        }
        let mut commits = Vec::new();
        for line in ["one\n", "two\n"] {
            std::fs::write(work.join("page"), line).unwrap();
            run(&work, &["add", "."]).await;
            run(&work, &["-c", "gc.auto=0", "commit", "-m", line]).await;
            commits.push(run(&work, &["rev-parse", "HEAD"]).await);
        }
        std::fs::rename(work.join(".git"), folder.join("web.git")).unwrap();
        let pack = async |wanted: &str, have: &[String]| {
            let pieces = Mutex::new(Vec::new());
            let take = |piece: Bytes| {
                pieces.lock().unwrap().extend_from_slice(&piece);
                std::future::ready(true)
            };
            stream_commit_pack(folder, &place(folder, "web"), wanted, have, take)
                .await
                .unwrap();
            pieces.into_inner().unwrap()
        };
        let unknown = "1".repeat(40);
        // The second order is that of a retry, or of a branch that was reset.
        for [first, second] in [[0, 1], [1, 0]] {
            let whole = pack(&commits[first], std::slice::from_ref(&unknown)).await;
            let thin = pack(&commits[second], &[unknown.clone(), commits[first].clone()]).await;
            let sizes = format!("{} bytes, then {} bytes", whole.len(), thin.len());
            assert!(whole.len() > megabytes * 1_000_000, "{sizes}");
            assert!(thin.len() < 10_000, "{sizes}");

            let cache = tempfile::tempdir().unwrap();
            run(cache.path(), &["init", "--bare"]).await;
            for bytes in [whole, thin] {
                let file = folder.join("received");
                std::fs::write(&file, bytes).unwrap();
                let mut indexing = git_command(folder);
                indexing.current_dir(cache.path());
                indexing.stdin(std::fs::File::open(&file).unwrap());
                let words = ["index-pack", "--stdin", "--fix-thin"];
                run_for_output(indexing, words).await.unwrap();
            }
            let page = format!("{}:page", commits[second]);
            let page = run(cache.path(), &["cat-file", "blob", &page]).await;
            assert_eq!(page, ["one", "two"][second]);
        }
    }
}
