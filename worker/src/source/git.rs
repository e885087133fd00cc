//! Fetches commits from remotes with the `git` program.
//!
//! One bare repository per remote is cached until the next reboot, because git does not sync
//! fetched data; [`upkeep`] limits the caches. Fetches are shallow: only the commit, plus the
//! previous one for path filters. [`history`] reads its ancestors.
//!
//! Git ignores the host's user configuration, uses only allowed protocols and never prompts. It reads
//! credentials from a file descriptor, so they never appear in arguments, in the environment or on
//! disk.

mod address;
mod files;
mod history;
mod lfs;
mod order;
mod process;
mod pull_request;
mod submodules;
mod upkeep;

use std::fs::File;
use std::io::Write as _;
use std::sync::Arc;
use std::time::Duration;

use camino::{Utf8Path, Utf8PathBuf};
use oast_artifacts::{ArtifactStore, Digest, SourceTree};
use oast_daemon::clock::SharedClock;
use oast_daemon::credentials::{GitCredentials, ONLY_SERVER_VARIABLE};
use oast_daemon::random;
use oast_daemon::secret::redact_urls;
use oast_daemon::staging::{StagedPath, remove_if_exists};
use oast_daemon::task::{TaskRegistry, run_holding};
use oast_daemon::telemetry::error_chain;
use oast_model::names::scoped;
use oast_model::resource::{RemoteAccess, hosted_repository_name};
use oast_model::task::RunOrigin;
use oast_sandbox::proxy::{EgressHandle, EgressProxy};

use crate::bake::cache::{CacheError, clear_matching_entries, current_boot_id};
use crate::config::SourceConfig;
use crate::locks::KeyedLocks;
use crate::remote_store::MemberStore;
use crate::runner::{AttemptError, TaskAttempt};
use crate::source::gap::TreeGap;
use crate::source::triggers::asks_to_skip;
use order::CommitOrder;
use process::{GitCommand, ProcessError};
use pull_request::MergeBases;
use submodules::PinnedSubmodule;

/// Output limit for a listing command.
const LISTING_MAX: usize = 256 << 20;
/// Timeout for local commands.
const LOCAL_TIMEOUT: Duration = Duration::from_secs(120);
/// Pauses after a server's rate limit. Git does not pass on its `Retry-After`.
const RATE_LIMIT_PAUSES: [Duration; 4] = [
    Duration::from_secs(15),
    Duration::from_secs(45),
    Duration::from_secs(60),
    Duration::from_secs(120),
];

/// The variables from which git takes its proxy.
const PROXY_VARIABLES: [&str; 5] = [
    "http_proxy",
    "https_proxy",
    "HTTPS_PROXY",
    "all_proxy",
    "ALL_PROXY",
];

/// The number of digits in an object id, for each hash function.
const SHA1_DIGITS: usize = 40;
const SHA256_DIGITS: usize = 64;
/// A file in a cached repository that records the boot in which it was created. It is written once
/// the repository is complete, and again at each use.
const BOOT_FILE: &str = "oast-boot";
/// The end of the name of a cache with SHA-256 ids.
const SHA256_SUFFIX: &str = "-sha256";
/// The name prefix of a file that is being downloaded, as in git.
const PARTIAL: &str = "tmp_";

/// The name prefix of the caches' directory. Each start of the worker chooses the suffix.
const CACHES: &str = "caches-";
/// The home directory of git processes, in the same directory.
const HOME: &str = "home";

/// The directory in the artifact store where the members keep hosted repositories (their
/// `git_dir`).
const HOSTED_FOLDER: &str = "git";

/// Fetches commits into a folder of caches.
#[derive(Debug)]
pub struct GitFetcher {
    config: SourceConfig,
    /// Home folder of the git processes.
    home: Utf8PathBuf,
    /// Holds a bare repository per team and remote.
    caches: Utf8PathBuf,
    /// The members, which serve the hosted repositories that are not in a shared directory.
    members: Option<Arc<MemberStore>>,
    store: ArtifactStore,
    /// The proxy for URLs that a commit supplies.
    proxy: EgressProxy,
    tasks: TaskRegistry,
    clock: SharedClock,
    /// Serializes the tasks for each remote.
    turns: Arc<KeyedLocks<Utf8PathBuf>>,
    merge_bases: MergeBases,
}

/// A commit, stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredCommit {
    /// Its tree in the artifact store.
    pub tree: Digest,
    /// First line of its message.
    pub subject: String,
    /// The commit's author.
    pub author: String,
    /// Files changed since the previous commit; `None` if unknown.
    pub changed: Option<Vec<String>>,
    /// Paths that a checkout would have but the tree lacks.
    pub gaps: Vec<TreeGap>,
    /// The submodules that have not been fetched. Each is also a gap.
    pub submodules: Vec<PinnedSubmodule>,
    /// Whether its message asks for no run.
    pub asks_to_skip: bool,
}

/// Git could not be prepared.
#[derive(Debug, thiserror::Error)]
pub enum PrepareError {
    /// An I/O error on a cache directory or file.
    #[error("cannot prepare the Git cache {path}")]
    Folder {
        /// The affected path.
        path: Utf8PathBuf,
        #[source]
        err: std::io::Error,
    },
    /// Unused entries could not be removed.
    #[error(transparent)]
    Clear(#[from] CacheError),
}

impl GitFetcher {
    /// Prepares the cache in `folder`. Hosted repositories are fetched from `members` if their
    /// directory is not shared.
    ///
    /// # Errors
    /// The directory cannot be created.
    pub fn new(
        config: SourceConfig,
        folder: Utf8PathBuf,
        store: ArtifactStore,
        members: Option<Arc<MemberStore>>,
        proxy: EgressProxy,
        tasks: TaskRegistry,
        clock: SharedClock,
    ) -> Result<GitFetcher, PrepareError> {
        let home = folder.join(HOME);
        let error = |path: &Utf8Path, err| PrepareError::Folder {
            path: path.to_owned(),
            err,
        };
        std::fs::create_dir_all(&home).map_err(|err| error(&home, err))?;
        let caches = rename_cache_directory(&folder)?;
        let config_file = home.join("config");
        // Local repositories may belong to other users; `allow_file` allows or refuses all of them.
        // Fetches keep their packs, and only `upkeep` collects garbage.
        let safe = if config.allow_file {
            "[safe]\n\tdirectory = *\n"
        } else {
            ""
        };
        let text = format!(
            "[gc]\n\tauto = 0\n[maintenance]\n\tauto = false\n[fetch]\n\tunpackLimit = 1\n{safe}"
        );
        std::fs::write(&config_file, text).map_err(|err| error(&config_file, err))?;
        Ok(GitFetcher {
            config,
            home,
            caches,
            members,
            store,
            proxy,
            tasks,
            clock,
            turns: Arc::default(),
            merge_bases: MergeBases::default(),
        })
    }

    /// Starts the steps' egress filter for this worker's own requests. Returns its address and a
    /// handle that stops it when dropped.
    fn start_egress_filter(&self) -> std::io::Result<(String, EgressHandle)> {
        let listener = std::net::TcpListener::bind(("127.0.0.1", 0))?;
        let address = format!("http://{}", listener.local_addr()?);
        Ok((address, self.proxy.serve(listener)?))
    }

    /// Fetches the commit of a Git origin and stores its tree.
    pub async fn commit(
        &self,
        attempt: &TaskAttempt,
        origin: &RunOrigin,
        access: &RemoteAccess,
    ) -> Result<StoredCommit, AttemptError> {
        let order = CommitOrder::of(origin, access)?.at_head_remote(origin)?;
        self.fetch_order(attempt, &order).await
    }

    /// Reads a stored tree.
    pub async fn read_tree(&self, tree: Digest) -> Result<SourceTree, AttemptError> {
        let store = self.store.clone();
        let reading = self.tasks.blocking("read-tree", move || store.tree(tree));
        reading.await?.map_err(|err| AttemptError::error(&err))
    }

    async fn fetch_order(
        &self,
        attempt: &TaskAttempt,
        order: &CommitOrder<'_>,
    ) -> Result<StoredCommit, AttemptError> {
        let path = self.cache_path(attempt, order);
        // Hold the lock until this task's last git process has exited.
        let turn = self.turns.take(path.clone()).await;
        let stored = run_holding(turn, self.commit_in(path, attempt, order)).await;
        let (caches, turns) = (self.caches.clone(), self.turns.clone());
        let limit = self.config.cache_max.bytes();
        let evicting = move || upkeep::evict_caches(&caches, &turns, limit);
        if let Err(error) = self.tasks.blocking("evict-git-caches", evicting).await? {
            tracing::warn!(%error, "Failed to evict a Git cache.");
        }
        stored
    }

    async fn commit_in(
        &self,
        path: Utf8PathBuf,
        attempt: &TaskAttempt,
        order: &CommitOrder<'_>,
    ) -> Result<StoredCommit, AttemptError> {
        let remote = self.open(path.clone(), attempt, order).await?;
        let (fetch, commit) = (remote.fetch(self, attempt, order), order.commit);
        if let Some(target) = order.target {
            fetch.fetch_with_target(&path, commit, target).await?;
        }
        fetch.ensure_commit(commit).await?;
        // Before the previous commit is fetched, so that the server sends only its differences.
        if let Err(error) = fetch.keep(commit).await {
            // The next fetch is only larger.
            tracing::warn!(error = %error_chain(&error), "Failed to maintain a Git cache.");
        }
        let changed = match order.before {
            None => None,
            Some(before) => fetch.changed(before, commit).await,
        };
        let (subject, author, message) = fetch.describe(commit).await?;
        let (tree, gaps, submodules) = fetch.tree(commit).await?;
        Ok(StoredCommit {
            tree,
            subject,
            author,
            changed,
            gaps,
            submodules,
            asks_to_skip: asks_to_skip(&message),
        })
    }

    /// The location to read a remote from. Hosted repositories (`farm:NAME`) may be in a directory
    /// that workers share with the members.
    fn remote_location(&self, url: &str) -> String {
        let name = hosted_repository_name(url).map(scoped::external_name);
        let folder = name.map(|name| self.hosted_folder().join(format!("{name}.git")));
        let exists = |folder: &Utf8PathBuf| oast_daemon::task::in_place(|| folder.exists());
        // After a migration, the directory still exists but gets no more pushes.
        let is_current = |folder: &Utf8PathBuf| !self.store.is_cache() && exists(folder);
        let local_folder = folder.filter(|folder| self.members.is_none() || is_current(folder));
        local_folder.map_or_else(|| url.to_owned(), Utf8PathBuf::into_string)
    }

    /// The directory of hosted repositories, for workers that share it.
    fn hosted_folder(&self) -> Utf8PathBuf {
        self.store.root().join(HOSTED_FOLDER)
    }

    /// The upstream and name of a hosted repository that is not available locally.
    fn hosted_upstream<'u>(&self, url: &'u str) -> Option<(&'u str, &Arc<MemberStore>)> {
        Some((hosted_repository_name(url)?, self.members.as_ref()?))
    }

    /// Opens a remote's cache. The caller must hold its lock.
    async fn cache(
        &self,
        path: Utf8PathBuf,
        commit: &str,
        attempt: &TaskAttempt,
    ) -> Result<RepositoryCache, AttemptError> {
        // A repository uses one kind of object id, and a remote may be re-created with the other.
        let (path, format) = match commit.len() {
            SHA256_DIGITS => (
                format!("{path}{SHA256_SUFFIX}").into(),
                Some("--object-format=sha256"),
            ),
            _ => (path, None),
        };
        let (mark, boot) = (path.join(BOOT_FILE), current_boot_id());
        let failed =
            |err| AttemptError::errored(format!("cannot prepare the Git cache {path}: {err}"));
        if std::fs::read_to_string(&mark).ok().as_deref() == Some(boot.as_str()) {
            remove_git_leftovers(&path).map_err(failed)?;
        } else {
            // The cache was torn by a power loss, or its creation was interrupted.
            let cache_path = path.clone();
            let removing = self
                .tasks
                .blocking("remove-cache", move || remove_if_exists(&cache_path));
            removing.await?.map_err(failed)?;
            let mut init = self.process(None);
            init.args(["init", "--quiet", "--bare"]);
            init.args(format);
            init.args([path.as_str()]);
            self.run(init, attempt).await?;
        }
        std::fs::write(&mark, boot).map_err(failed)?;
        Ok(RepositoryCache { path })
    }

    /// A git process that ignores the config of this machine's users.
    fn process(&self, cache: Option<&RepositoryCache>) -> GitCommand {
        let mut process = GitCommand::new(&self.config.git, self.clock.clone());
        let home = &self.home;
        let protocols = if self.config.allow_file {
            "http:https:ssh:file"
        } else {
            "http:https:ssh"
        };
        process.env("HOME", home.as_str());
        process.env("XDG_CONFIG_HOME", home.as_str());
        process.env("GIT_CONFIG_NOSYSTEM", "1");
        process.env("GIT_CONFIG_GLOBAL", home.join("config").as_str());
        process.env("GIT_ATTR_NOSYSTEM", "1");
        process.env("GIT_TERMINAL_PROMPT", "0");
        process.env("GIT_ALLOW_PROTOCOL", protocols);
        process.env("GIT_NO_REPLACE_OBJECTS", "1");
        process.env("GIT_OPTIONAL_LOCKS", "0");
        process.env("LC_ALL", "C.UTF-8");
        if let Some(cache) = cache {
            process.args(["--git-dir", cache.path.as_str()]);
        }
        process
    }

    /// Runs a local command.
    async fn run(
        &self,
        process: GitCommand,
        _attempt: &TaskAttempt,
    ) -> Result<Vec<u8>, AttemptError> {
        process
            .output(LOCAL_TIMEOUT, LISTING_MAX)
            .await
            .map_err(|err| AttemptError::error(&err))
    }
}

/// Renames the cache directory. A killed worker's git process may keep running, and would otherwise
/// take locks and write alongside the new worker.
fn rename_cache_directory(folder: &Utf8Path) -> Result<Utf8PathBuf, PrepareError> {
    let error = |err| PrepareError::Folder {
        path: folder.to_owned(),
        err,
    };
    let name = format!("{CACHES}{:016x}", random::number());
    let renewed = folder.join(&name);
    let entries = folder.read_dir_utf8().map_err(error)?;
    let mut earlier = entries
        .flatten()
        .filter(|entry| entry.file_name().starts_with(CACHES));
    let moved = match earlier.next() {
        Some(earlier) => StagedPath::from_existing(earlier.path().to_owned(), &renewed)
            .verify(|_| Ok(()))
            .and_then(|mut whole| whole.place()),
        None => std::fs::create_dir(&renewed),
    };
    moved.map_err(error)?;
    let kept_names = [HOME.as_bytes(), name.as_bytes()];
    clear_matching_entries(folder, |name| !kept_names.contains(&name))?;
    Ok(renewed)
}

/// A bare repository.
#[derive(Debug)]
struct RepositoryCache {
    path: Utf8PathBuf,
}

/// Removes the leftovers of a killed git process: locks, which would block every later git, and
/// partial downloads, which nothing else removes.
fn remove_git_leftovers(repository: &Utf8Path) -> std::io::Result<()> {
    for (folder, is_left) in [
        ("", (|name| name.ends_with(".lock")) as fn(&str) -> bool),
        (upkeep::REFS, |name| name.ends_with(".lock")),
        // Earlier versions named partial LFS objects this way.
        ("", |name| name.ends_with(".part")),
        ("", |name| name.starts_with(PARTIAL)),
        ("objects/pack", |name| {
            name.starts_with(PARTIAL) || name.starts_with(".tmp-")
        }),
    ] {
        for entry in repository.join(folder).read_dir_utf8()? {
            let entry = entry?;
            if is_left(entry.file_name()) {
                remove_if_exists(entry.path())?;
            }
        }
    }
    Ok(())
}

/// One remote's commit being fetched.
struct CommitFetch<'a> {
    git: &'a GitFetcher,
    cache: &'a RepositoryCache,
    url: &'a str,
    branch: &'a str,
    /// A ref that reaches the commit, if one is known.
    full_ref: Option<&'a str>,
    secret: Option<&'a GitCredentials>,
    /// The address of the steps' egress filter, if the remote must be reached through it.
    egress: Option<&'a str>,
    is_submodule: bool,
    access: &'a RemoteAccess,
    attempt: &'a TaskAttempt,
}

impl CommitFetch<'_> {
    fn local(&self) -> GitCommand {
        self.git.process(Some(self.cache))
    }

    /// The remote as logs show it. The directory of a hosted repository is not the user's business.
    fn shown_url(&self) -> String {
        let file = Utf8Path::new(self.url).strip_prefix(self.git.hosted_folder());
        match file.ok().and_then(Utf8Path::file_stem) {
            Some(name) => format!("farm:{name}"),
            None => redact_urls(self.url).into_owned(),
        }
    }

    async fn has(&self, commit: &str) -> bool {
        let mut process = self.local();
        process.args(["cat-file", "-e", &format!("{commit}^{{tree}}")]);
        process.output(LOCAL_TIMEOUT, LISTING_MAX).await.is_ok()
    }

    /// Ensures that the commit's files are in the cache.
    async fn ensure_commit(&self, commit: &str) -> Result<(), AttemptError> {
        let url = self.shown_url();
        let short = &commit[..12];
        if self.has(commit).await {
            self.attempt
                .log
                .engine(0, format!("commit {short} of {url} is in the cache"));
            return Ok(());
        }
        self.attempt.log.engine(
            0,
            format!("fetching commit {short} ({}) from {url}", self.branch),
        );
        let exact = self.fetch_or_defer(&["--depth=1"], &[commit]).await;
        if exact.is_ok() && self.has(commit).await {
            return Ok(());
        }
        // Some servers serve only branch heads, so fall back to fetching the whole branch.
        let whole = match (exact, self.full_ref) {
            (Err(error), _) if !error.may_be_refused_commit() => Err(error),
            (_, Some(full_ref)) => self.fetch_or_defer(&[], &[full_ref]).await,
            (_, None) => {
                return Err(AttemptError::failed(format!(
                    "{url} does not serve commit {commit}; push it, and configure the server to \
                     allow fetching commits by ID"
                )));
            }
        };
        match whole {
            Ok(_) if self.has(commit).await => Ok(()),
            Ok(_) => Err(AttemptError::failed(format!(
                "{url} has no commit {commit} on branch {}; a force push may have removed it",
                self.branch
            ))),
            Err(error) => Err(self.classify_fetch_error(&error)),
        }
    }

    /// Fetches what the task cannot do without, and leaves a rate limit to the leader if that waits.
    async fn fetch_or_defer(
        &self,
        options: &[&str],
        what: &[&str],
    ) -> Result<Vec<u8>, ProcessError> {
        let is_hosted = self.git.hosted_upstream(self.url).is_some();
        let Some(deferred) = self.attempt.deferred_delays.as_ref().filter(|_| !is_hosted) else {
            return self.fetch(options, what).await;
        };
        let fetched = self.fetch_once(options, what).await;
        if fetched.as_ref().is_err_and(ProcessError::is_rate_limit) {
            deferred.record(RATE_LIMIT_PAUSES[0]);
        }
        fetched
    }

    /// Fetches commits or branches, in one connection if git itself can reach the remote. It waits out a
    /// rate limit.
    async fn fetch(&self, options: &[&str], what: &[&str]) -> Result<Vec<u8>, ProcessError> {
        if let Some((name, members)) = self.git.hosted_upstream(self.url) {
            for commit in what {
                self.receive(members, name, commit).await?;
            }
            return Ok(Vec::new());
        }
        for pause in RATE_LIMIT_PAUSES {
            match self.fetch_once(options, what).await {
                Err(error) if error.is_rate_limit() => {}
                result => return result,
            }
            let seconds = pause.as_secs();
            let text = format!("the server is rate-limiting requests; next attempt in {seconds} s");
            self.attempt.log.engine(0, text);
            self.git.clock.sleep(pause).await;
        }
        self.fetch_once(options, what).await
    }

    async fn fetch_once(&self, options: &[&str], what: &[&str]) -> Result<Vec<u8>, ProcessError> {
        let mut process = self.local();
        process.args([
            "-c",
            "protocol.version=2",
            "fetch",
            "--quiet",
            "--no-tags",
            "--no-write-fetch-head",
            "--no-recurse-submodules",
            "--no-auto-maintenance",
        ]);
        process.args(options.iter().copied());
        process.args(["--", self.url]);
        process.args(what.iter().copied());
        if self.url.starts_with(self.git.hosted_folder().as_str()) {
            process.env("GIT_ALLOW_PROTOCOL", "file");
        }
        if let Some(filter) = self.egress {
            for name in PROXY_VARIABLES {
                process.env(name, filter);
            }
            process.env("no_proxy", "");
            process.env("NO_PROXY", "");
            process.env("GIT_ALLOW_PROTOCOL", "http:https");
        }
        // A commit chose the path, which may redirect to another host.
        if let Some(server) = address::web_server(self.url).filter(|_| self.is_submodule) {
            process.env(ONLY_SERVER_VARIABLE, server);
        }
        if let Some(secret) = self.secret {
            let home = &self.git.home;
            let environment = secret.environment(home.as_std_path());
            for (name, value) in environment.map_err(ProcessError::Talk)? {
                process.env(name, value);
            }
        }
        process
            .output(self.git.config.timeout.duration(), LISTING_MAX)
            .await
    }

    /// Puts a commit that a member has packed into the cache, as `git fetch --depth=1` would.
    async fn receive(
        &self,
        members: &MemberStore,
        repository: &str,
        commit: &str,
    ) -> Result<Vec<u8>, ProcessError> {
        let have = self.refs().await?.into_iter().map(|(_, commit)| commit);
        let pack = self.partial_file();
        let fetched = members.fetch_commit(repository, commit, have.collect(), pack.clone());
        fetched.await.map_err(ProcessError::Member)?;
        let file = File::open(&pack).map_err(ProcessError::Talk)?;
        remove_if_exists(&pack).map_err(ProcessError::Talk)?;
        let mut process = self.local();
        process.args(["index-pack", "--stdin", "--fix-thin"]);
        let limit = self.git.config.timeout.duration();
        // Otherwise Git would look for its parents. This comes first, in case the task is cancelled.
        let shallow = File::options()
            .append(true)
            .create(true)
            .open(self.cache.path.join("shallow"));
        let write_result = shallow.and_then(|mut file| writeln!(file, "{commit}"));
        write_result.map_err(ProcessError::Talk)?;
        process.output_with_file(file, limit, LISTING_MAX).await
    }

    /// A new name for a download. The cache's next user removes the file if it is still there.
    fn partial_file(&self) -> Utf8PathBuf {
        let name = format!("{PARTIAL}{:016x}", random::number());
        self.cache.path.join(name)
    }

    /// Classifies a failed fetch as a user error, an outage of the host, or the worker's own error.
    fn classify_fetch_error(&self, error: &ProcessError) -> AttemptError {
        let message = error.git_message().to_lowercase();
        let url = self.shown_url();
        let theirs = [
            "not allowed",
            "could not read username",
            "could not read password",
            "authentication failed",
            "permission denied",
            "host key verification failed",
            "not found",
            "does not appear to be a git repository",
            "couldn't find remote ref",
            "not our ref",
        ];
        let reason = format!(
            "fetch {url}: {}",
            redact_urls(&error_chain(error).to_string())
        );
        // The egress filter refuses with 403.
        let is_filtered = self.egress.is_some() && message.contains("403");
        if is_filtered {
            return AttemptError::failed(format!(
                "{reason}; the network restrictions for steps also apply to this host"
            ));
        }
        if theirs.iter().any(|words| message.contains(words)) {
            let hint = if message.contains("not allowed") {
                "; this worker fetches only over http, https and ssh (source.allow_file is off)"
            } else if self.is_submodule && self.secret.is_none() {
                "; no credentials were sent, because they go only to the repository's own host \
                 and never to a fork's submodules"
            } else {
                "; check the repository's `url` and `credentials`"
            };
            return AttemptError::failed(format!("{reason}{hint}"));
        }
        let is_local = ["certificate", "no space left"];
        match error {
            ProcessError::Failed { .. } | ProcessError::Late { .. } | ProcessError::Member(_)
                if !is_local.iter().any(|words| message.contains(words)) =>
            {
                AttemptError::unavailable(reason)
            }
            _ => AttemptError::errored(reason),
        }
    }

    /// The changed files, if both commits are available.
    async fn changed(&self, before: &str, commit: &str) -> Option<Vec<String>> {
        if !self.has(before).await {
            // A force push may have made it unreachable; then every path counts as changed.
            let _ = self.fetch(&["--depth=1"], &[before]).await;
        }
        let mut process = self.local();
        process.args([
            "diff-tree",
            "-r",
            "-z",
            "--name-only",
            "--no-renames",
            before,
            commit,
        ]);
        let listing = process.output(LOCAL_TIMEOUT, LISTING_MAX).await.ok()?;
        Some(
            listing
                .split(|byte| *byte == 0)
                .filter(|name| !name.is_empty())
                .map(|name| String::from_utf8_lossy(name).into_owned())
                .collect(),
        )
    }

    /// The commit's subject, author and whole message.
    async fn describe(&self, commit: &str) -> Result<(String, String, String), AttemptError> {
        let mut process = self.local();
        process.args([
            "show",
            "--no-patch",
            "--no-show-signature",
            "--format=%s%n%an <%ae>%n%B",
            commit,
            "--",
        ]);
        let text = self.git.run(process, self.attempt).await?;
        let text = String::from_utf8_lossy(&text);
        let mut lines = text.lines();
        let subject = lines.next().unwrap_or_default().to_owned();
        let author = lines.next().unwrap_or_default().to_owned();
        Ok((subject, author, lines.collect::<Vec<&str>>().join("\n")))
    }
}

fn is_object_id(text: &str) -> bool {
    matches!(text.len(), SHA1_DIGITS | SHA256_DIGITS) && text.bytes().all(|b| b.is_ascii_hexdigit())
}

#[cfg(test)]
mod tests;
