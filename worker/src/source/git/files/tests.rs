use std::process::Command;

use oast_artifacts::{SegmentKey, SourceTree};
use oast_http::testing::ScriptedServer;
use oast_model::ids::{LeaseToken, Seq, TaskId};
use oast_model::pipeline::SecretRef;
use oast_model::resource::LfsLogin;
use oast_model::task::RunRef;
use oast_sandbox::proxy::policy::EgressPolicy;
use tokio_util::sync::CancellationToken;

use super::super::*;
use crate::lease::{HeldLease, LeaderContact};
use crate::runner::SecretValues;
use crate::runner::log::TaskLog;

/// SHA-256 of `hello`.
const HELLO: &str = "2cf24dba5fb0a30e26e83b2ac5b9e29e1b161e5c1fa7425e73043362938b9824";

struct Bench {
    git: GitFetcher,
    store: ArtifactStore,
    attempt: TaskAttempt,
    access: RemoteAccess,
    /// A work tree that is fetched from.
    remote: Utf8PathBuf,
    _folder: tempfile::TempDir,
}

impl Bench {
    fn new(init: &[&str]) -> Bench {
        let folder = tempfile::tempdir().unwrap();
        let root = Utf8PathBuf::from_path_buf(folder.path().to_owned()).unwrap();
        let store = ArtifactStore::open(&root.join("store")).unwrap();
        let clock = oast_daemon::clock::SystemClock::shared();
        let tasks = TaskRegistry::new(clock.clone(), CancellationToken::new());
        let config = SourceConfig {
            allow_file: true,
            ..SourceConfig::default()
        };
        let proxy = EgressProxy::new(EgressPolicy::default(), tasks.clone(), clock.clone());
        let cache = root.join("git");
        let git = GitFetcher::new(
            config,
            cache,
            store.clone(),
            None,
            proxy,
            tasks,
            clock.clone(),
        );
        let task = TaskId {
            seq: Seq::from_u64(1),
            ordinal: 0,
        };
        let key = SegmentKey {
            run: "r-1".to_owned(),
            task: task.to_string(),
            attempt: 1,
        };
        let log = TaskLog::begin(&store, &key, clock.clone(), std::iter::empty()).unwrap();
        let contact = Arc::new(LeaderContact::new(clock, Duration::from_secs(1)));
        let lease = HeldLease::new(LeaseToken::from_u64(1), CancellationToken::new(), contact);
        let bench = Bench {
            git: git.unwrap(),
            store,
            attempt: TaskAttempt::standalone(task, lease, log),
            access: RemoteAccess::default(),
            remote: root.join("remote"),
            _folder: folder,
        };
        std::fs::create_dir(&bench.remote).unwrap();
        bench.run(&[&["init", "--quiet"][..], init].concat());
        bench.run(&["config", "uploadpack.allowAnySHA1InWant", "true"]);
        bench
    }

    /// Calls git in the remote.
    fn run(&self, args: &[&str]) -> String {
        let output = Command::new("git")
            .args(["-C", self.remote.as_str(), "-c", "user.name=t"])
            .args([
                "-c",
                "user.email=t@example.org",
                "-c",
                "commit.gpgsign=false",
            ])
            .args(args)
            .output()
            .unwrap();
        assert!(output.status.success(), "{args:?}: {output:?}");
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }

    fn commit(&self, files: &[(&str, &str)]) -> String {
        for (path, text) in files {
            let path = self.remote.join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        self.run(&["add", "--all"]);
        self.run(&["commit", "--quiet", "--allow-empty", "-m", "x"]);
        self.run(&["rev-parse", "HEAD"])
    }

    async fn fetch(&self, commit: &str) -> (StoredCommit, SourceTree) {
        let origin = RunOrigin::Git {
            url: self.remote.to_string(),
            branch: self.run(&["branch", "--show-current"]),
            commit: commit.to_owned(),
            before: None,
            credentials: None,
            reference: Default::default(),
        };
        let fetched = self
            .git
            .commit(&self.attempt, &origin, &self.access)
            .await
            .unwrap();
        let tree = self.store.tree(fetched.tree).unwrap();
        (fetched, tree)
    }

    fn text(&self, tree: &SourceTree, path: &str) -> String {
        let bytes = self.store.read_file(tree, path, 1 << 20).unwrap();
        String::from_utf8(bytes).unwrap()
    }
}

fn pointer(oid: &str, size: usize) -> String {
    format!("version https://git-lfs.github.com/spec/v1\noid sha256:{oid}\nsize {size}\n")
}

#[tokio::test]
async fn files_of_lfs_are_in_the_tree_and_one_without_its_object_is_named() {
    let bench = Bench::new(&[]);
    let kept = bench.remote.join(".git/lfs/objects/2c/f2");
    std::fs::create_dir_all(&kept).unwrap();
    std::fs::write(kept.join(HELLO), "hello").unwrap();
    let lost = HELLO.replace('2', "3");
    let commit = bench.commit(&[
        (
            ".gitattributes",
            "*.bin filter=lfs diff=lfs merge=lfs -text\n",
        ),
        ("files/here.bin", &pointer(HELLO, 5)),
        ("files/lost.bin", &pointer(&lost, 5)),
        // Nobody has asked LFS to keep this one.
        ("files/about.txt", &pointer(HELLO, 5)),
    ]);
    let (fetched, tree) = bench.fetch(&commit).await;
    assert_eq!(bench.text(&tree, "files/here.bin"), "hello");
    assert_eq!(bench.text(&tree, "files/about.txt"), pointer(HELLO, 5));
    let [gap] = &fetched.gaps[..] else {
        panic!("{:?}", fetched.gaps)
    };
    assert_eq!((gap.path.as_str(), gap.is_ours), ("files/lost.bin", false));
    assert!(gap.why.contains(&lost), "{}", gap.why);

    // An object is what its name says, or it is not taken.
    std::fs::create_dir_all(bench.remote.join(".git/lfs/objects/3c/f3")).unwrap();
    let wrong = bench.remote.join(format!(".git/lfs/objects/3c/f3/{lost}"));
    std::fs::write(wrong, "other").unwrap();
    let (fetched, _) = bench.fetch(&commit).await;
    assert!(fetched.gaps[0].is_ours, "{:?}", fetched.gaps);
}

#[tokio::test]
async fn a_submodule_is_recorded_as_a_gap_and_does_not_fail_the_fetch() {
    let bench = Bench::new(&[]);
    let commit = bench.commit(&[("page", "1")]);
    let module = format!("160000,{commit},site/theme");
    bench.run(&["update-index", "--add", "--cacheinfo", &module]);
    bench.run(&["commit", "--quiet", "-m", "module"]);
    let (fetched, tree) = bench.fetch(&bench.run(&["rev-parse", "HEAD"])).await;
    assert_eq!(fetched.gaps, [TreeGap::submodule("site/theme".to_owned())]);
    assert_eq!(tree.entries().len(), 1);
}

#[tokio::test]
async fn repositories_with_ids_of_sha256_are_fetched() {
    let bench = Bench::new(&["--object-format=sha256"]);
    let commit = bench.commit(&[("page", "1")]);
    assert_eq!(commit.len(), SHA256_DIGITS);
    let (_, tree) = bench.fetch(&commit).await;
    assert_eq!(bench.text(&tree, "page"), "1");
}

#[tokio::test]
async fn a_pointer_of_any_form_becomes_its_file_or_a_gap() {
    let bench = Bench::new(&[]);
    let kept = bench.remote.join(".git/lfs/objects/2c/f2");
    std::fs::create_dir_all(&kept).unwrap();
    std::fs::write(kept.join(HELLO), "hello").unwrap();
    let plain = pointer(HELLO, 5);
    // Otherwise an installed git-lfs would rewrite the files.
    std::fs::write(bench.remote.join(".git/info/attributes"), "* -filter\n").unwrap();
    let commit = bench.commit(&[
        (".gitattributes", "*.bin filter=lfs -text\n"),
        ("padded.bin", &format!("\n{plain} \n")),
        ("cut.bin", &plain[..70]),
        ("zip.bin", &plain.replace("oid", "ext-0-zip sha256:00\noid")),
    ]);
    let (fetched, tree) = bench.fetch(&commit).await;
    assert_eq!(bench.text(&tree, "padded.bin"), "hello");
    let gaps: Vec<&str> = fetched.gaps.iter().map(|gap| gap.path.as_str()).collect();
    assert_eq!(gaps, ["cut.bin", "zip.bin"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_lfsconfig_names_gets_only_the_login_listed_for_it() {
    let keys = ["[lfs]\nurl", "[remote \"origin\"]\nlfsurl"];
    for (key, is_listed) in [(keys[0], true), (keys[1], true), (keys[0], false)] {
        let server = ScriptedServer::start(&[("401 Unauthorized", "")]);
        let origin = server.url("");
        let mut bench = Bench::new(&[]);
        let mut policy = EgressPolicy::default();
        let address = origin.trim_start_matches("http://");
        policy.allow.push(address.parse().unwrap());
        let git = &mut bench.git;
        git.proxy = EgressProxy::new(policy, git.tasks.clone(), git.clock.clone());
        let values = [("large".to_owned(), "ann:pw".to_owned())];
        bench.attempt.secrets = Arc::new(SecretValues(values.into()));
        let secret = "large".parse().unwrap();
        bench.access.lfs.push(LfsLogin {
            url: match is_listed {
                true => origin.clone(),
                false => origin.replace("http:", "https:"),
            },
            credentials: SecretRef { secret },
        });
        let commit = bench.commit(&[
            (".gitattributes", "*.bin filter=lfs -text\n"),
            (".lfsconfig", &format!("{key} = {origin}/large\n")),
            ("a.bin", &pointer(HELLO, 5)),
        ]);
        let (fetched, _) = bench.fetch(&commit).await;
        let why = &fetched.gaps[0].why;
        assert!(why.contains("401") && why.contains("`lfs`"), "{why}");
        let request = server.requests().remove(0);
        assert!(request.contains("/large/objects/batch"), "{request}");
        // `ann:pw` in base64; the server records its requests in lower case.
        assert_eq!(request.contains("basic yw5uonb3"), is_listed, "{request}");
    }
}

impl Bench {
    /// Commits a submodule with these settings.
    fn pin(&self, path: &str, commit: &str, settings: &str) -> String {
        let file = self.remote.join(".gitmodules");
        let before = std::fs::read_to_string(&file).unwrap_or_default();
        let section = format!("[submodule \"{path}.x\"]\npath = {path}\n{settings}\n");
        std::fs::write(file, before + &section).unwrap();
        let entry = format!("160000,{commit},{path}");
        self.run(&["update-index", "--add", "--cacheinfo", &entry]);
        self.run(&["add", ".gitmodules"]);
        self.run(&["commit", "--quiet", "-m", "module"]);
        self.run(&["rev-parse", "HEAD"])
    }

    fn origin(&self, commit: &str, before: Option<&str>, reference: RunRef) -> RunOrigin {
        RunOrigin::Git {
            url: self.remote.to_string(),
            branch: reference.label(commit).unwrap_or_else(|| "main".to_owned()),
            commit: commit.to_owned(),
            before: before.map(str::to_owned),
            credentials: None,
            reference,
        }
    }

    async fn fetch_whole(&self, commit: &str) -> (Vec<TreeGap>, SourceTree) {
        let origin = self.origin(commit, None, RunRef::Branch);
        let (attempt, access) = (&self.attempt, &self.access);
        let partial = self.git.commit(attempt, &origin, access).await.unwrap();
        let whole = self.git.with_submodules(attempt, &origin, access, partial);
        let whole = whole.await.unwrap();
        (whole.gaps, self.store.tree(whole.tree).unwrap())
    }
}

#[tokio::test]
async fn submodules_are_fetched_at_their_pinned_commits_and_one_that_fails_stays_a_gap() {
    let (top, theme, fonts) = (Bench::new(&[]), Bench::new(&[]), Bench::new(&[]));
    let font = fonts.commit(&[("sans", "pinned")]);
    fonts.commit(&[("sans", "later")]);
    theme.commit(&[("main.css", "body")]);
    let pinned = theme.pin("fonts", &font, &format!("url = {}", fonts.remote));
    top.commit(&[("page", "1")]);
    top.pin("site/theme", &pinned, &format!("url = {}", theme.remote));
    top.pin("off", &font, "url = ../remote\nupdate = none");
    let commit = top.pin("lost", &font, "url = ../remote");
    let (gaps, tree) = top.fetch_whole(&commit).await;
    assert_eq!(top.text(&tree, "page"), "1");
    assert_eq!(top.text(&tree, "site/theme/main.css"), "body");
    assert_eq!(top.text(&tree, "site/theme/fonts/sans"), "pinned");
    let [lost, off] = &gaps[..] else {
        panic!("{gaps:?}")
    };
    assert!(
        lost.why.contains("does not serve commit") && !lost.is_ours,
        "{lost:?}"
    );
    assert!(off.why.contains("update = none"), "{off:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_submodule_on_another_host_is_subject_to_the_network_limits() {
    for is_allowed in [true, false] {
        let server = ScriptedServer::start(&[("404 Not Found", "")]);
        let mut bench = Bench::new(&[]);
        let mut policy = EgressPolicy::default();
        if is_allowed {
            policy
                .allow
                .push(server.address.to_string().parse().unwrap());
        }
        let git = &mut bench.git;
        git.proxy = EgressProxy::new(policy, git.tasks.clone(), git.clock.clone());
        let first = bench.commit(&[("page", "1")]);
        let commit = bench.pin("lib", &first, &format!("url = {}", server.url("/lib.git")));
        let (gaps, _) = bench.fetch_whole(&commit).await;
        let expected = if is_allowed {
            "not found"
        } else {
            "network restrictions"
        };
        assert!(gaps[0].why.contains(expected), "{gaps:?}");
    }
}

#[tokio::test]
async fn a_pull_request_changes_only_its_own_files_and_has_its_own_cache() {
    let bench = Bench::new(&["--initial-branch=main"]);
    bench.commit(&[("page", "1"), ("docs/a", "1")]);
    bench.run(&["checkout", "--quiet", "-b", "topic"]);
    bench.commit(&[("docs/a", "2")]);
    let head = bench.commit(&[("docs/b", "1")]);
    bench.run(&["checkout", "--quiet", "main"]);
    let target = bench.commit(&[("page", "2")]);
    let pull = RunRef::PullRequest(Box::default());
    let origin = bench.origin(&head, Some(&target), pull);
    let (git, attempt, access) = (&bench.git, &bench.attempt, &bench.access);
    git.commit(attempt, &origin, access).await.unwrap();
    let changed = git.changed_by_pull_request(attempt, &origin, access).await;
    assert_eq!(changed.unwrap(), ["docs/a", "docs/b"]);
    bench.fetch(&target).await;
    assert_eq!(git.caches.read_dir().unwrap().count(), 2);
}
