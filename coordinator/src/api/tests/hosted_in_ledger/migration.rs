//! The move of repositories and cleanup records from their folders into the ledger.

use futures_util::FutureExt as _;
use oast_artifacts::NoteAct;
use oast_ledger::state::MigrationPhase;

use super::*;
use crate::git::ImportStats;

const NOTES: &str = "azure/debts";

async fn migrating() -> Member {
    let member = on_folder(1).await.remove(0);
    let identity = identity();
    member.lead(Command::RecordStore { identity }).await;
    member.secrets.import().await.unwrap();
    let url = ACCOUNT.to_owned();
    place(&member, PlacementChange::Begin { url }).await;
    advance(&member, MigrationPhase::Checking).await;
    member
}

async fn advance(member: &Member, from: MigrationPhase) {
    let view = member.farm.read().await.unwrap();
    let advance = PlacementChange::Advance {
        migration: view.last_store_migration().unwrap().id,
        from,
        members: Vec::new(),
    };
    member.lead(Command::PlaceStore(advance)).await;
    member.farm.read().await.unwrap();
}

async fn import(member: &Member) -> [usize; 3] {
    let ImportStats {
        refs,
        lfs_objects,
        cleanup_records,
    } = member.repositories.import().await.unwrap();
    [refs, lfs_objects, cleanup_records]
}

#[tokio::test(flavor = "multi_thread")]
async fn a_migration_loses_no_push_that_runs_before_or_during_its_switch() {
    let member = migrating().await;
    let (copy, url) = (WorkTree::new().await, url(&member));
    let note = async |act: NoteAct| {
        let records = member.repositories.cleanup_records();
        records.note(NOTES, act).await.unwrap()
    };
    let write = |name: &str| NoteAct::Write(name.to_owned(), "{}".into());
    copy.git(&["checkout", "-b", "trunk"]).await;
    copy.commit("first").await;
    copy.git(&["tag", "-a", "-m", "release", "v1"]).await;
    copy.git(&["push", &url, "trunk", "trunk:a", "v1"]).await;
    assert_eq!(lfs(&member, "PUT", "large").await.0, 200);
    note(write("gone")).await;
    note(write("kept")).await;
    assert_eq!(import(&member).await, [3, 1, 2]);
    assert_eq!(import(&member).await, [0, 0, 0]);

    note(NoteAct::Remove("gone".to_owned())).await;
    copy.git(&["push", &url, ":a"]).await;
    let dropped = copy.commit("dropped").await;
    copy.git(&["push", &url, "trunk", "v1^{}:refs/heads/a/b"])
        .await;
    copy.git(&["reset", "--hard", "HEAD~"]).await;
    copy.commit("in flight").await;
    let folder = member.folder.path().join("git/site.git");
    let allow = ["config", "receive.denyNonFastforwards", "false"];
    client(&folder, &allow).await.unwrap();
    let switch = async {
        receiving(&member, "git").await;
        advance(&member, MigrationPhase::Copying).await;
        assert!(member.repositories.pushes_ended().now_or_never().is_none());
    };
    let (is_pushed, said) = push_around(&copy, &member, &["+trunk"], switch).await;
    assert!(is_pushed, "{said}");
    member.repositories.pushes_ended().await;
    let before = cloned(&member).await.unwrap();

    copy.commit("waiting").await;
    let late = ["push", &url, "trunk:late"];
    let waiting = async { tokio::join!(copy.git(&late), note(write("late"))) };
    let finishing = async {
        assert_eq!(import(&member).await, [3, 0, 1]);
        assert_eq!(cloned(&member).await.unwrap(), before);
        advance(&member, MigrationPhase::Switching).await;
    };
    tokio::join!(Box::pin(waiting), Box::pin(finishing));
    std::fs::remove_dir_all(member.folder.path().join("git")).unwrap();
    std::fs::remove_dir_all(member.folder.path().join("store/azure")).unwrap();

    copy.git(&["push", &url, ":late"]).await;
    assert_eq!(cloned(&member).await.unwrap(), before);
    assert_eq!(lfs(&member, "GET", "").await, (200, "large".to_owned()));
    assert_eq!(note(NoteAct::List).await.names, ["kept", "late"]);
    WorkTree::new().await.git(&["fetch", &url, &dropped]).await;
    let view = member.farm.read().await.unwrap();
    let mut branches = view.hosted_refs("site", "refs/heads/");
    assert!(branches.all(|(_, branch)| branch.pusher.is_some()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cancelled_migration_leaves_the_folder_in_use_and_nothing_in_the_ledger() {
    let member = migrating().await;
    let copy = WorkTree::new().await;
    copy.commit("first").await;
    copy.git(&["push", &url(&member), "main"]).await;
    assert_eq!(import(&member).await, [1, 0, 0]);
    advance(&member, MigrationPhase::Copying).await;
    place(&member, PlacementChange::Cancel).await;
    let second = copy.commit("second").await;
    copy.git(&["push", &url(&member), "main"]).await;
    tokio::select! {
        () = member.repositories.clone().maintain() => unreachable!("it never ends"),
        () = until("the import is discarded", async || record(&member).await.is_none()) => {}
    }
    assert!(cloned(&member).await.unwrap().contains(&second));
    member.repositories.import().await.unwrap_err();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repository_beyond_a_limit_is_named_before_anything_is_copied() {
    let member = migrating().await;
    let copy = WorkTree::new().await;
    let commit = copy.commit("first").await;
    copy.git(&["push", &url(&member), "main"]).await;
    let packed = member.folder.path().join("git/site.git/packed-refs");
    let tags = (0..20_000).map(|number| format!("{commit} refs/tags/{number}\n"));
    for (lines, limit) in [
        (String::from_iter(tags), "at most 20000 refs, not 20001"),
        (format!("{commit} {}\n", long_ref()), "at most 1024 bytes"),
    ] {
        std::fs::write(&packed, lines).unwrap();
        let refused = member.repositories.check_import().await.unwrap_err();
        let said = oast_daemon::telemetry::error_chain(&refused).to_string();
        assert!(said.contains("`site`") && said.contains(limit), "{said}");
        member.repositories.import().await.unwrap_err();
        assert_eq!(record(&member).await, None);
    }
    std::fs::remove_file(packed).unwrap();
    member.repositories.check_import().await.unwrap();
}
