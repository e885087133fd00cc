//! Git LFS: a commit contains pointers to large files, which the remote's LFS server stores.
//!
//! ```text
//! remote                        source of objects
//! a folder, `farm:NAME`         the repository's lfs/objects, in git-lfs layout
//! `farm:NAME`, no shared folder the members
//! https://host/a/b              https://host/a/b.git/info/lfs, with the repository's credentials
//! git@host:a/b                  the URL from `git-lfs-authenticate a/b download`, else as https
//! any, with a .lfsconfig        its URL, through the steps' filter if it is another host
//! ```
//!
//! A login that the Repository's `lfs` lists for a server replaces the repository's credentials.
//!
//! Objects are identified by SHA-256 and enter the cache only after verification. The cache keeps
//! the objects of the latest commit.

mod client;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, Read, Write};
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use camino::{Utf8Path, Utf8PathBuf};
use client::{LfsClient, TransferAction};
use oast_daemon::credentials::GitCredentials;
use oast_daemon::secret::{Secret, redact_urls};
use oast_daemon::telemetry::error_chain;
use oast_debian::fetch::to_hex;
use oast_http::header;
use oast_model::source::pointer::LfsPointer;
use oast_sandbox::proxy::EgressHandle;
use sha2::{Digest as _, Sha256};
use tokio_util::sync::CancellationToken;
use url::Url;

use super::process::{GitCommand, ProcessError};
use super::{CommitFetch, LISTING_MAX, LOCAL_TIMEOUT};
use crate::remote_store::MemberStore;
use crate::runner::AttemptError;

/// The keys of `.lfsconfig` that name the server, in the order of git-lfs.
const URL_KEYS: [&str; 2] = ["lfs.url", "remote.origin.lfsurl"];
/// Objects per batch request.
const BATCH: usize = 100;
/// Objects that are fetched at the same time.
const CONNECTIONS: usize = 4;
/// Maximum size of a batch response.
const ANSWER_MAX: usize = 8 << 20;
/// The media type of requests and responses.
const JSON: &str = "application/vnd.git-lfs+json";
/// How long a request waits for a server that sends `Retry-After`.
const RETRY_AFTER_BUDGET: Duration = Duration::from_secs(300);
/// Timeout for an idle connection; a slow one may continue.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
const PIECE_BYTES: usize = 128 << 10;
/// Starts ssh as git does, evaluating the variable as a shell command.
const SSH: &str = r#"eval "exec ${GIT_SSH_COMMAND:-ssh -o BatchMode=yes} \"\$@\"""#;

/// Why an object is unavailable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ObjectFailure {
    /// The reason, as a clause to be embedded in a sentence.
    pub why: String,
    /// Whether another try may help.
    pub is_ours: bool,
}

impl ObjectFailure {
    fn retryable(why: impl Into<String>) -> ObjectFailure {
        ObjectFailure {
            why: why.into(),
            is_ours: true,
        }
    }

    fn permanent(why: impl Into<String>) -> ObjectFailure {
        ObjectFailure {
            why: why.into(),
            is_ours: false,
        }
    }
}

type ObjectFailures = BTreeMap<LfsPointer, ObjectFailure>;

/// Where a repository keeps an object, as git-lfs does.
pub(super) fn object_path(repository: &Utf8Path, pointer: &LfsPointer) -> Utf8PathBuf {
    let oid = &pointer.oid;
    let folder = repository.join("lfs/objects").join(&oid[..2]);
    folder.join(&oid[2..4]).join(oid)
}

impl CommitFetch<'_> {
    /// Fetches the objects that the cache lacks, and evicts those no longer needed. Returns the
    /// failures for unavailable objects.
    pub(super) async fn fetch_objects(
        &self,
        commit: &str,
        pointers: BTreeSet<LfsPointer>,
    ) -> Result<ObjectFailures, AttemptError> {
        let cache = ObjectCache {
            path: self.cache.path.clone(),
            wanted: Arc::new(pointers),
        };
        let mut missing: Vec<LfsPointer> = cache.missing();
        if missing.is_empty() {
            return Ok(ObjectFailures::new());
        }
        let configured = self.configured_url(commit).await;
        if let Some((name, members)) = self.git.hosted_upstream(self.url) {
            let troubles = self.receive_objects(members, name, &cache).await?;
            if troubles.is_empty() || configured.is_none() {
                self.git
                    .tasks
                    .blocking("tidy-lfs", move || cache.tidy())
                    .await?;
                return Ok(troubles);
            }
            missing = troubles.into_keys().collect();
        }
        let server = match self.server(configured).await {
            Ok(server) => server,
            Err(trouble) => {
                let all = missing.into_iter();
                return Ok(all.map(|pointer| (pointer, trouble.clone())).collect());
            }
        };
        // Blocking work notices when this future is dropped.
        let cancel = CancellationToken::new();
        let _guard = cancel.clone().drop_guard();
        let full_ref = self.full_ref.map(str::to_owned);
        let deferred = self.attempt.deferred_delays.clone();
        let fetching = move || {
            let troubles = match server {
                LfsServer::Folder(from) => cache.copy(&from, &missing),
                LfsServer::Http(server) => match LfsClient::new(&server, deferred, cancel) {
                    Err(trouble) => missing
                        .iter()
                        .map(|p| (p.clone(), trouble.clone()))
                        .collect(),
                    Ok(client) => client.fetch(&cache, full_ref.as_deref(), &missing),
                },
            };
            cache.tidy();
            troubles
        };
        Ok(self.git.tasks.blocking("fetch-lfs", fetching).await?)
    }

    /// Downloads the missing objects of a hosted repository from the members.
    async fn receive_objects(
        &self,
        members: &MemberStore,
        repository: &str,
        cache: &ObjectCache,
    ) -> Result<ObjectFailures, AttemptError> {
        let mut troubles = ObjectFailures::new();
        for pointer in cache.missing() {
            let part = self.partial_file();
            let fetched = members.fetch_lfs_object(repository, &pointer.oid, part.clone());
            let fetched = fetched.await.map_err(|err| ObjectFailure {
                is_ours: !err.0.contains("has no object"),
                why: err.0,
            });
            let (cache, lfs_pointer) = (cache.clone(), pointer.clone());
            let taking = move || {
                let insert_result = fetched.and_then(|()| {
                    let file = fs::File::open(&part).map_err(|err| cache_failure(&err))?;
                    cache.verify_and_insert(&lfs_pointer, file)
                });
                // It may not exist, and the cache's next user removes a leftover.
                let _ = fs::remove_file(&part);
                insert_result
            };
            if let Err(trouble) = self.git.tasks.blocking("take-lfs", taking).await? {
                troubles.insert(pointer, trouble);
            }
        }
        Ok(troubles)
    }

    /// Determines the server that has the objects. `configured` is the URL in `.lfsconfig`.
    async fn server(&self, configured: Option<Url>) -> Result<LfsServer, ObjectFailure> {
        let url = match (configured, RemoteUrl::parse(self.url)) {
            (configured, RemoteUrl::Http(own)) if self.egress.is_some() => {
                return self.foreign_server(configured.unwrap_or_else(|| default_lfs_url(own)));
            }
            (Some(url), RemoteUrl::Http(own)) if own.origin() == url.origin() => url,
            (Some(url), _) => return self.foreign_server(url),
            (None, RemoteUrl::Http(own)) => default_lfs_url(own),
            (None, RemoteUrl::Folder(path)) => return Ok(LfsServer::Folder(path)),
            (None, RemoteUrl::Ssh(ssh)) => return self.authenticated(&ssh).await,
        };
        let login = self.listed_login(&url)?.or_else(|| self.login());
        Ok(LfsServer::Http(HttpServer::own(url, login)))
    }

    /// A server that only `.lfsconfig` names. Committers control its URL, so it is reached through
    /// the steps' egress filter and never gets the repository's credentials.
    fn foreign_server(&self, url: Url) -> Result<LfsServer, ObjectFailure> {
        let login = self.listed_login(&url)?;
        let egress = self.git.start_egress_filter().map_err(|err| {
            let name = redact_urls(url.as_str());
            ObjectFailure::retryable(format!("cannot start the egress filter for {name}: {err}"))
        })?;
        let mut server = HttpServer::own(url, login);
        server.egress = Some(egress);
        Ok(LfsServer::Http(server))
    }

    /// The URL in the commit's `.lfsconfig`.
    async fn configured_url(&self, commit: &str) -> Option<Url> {
        let blob = format!("--blob={commit}:.lfsconfig");
        for key in URL_KEYS {
            let mut process = self.local();
            process.args(["config", &blob, "--get", key]);
            // The command fails if the file or the key does not exist.
            if let Ok(stdout) = process.output(LOCAL_TIMEOUT, LISTING_MAX).await {
                let url: Url = String::from_utf8_lossy(&stdout).trim().parse().ok()?;
                return matches!(url.scheme(), "http" | "https").then_some(url);
            }
        }
        None
    }

    /// The login that the Repository's `lfs` lists for a server, as a header value.
    fn listed_login(&self, url: &Url) -> Result<Option<Secret<String>>, ObjectFailure> {
        let is_it = |listed: &str| Url::parse(listed).is_ok_and(|it| it.origin() == url.origin());
        let Some(listed) = self.access.lfs.iter().find(|listed| is_it(&listed.url)) else {
            return Ok(None);
        };
        let (name, team) = (&listed.credentials.secret, &self.attempt.team);
        let value = self.attempt.secrets.0.get(name.as_str()).ok_or_else(|| {
            ObjectFailure::permanent(format!(
                "the login for {} has no value; set it with `oast secret set {name} --team {team}`",
                listed.url
            ))
        })?;
        let credentials = GitCredentials::new(value, &listed.url, &[]);
        let login = credentials.map_err(|err| cache_failure(&err))?.login();
        Ok(login.map(|(user, password)| basic_auth_header(&user, password.expose())))
    }

    /// The repository's HTTP credentials, as a header value.
    fn login(&self) -> Option<Secret<String>> {
        let (user, password) = self.secret?.login()?;
        Some(basic_auth_header(&user, password.expose()))
    }

    /// Requests the address and a token from an SSH server.
    async fn authenticated(&self, ssh: &SshRemote) -> Result<LfsServer, ObjectFailure> {
        let guess = || {
            let url = format!("https://{}/{}", ssh.host, ssh.path);
            let url = url.parse().map(default_lfs_url);
            url.map_err(|_| {
                ObjectFailure::permanent(format!(
                    "{} does not specify an LFS server",
                    redact_urls(self.url)
                ))
            })
        };
        let mut process = GitCommand::new(Utf8Path::new("/bin/sh"), self.git.clock.clone());
        process.env("HOME", self.git.home.as_str());
        process.env("LC_ALL", "C.UTF-8");
        if let Some(secret) = self.secret {
            let home = &self.git.home;
            let environment = secret.environment(home.as_std_path());
            let environment = environment.map_err(|err| {
                ObjectFailure::retryable(format!(
                    "the repository's credential is not usable: {err}"
                ))
            })?;
            for (name, value) in environment {
                process.env(name, value);
            }
        }
        process.args(["-c", SSH, "git-lfs-authenticate"]);
        if let Some(port) = &ssh.port {
            process.args(["-p", port]);
        }
        let command = format!(
            "git-lfs-authenticate {} download",
            quote_if_needed(&ssh.path)
        );
        process.args(["--", &ssh.user_and_host, &command]);
        let stdout = match process.output(LOCAL_TIMEOUT, LISTING_MAX).await {
            Ok(stdout) => stdout,
            Err(err) => {
                // Servers without this program expect a login over HTTPS.
                let is_unknown = matches!(&err, ProcessError::Failed { status, .. } if status.code() == Some(127))
                    || err.git_message().contains("not found")
                    || guess().is_ok_and(|url| !matches!(self.listed_login(&url), Ok(None)));
                return match is_unknown {
                    true => {
                        let url = guess()?;
                        let login = self.listed_login(&url)?;
                        Ok(LfsServer::Http(HttpServer::own(url, login)))
                    }
                    false => Err(ObjectFailure::retryable(format!(
                        "{} denied access to its LFS server: {}",
                        ssh.host,
                        redact_urls(&error_chain(&err).to_string())
                    ))),
                };
            }
        };
        let action: TransferAction = serde_json::from_slice(&stdout).map_err(|err| {
            ObjectFailure::retryable(format!(
                "{} sent an invalid response to git-lfs-authenticate: {err}",
                ssh.host
            ))
        })?;
        let url = match action.href.is_empty() {
            true => guess()?,
            false => parse_http_url(&action.href)?,
        };
        let headers = action.header.into_iter();
        Ok(LfsServer::Http(HttpServer {
            url,
            headers: headers
                .map(|(name, value)| (name, Secret::new(value)))
                .collect(),
            egress: None,
        }))
    }
}

/// The source of a remote's LFS objects.
enum LfsServer {
    /// A repository on this machine.
    Folder(Utf8PathBuf),
    Http(HttpServer),
}

/// An LFS server.
struct HttpServer {
    /// Without `/objects/batch`.
    url: Url,
    headers: Vec<(String, Secret<String>)>,
    /// The egress filter that it is reached through; `None` for the remote's own server.
    egress: Option<(String, EgressHandle)>,
}

impl HttpServer {
    fn own(mut url: Url, login: Option<Secret<String>>) -> HttpServer {
        let url_login = (!url.username().is_empty()).then(|| {
            basic_auth_header(
                &percent_decode(url.username()),
                &percent_decode(url.password().unwrap_or_default()),
            )
        });
        // This fails only for URLs without a host.
        let _ = (url.set_username(""), url.set_password(None));
        let login = login.or(url_login);
        HttpServer {
            url,
            headers: login
                .map(|login| (header::AUTHORIZATION.to_string(), login))
                .into_iter()
                .collect(),
            egress: None,
        }
    }
}

fn basic_auth_header(user: &str, password: &str) -> Secret<String> {
    let pair = base64::engine::general_purpose::STANDARD.encode(format!("{user}:{password}"));
    Secret::new(format!("Basic {pair}"))
}

/// Percent-decodes a URL's user information.
fn percent_decode(text: &str) -> String {
    let mut bytes = Vec::new();
    let mut rest = text.as_bytes();
    while let [first, after @ ..] = rest {
        let digits = after.get(..2).filter(|_| *first == b'%');
        let digits = digits.and_then(|digits| std::str::from_utf8(digits).ok());
        match digits.and_then(|digits| u8::from_str_radix(digits, 16).ok()) {
            Some(byte) => {
                bytes.push(byte);
                rest = &after[2..];
            }
            None => {
                bytes.push(*first);
                rest = after;
            }
        }
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

/// The default LFS server of a remote.
fn default_lfs_url(mut remote: Url) -> Url {
    let path = remote.path().trim_end_matches('/');
    let end = match path.ends_with(".git") {
        true => "/info/lfs",
        false => ".git/info/lfs",
    };
    let path = format!("{path}{end}");
    remote.set_path(&path);
    remote.set_query(None);
    remote.set_fragment(None);
    remote
}

fn parse_http_url(href: &str) -> Result<Url, ObjectFailure> {
    let url = href.parse::<Url>().ok();
    let url = url.filter(|url| matches!(url.scheme(), "http" | "https"));
    url.ok_or_else(|| {
        ObjectFailure::retryable(format!("its server returned no URL: {}", redact_urls(href)))
    })
}

/// A parsed repository URL.
#[derive(Debug, PartialEq, Eq)]
enum RemoteUrl {
    Folder(Utf8PathBuf),
    Http(Url),
    Ssh(SshRemote),
}

#[derive(Debug, PartialEq, Eq)]
struct SshRemote {
    user_and_host: String,
    host: String,
    port: Option<String>,
    path: String,
}

impl RemoteUrl {
    /// Parses a URL as git does.
    fn parse(url: &str) -> RemoteUrl {
        if let Ok(parsed) = url.parse::<Url>() {
            match parsed.scheme() {
                "http" | "https" => return RemoteUrl::Http(parsed),
                "ssh" | "git+ssh" | "ssh+git" => {
                    let host = parsed.host_str().unwrap_or_default().to_owned();
                    return RemoteUrl::Ssh(SshRemote::new(
                        &percent_decode(parsed.username()),
                        &host,
                        parsed.port().map(|port| port.to_string()),
                        parsed.path(),
                    ));
                }
                "file" => return RemoteUrl::Folder(percent_decode(parsed.path()).into()),
                _ => {}
            }
        }
        // `user@host:path`; a slash before the colon makes it a path.
        match url.split_once(':') {
            Some((place, path)) if !place.contains('/') && !place.is_empty() => {
                let (user, host) = place.rsplit_once('@').unwrap_or(("", place));
                RemoteUrl::Ssh(SshRemote::new(user, host, None, path))
            }
            _ => RemoteUrl::Folder(url.into()),
        }
    }
}

impl SshRemote {
    fn new(user: &str, host: &str, port: Option<String>, path: &str) -> SshRemote {
        let user_and_host = match user {
            "" => host.to_owned(),
            user => format!("{user}@{host}"),
        };
        SshRemote {
            user_and_host,
            host: host.to_owned(),
            port,
            path: path.trim_start_matches('/').to_owned(),
        }
    }
}

/// Quotes a word for the remote shell. Most servers have no shell and take it literally, so it is
/// quoted only if necessary.
fn quote_if_needed(word: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "/._-~+@%".contains(c);
    match word.chars().all(is_plain) {
        true => word.to_owned(),
        false => format!("'{}'", word.replace('\'', "'\\''")),
    }
}

/// The objects of one remote on this machine.
#[derive(Clone, Debug)]
struct ObjectCache {
    path: Utf8PathBuf,
    /// The objects that the commit needs.
    wanted: Arc<BTreeSet<LfsPointer>>,
}

fn cache_failure(err: &io::Error) -> ObjectFailure {
    ObjectFailure::retryable(format!("this worker cannot store it: {err}"))
}

impl ObjectCache {
    fn missing(&self) -> Vec<LfsPointer> {
        let is_here = |pointer: &&LfsPointer| {
            let file = object_path(&self.path, pointer).metadata();
            file.is_ok_and(|file| file.len() == pointer.size)
        };
        let missing = self.wanted.iter().filter(|pointer| !is_here(pointer));
        missing.cloned().collect()
    }

    /// Verifies an object and adds it to the cache.
    fn verify_and_insert(
        &self,
        pointer: &LfsPointer,
        mut from: impl Read,
    ) -> Result<(), ObjectFailure> {
        let path = object_path(&self.path, pointer);
        let folder = path.parent().unwrap_or(&self.path);
        fs::create_dir_all(folder).map_err(|err| cache_failure(&err))?;
        let mut part =
            tempfile::NamedTempFile::new_in(folder).map_err(|err| cache_failure(&err))?;
        let mut hasher = Sha256::new();
        let mut size = 0;
        let mut piece = vec![0; PIECE_BYTES];
        loop {
            let read = from.read(&mut piece);
            let read = read.map_err(|err| {
                ObjectFailure::retryable(format!("its transfer was interrupted: {err}"))
            })?;
            if read == 0 {
                break;
            }
            size += read as u64;
            if size > pointer.size {
                break;
            }
            hasher.update(&piece[..read]);
            part.write_all(&piece[..read])
                .map_err(|err| cache_failure(&err))?;
        }
        let actual_oid = to_hex(&hasher.finalize());
        if size != pointer.size || actual_oid != pointer.oid {
            return Err(ObjectFailure::retryable(format!(
                "its server returned content that does not match the object {} ({} bytes)",
                pointer.oid, pointer.size
            )));
        }
        part.persist(&path)
            .map_err(|err| cache_failure(&err.error))?;
        Ok(())
    }

    /// Copies objects from a local repository, bare or not.
    fn copy(&self, from: &Utf8Path, missing: &[LfsPointer]) -> ObjectFailures {
        let copy = |pointer: &LfsPointer| {
            let places = [
                object_path(from, pointer),
                object_path(&from.join(".git"), pointer),
            ];
            let source_file = places.iter().find_map(|path| fs::File::open(path).ok());
            let file = source_file.ok_or_else(|| {
                ObjectFailure::permanent(format!(
                    "the repository has no object {}; push it with `git lfs push --all`",
                    pointer.oid
                ))
            })?;
            self.verify_and_insert(pointer, file)
        };
        let troubles = missing.iter().filter_map(|pointer| {
            let trouble = copy(pointer).err()?;
            Some((pointer.clone(), trouble))
        });
        troubles.collect()
    }

    /// Removes the objects that the commit does not need.
    fn tidy(&self) {
        let wanted_oids: BTreeSet<&str> = self.wanted.iter().map(|p| p.oid.as_str()).collect();
        let mut folders = vec![self.path.join("lfs/objects")];
        while let Some(folder) = folders.pop() {
            for entry in folder.read_dir_utf8().into_iter().flatten().flatten() {
                let is_folder = entry.file_type().is_ok_and(|kind| kind.is_dir());
                if is_folder {
                    folders.push(entry.into_path());
                } else if !wanted_oids.contains(entry.file_name()) {
                    // Ignore errors, because the next cleanup finds any leftovers.
                    let _ = fs::remove_file(entry.path());
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
