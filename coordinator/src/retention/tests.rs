//! A keeper over the history of one real member.

use oast_artifacts::SegmentKey;
use oast_daemon::clock::SystemClock;
use oast_ledger::state::{CommandReply, SubmitRun};
use oast_model::ids::RunId;
use oast_model::task::RunOrigin;

use super::artifacts::ArtifactCollector;
use super::*;
use crate::api::tests::Member;
use crate::archive::HistoryArchive;

fn store(member: &Member) -> ArtifactStore {
    let folder = member.folder.path().join("artifacts");
    ArtifactStore::open(&camino::Utf8PathBuf::try_from(folder).unwrap()).unwrap()
}

/// A month later the store has what the ledger names and nothing else.
#[tokio::test(flavor = "multi_thread")]
async fn artifacts_stay_as_long_as_a_record_names_them() {
    let member = Member::start().await;
    member.lead(Command::RaiseVersion { to: 2 }).await;
    let store = store(&member);
    let put = |text: &str| store.put_bytes(text.as_bytes()).unwrap().blob;
    let (tree, other) = (put("a commit's files"), put("another's"));
    let submit = SubmitRun {
        team: "payments".parse().unwrap(),
        repository: None,
        origin: RunOrigin::Upload {
            tree,
            commit: None,
            dirty: false,
        },
        path: "oast.yaml".to_owned(),
        cause: "a test".to_owned(),
        inputs: [].into(),
        priority: None,
        no_cache: false,
        trace: None,
    };
    member.lead(Command::SubmitRun(submit)).await;
    let tasks = TaskRegistry::new(SystemClock::shared(), CancellationToken::new());
    let month = Duration::from_secs(30 * 86_400);
    let collector = ArtifactCollector::new(member.farm.clone(), store.clone(), tasks, month);
    collector.collect().await.unwrap();
    assert!(store.has(tree) && store.has(other), "both are young");
    let long_ago = SystemTime::now() - 2 * month;
    for folder in ["manifests", "chunks"] {
        age(store.root().join(folder).as_std_path(), long_ago);
    }
    let collected = collector.collect().await.unwrap();
    assert_eq!(collected.moved.files, 2, "a manifest and its chunk");
    assert!(store.has(tree) && !store.has(other));

    let young = put("a recent upload");
    let tasks = TaskRegistry::new(SystemClock::shared(), CancellationToken::new());
    let purged = artifacts::collect_now(&member.farm, &store, &tasks, month / 30).await;
    assert_eq!(purged.unwrap().removed.files, 2);
    assert!(store.has(tree) && store.has(young));
    assert!(
        store.read_blob(other, 99).is_err(),
        "it is not in the trash"
    );
}

fn age(folder: &std::path::Path, time: SystemTime) {
    for entry in std::fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        match path.is_dir() {
            true => age(&path, time),
            false => std::fs::File::open(&path)
                .unwrap()
                .set_modified(time)
                .unwrap(),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_runs_are_pruned_and_the_newest_is_kept() {
    let member = Member::start().await;
    let mut runs: Vec<RunId> = Vec::new();
    for commit in "abcd".chars() {
        let CommandReply::Run(run) = member.see(commit).await else {
            panic!("a commit that was not seen before is a run")
        };
        let reason = "enough".to_owned();
        member.lead(Command::CancelRun { run, reason }).await;
        runs.push(run);
    }
    let tasks = TaskRegistry::new(SystemClock::shared(), CancellationToken::new());
    let policy = RetentionPolicy { runs: 2, days: 1 };
    let store = store(&member);
    for run in &runs {
        let key = SegmentKey {
            run: run.to_string(),
            task: "t-1-0".to_owned(),
            attempt: 1,
        };
        store.write_log(&key).unwrap();
    }
    let keeper = HistoryPruner::new(member.farm.clone(), store.clone(), tasks, policy, None);
    // A second sweep finds tombstones where the first has been, and nothing more to do.
    for index in ["first", "second"] {
        let view = member.farm.view();
        let mut at = SweepPosition {
            term: 1,
            sweep: RetentionSweep::begin(&view, &policy),
            next: 1,
            manual_tasks: BTreeSet::new(),
        };
        while keeper.prune_piece(&view, &mut at).await.unwrap() {}
        assert_eq!(at.next, 5, "all four records were looked at");
        let folder = member.folder.path().join(index);
        let archive = HistoryArchive::open(member.farm.handle().clone(), &folder).unwrap();
        let there: Vec<bool> = runs
            .iter()
            .map(|run| archive.run(*run).unwrap().is_some())
            .collect();
        assert_eq!(there, [false, false, true, true]);
        let logs = runs
            .iter()
            .map(|run| store.root().join(format!("logs/{run}")).exists());
        assert_eq!(logs.collect::<Vec<_>>(), there);
    }
    let view = member.farm.view();
    let kept: Vec<u64> = view.finished().iter().map(|(_, kept)| kept.runs).collect();
    assert_eq!(kept, [2]);
}
