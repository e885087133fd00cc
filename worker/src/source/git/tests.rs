use std::process::Command;

use oast_artifacts::SegmentKey;
use oast_daemon::clock::SystemClock;
use oast_model::ids::{LeaseToken, Seq, TaskId};
use oast_model::task::{PullRequestHead, RunRef};
use oast_sandbox::proxy::policy::EgressPolicy;
use tokio_util::sync::CancellationToken;

use super::*;
use crate::lease::{HeldLease, LeaderContact};
use crate::runner::log::TaskLog;

struct Bench {
    _folder: tempfile::TempDir,
    root: Utf8PathBuf,
    git: GitFetcher,
    attempt: TaskAttempt,
}

impl Bench {
    fn new() -> Bench {
        let folder = tempfile::tempdir().unwrap();
        let root = Utf8PathBuf::from_path_buf(folder.path().to_owned()).unwrap();
        let store = ArtifactStore::open(&root.join("store")).unwrap();
        let clock = SystemClock::shared();
        let config = SourceConfig {
            allow_file: true,
            ..SourceConfig::default()
        };
        let tasks = TaskRegistry::new(clock.clone(), CancellationToken::new());
        let caches = root.join("git");
        let proxy = EgressProxy::new(EgressPolicy::default(), tasks.clone(), clock.clone());
        let git = GitFetcher::new(
            config,
            caches,
            store.clone(),
            None,
            proxy,
            tasks,
            clock.clone(),
        );
        let key = SegmentKey {
            run: "r-1".to_owned(),
            task: "t-1-0".to_owned(),
            attempt: 1,
        };
        let log = TaskLog::begin(&store, &key, clock.clone(), std::iter::empty()).unwrap();
        let contact = Arc::new(LeaderContact::new(clock, Duration::from_secs(1)));
        let lease = HeldLease::new(LeaseToken::from_u64(1), CancellationToken::new(), contact);
        let task = TaskId {
            seq: Seq::from_u64(1),
            ordinal: 0,
        };
        let bench = Bench {
            git: git.unwrap(),
            attempt: TaskAttempt::standalone(task, lease, log),
            _folder: folder,
            root,
        };
        std::fs::create_dir(bench.remote()).unwrap();
        bench.call(&["init", "--quiet", "--initial-branch=main"]);
        bench
    }

    fn remote(&self) -> Utf8PathBuf {
        self.root.join("remote")
    }

    fn call(&self, args: &[&str]) -> String {
        let output = Command::new("git")
            .args(["-c", "user.name=a", "-c", "user.email=a@example.com"])
            .args(args)
            .current_dir(self.remote())
            .output()
            .unwrap();
        assert!(output.status.success(), "{args:?}: {output:?}");
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }

    /// A new commit, fetched as a task does it.
    async fn fetch(&self, text: &str) -> String {
        std::fs::write(self.remote().join("page"), text).unwrap();
        self.call(&["add", "."]);
        self.call(&["commit", "--quiet", "-m", text]);
        let commit = self.call(&["rev-parse", "HEAD"]);
        let origin = RunOrigin::Git {
            url: self.remote().into_string(),
            branch: "main".to_owned(),
            commit: commit.clone(),
            before: None,
            credentials: None,
            reference: Default::default(),
        };
        let fetched = self
            .git
            .commit(&self.attempt, &origin, &RemoteAccess::default())
            .await
            .unwrap();
        assert_eq!(fetched.subject, text);
        commit
    }

    /// The only cache.
    fn cache(&self) -> Utf8PathBuf {
        let entries = self.git.caches.read_dir_utf8().unwrap();
        let mut caches = entries.map(|entry| entry.unwrap().into_path());
        caches.find(|path| path.join("HEAD").exists()).unwrap()
    }
}

#[tokio::test]
async fn a_git_that_was_killed_in_a_fetch_leaves_nothing_in_the_way_of_the_next() {
    let bench = Bench::new();
    bench.fetch("one").await;
    let cache = bench.cache();
    let half = cache.join("objects/pack/tmp_pack_x");
    let object = cache.join("lfs-0123.part");
    for left in [&cache.join("shallow.lock"), &half, &object] {
        std::fs::write(left, "").unwrap();
    }
    let commit = bench.fetch("two").await;
    assert!(!half.exists() && !object.exists());
    let shallow = std::fs::read_to_string(cache.join("shallow")).unwrap();
    assert!(
        shallow.contains(&commit),
        "only the commit was fetched, not its history"
    );
}

#[tokio::test]
async fn a_git_that_outlives_its_worker_finds_no_cache_to_write_to() {
    let bench = Bench::new();
    let commit = bench.fetch("one").await;
    let before = bench.cache();
    let old = bench.root.join("git").join("0123456789ab");
    std::fs::create_dir(&old).unwrap();
    let renewed = rename_cache_directory(&bench.root.join("git")).unwrap();
    assert!(!before.exists(), "it has this name");
    assert!(!old.exists(), "nobody reads it any more");
    let kept = renewed.join(before.file_name().unwrap()).join("shallow");
    let kept = std::fs::read_to_string(kept).unwrap();
    assert!(kept.contains(&commit), "what was fetched is still there");
}

#[tokio::test]
async fn a_team_gets_no_commit_from_the_cache_of_another() {
    let mut bench = Bench::new();
    let origin = RunOrigin::Git {
        url: bench.remote().into_string(),
        branch: "main".to_owned(),
        commit: bench.fetch("private").await,
        before: None,
        credentials: None,
        reference: Default::default(),
    };
    // Only the cache has the commit now.
    std::fs::remove_dir_all(bench.remote()).unwrap();
    assert!(
        bench
            .git
            .commit(&bench.attempt, &origin, &RemoteAccess::default())
            .await
            .is_ok()
    );
    bench.attempt.cache_owner = "other".to_owned();
    assert!(
        bench
            .git
            .commit(&bench.attempt, &origin, &RemoteAccess::default())
            .await
            .is_err()
    );
}

#[tokio::test]
async fn an_incomplete_cache_or_one_from_before_a_power_loss_is_recreated() {
    let bench = Bench::new();
    bench.fetch("one").await;
    let cache = bench.cache();
    std::fs::remove_dir_all(cache.join("objects")).unwrap();
    std::fs::remove_file(cache.join(BOOT_FILE)).unwrap();
    bench.fetch("two").await;
    std::fs::write(cache.join(BOOT_FILE), "another boot").unwrap();
    let head = cache.join("config");
    std::fs::write(&head, "").unwrap();
    bench.fetch("three").await;
    assert!(std::fs::metadata(&head).unwrap().len() > 0);
}

#[test]
fn a_lock_error_is_not_mistaken_for_a_refused_commit() {
    let failed = |complaint: &str| ProcessError::Failed {
        verb: "fetch".to_owned(),
        status: std::process::ExitStatus::default(),
        complaint: complaint.to_owned(),
    };
    let lock = "fatal: Unable to create '/git/1/shallow.lock': File exists.";
    assert!(!failed(lock).may_be_refused_commit());
    let dumb = "fatal: dumb http transport does not support shallow capabilities";
    assert!(failed(dumb).may_be_refused_commit());
}

/// Writes incompressible files of 5 kB into the remote.
fn write_noise(bench: &Bench, files: usize) {
    let mut noise = File::open("/dev/urandom").unwrap();
    for number in 0..files {
        let mut bytes = [0; 5_000];
        std::io::Read::read_exact(&mut noise, &mut bytes).unwrap();
        std::fs::write(bench.remote().join(number.to_string()), bytes).unwrap();
    }
}

/// `OAST_TEST_GIT_MB` sets the size of the repository.
#[tokio::test]
async fn a_one_line_commit_transfers_little_to_a_worker_that_has_its_parent() {
    let size = oast_daemon::config::process_env("OAST_TEST_GIT_MB");
    let megabytes: usize = size.map_or(2, |text| text.parse().unwrap());
    let mut bench = Bench::new();
    bench.call(&["config", "gc.auto", "0"]);
    write_noise(&bench, megabytes * 200);
    // Git copies every pack that it receives into this file.
    let (received, program) = (bench.root.join("received"), bench.root.join("tracing-git"));
    let script = format!("#!/bin/sh\nGIT_TRACE_PACKFILE={received} exec git \"$@\"\n");
    // Another process writes it, so that no other test's child inherits it open for writing.
    let install = r#"printf %s "$1" > "$0" && chmod +x "$0""#;
    let arguments = ["-c", install, program.as_str(), &script];
    assert!(
        Command::new("sh")
            .args(arguments)
            .status()
            .unwrap()
            .success()
    );
    bench.git.config.git = program;
    let transferred = || {
        let bytes = std::fs::read(&received).unwrap().len();
        std::fs::remove_file(&received).unwrap();
        bytes
    };
    bench.fetch("one").await;
    assert!(transferred() > megabytes * 1_000_000);
    for text in ["two", "three"] {
        bench.fetch(text).await;
        let bytes = transferred();
        assert!(bytes < 10_000, "{bytes} bytes");
    }
}

#[tokio::test]
async fn replaced_files_leave_the_cache_and_all_caches_stay_within_their_limit() {
    let mut bench = Bench::new();
    for number in 0..=upkeep::PACKS_MAX {
        write_noise(&bench, 10);
        bench.fetch(&number.to_string()).await;
    }
    let first = bench.cache();
    let bytes = upkeep::directory_size(&first.join("objects"));
    assert!(bytes < 200_000, "{bytes} bytes for files of 50,000");

    let limit = upkeep::directory_size(&first) * 3 / 2;
    bench.git.config.cache_max = oast_model::units::ByteSize::from_bytes(limit);
    let mark = File::open(first.join(BOOT_FILE)).unwrap();
    mark.set_modified(std::time::UNIX_EPOCH).unwrap();
    bench.attempt.cache_owner = "other".to_owned();
    bench.fetch("another team").await;
    assert!(!first.exists() && bench.cache().exists());
    upkeep::evict_caches(&bench.git.caches, &bench.git.turns, 1).unwrap();
    assert!(bench.cache().exists(), "the most recent one stays");
}

#[tokio::test]
async fn a_history_has_ancestors_co_authors_and_mapped_addresses() {
    for (scheme, has_filters) in [("file://", "true"), ("file://", "false"), ("", "true")] {
        let bench = Bench::new();
        bench.call(&["config", "uploadpack.allowFilter", has_filters]);
        let first = bench.fetch("one").await;
        let message = "pair\n\nCo-authored-by: B <b@private.example>";
        bench.call(&["commit", "--quiet", "--allow-empty", "-m", message]);
        std::fs::write(
            bench.remote().join(".mailmap"),
            "<b@example.com> <b@private.example>\n",
        )
        .unwrap();
        for (text, count) in [("two", 2), ("three", 3)] {
            let commit = bench.fetch(text).await;
            let origin = RunOrigin::Git {
                url: format!("{scheme}{}", bench.remote()),
                branch: "main".to_owned(),
                commit: commit.clone(),
                before: None,
                credentials: None,
                reference: Default::default(),
            };
            bench
                .git
                .commit(&bench.attempt, &origin, &RemoteAccess::default())
                .await
                .unwrap();
            let graph = bench
                .git
                .history(&bench.attempt, &origin, &RemoteAccess::default())
                .await
                .unwrap();
            let added = graph.added(&commit, Some(&first));
            assert_eq!(added.count(), count);
            assert_eq!(
                Vec::from_iter(added.authors()),
                [
                    "B <b@example.com>",
                    "B <b@private.example>",
                    "a <a@example.com>"
                ]
            );
        }
    }
}

#[tokio::test]
async fn a_commit_whose_history_cannot_be_read_has_an_unknown_order() {
    let bench = Bench::new();
    let (first, commit) = (bench.fetch("one").await, bench.fetch("two").await);
    let origin = RunOrigin::Git {
        url: format!("file://{}-gone", bench.remote()),
        branch: "main".to_owned(),
        commit: commit.clone(),
        before: None,
        credentials: None,
        reference: Default::default(),
    };
    let graph = bench
        .git
        .history(&bench.attempt, &origin, &RemoteAccess::default())
        .await
        .unwrap();
    assert!(graph.contains(&commit));
    assert_eq!(
        graph.relation(&commit, &first),
        oast_model::commits::CommitRelation::Unknown
    );
}

#[tokio::test]
async fn one_fetch_tells_all_pipelines_what_a_pull_request_changes() {
    let bench = Bench::new();
    let start = bench.fetch("one").await;
    let target = bench.fetch("two").await;
    bench.call(&["switch", "--quiet", "--create", "notes", &start]);
    std::fs::write(bench.remote().join("notes"), "text").unwrap();
    let head = bench.fetch("one").await;
    let origin_for = |target: &str| {
        let pull = PullRequestHead {
            number: 1,
            title: String::new(),
            author: String::new(),
            source_branch: "notes".to_owned(),
            target_branch: "main".to_owned(),
            is_fork: false,
            fetch_ref: "refs/heads/notes".to_owned(),
            fetch_url: None,
            link: String::new(),
        };
        RunOrigin::Git {
            url: bench.remote().into_string(),
            branch: "notes".to_owned(),
            commit: head.clone(),
            before: Some(target.to_owned()),
            credentials: None,
            reference: RunRef::PullRequest(Box::new(pull)),
        }
    };
    let (git, access) = (&bench.git, RemoteAccess::default());
    let changed = async |target: &str| {
        let origin = origin_for(target);
        git.commit(&bench.attempt, &origin, &access).await.unwrap();
        git.changed_by_pull_request(&bench.attempt, &origin, &access)
            .await
    };
    let origin = origin_for(&target);
    git.commit(&bench.attempt, &origin, &access).await.unwrap();
    let away = bench.root.join("away");
    std::fs::rename(bench.remote(), &away).unwrap();
    assert_eq!(changed(&target).await.unwrap(), ["notes"]);
    // Another target needs its own search, and an outage is not remembered.
    assert_eq!(changed(&head).await, None);
    std::fs::rename(away, bench.remote()).unwrap();
    assert_eq!(changed(&head).await, Some(Vec::new()));
}

#[tokio::test]
async fn a_rate_limit_of_the_remote_is_left_to_the_leader() {
    let mut bench = Bench::new();
    let delays = oast_http::DeferredDelays::default();
    bench.attempt.deferred_delays = Some(delays.clone());
    let server = oast_http::testing::ScriptedServer::start(&[("429 Too Many Requests", "")]);
    let origin = RunOrigin::Git {
        url: server.url("/shop.git"),
        branch: "main".to_owned(),
        commit: "a".repeat(40),
        before: None,
        credentials: None,
        reference: Default::default(),
    };
    let access = RemoteAccess::default();
    let fetched = bench.git.commit(&bench.attempt, &origin, &access).await;
    assert!(matches!(fetched, Err(AttemptError::Unavailable { .. })));
    assert_eq!(delays.longest(), Some(RATE_LIMIT_PAUSES[0]));
}

#[tokio::test]
async fn only_the_first_pipeline_asks_the_remote_for_a_commits_history() {
    let bench = Bench::new();
    let (first, commit) = (bench.fetch("one").await, bench.fetch("two").await);
    let origin = RunOrigin::Git {
        url: bench.remote().into_string(),
        branch: "main".to_owned(),
        commit,
        before: None,
        credentials: None,
        reference: Default::default(),
    };
    let access = RemoteAccess::default();
    for _ in 0..2 {
        let graph = bench.git.history(&bench.attempt, &origin, &access).await;
        assert!(graph.unwrap().contains(&first));
        remove_if_exists(&bench.remote()).unwrap();
    }
}
