use std::fs;

use oast_daemon::clock::{SystemClock, with_timeout};
use oast_daemon::health::HealthRegistry;
use oast_ledger::state::{Command, VERSION};
use oast_proto::v1;
use tokio_util::sync::CancellationToken;
use tonic::Code;

use super::*;
use crate::api::tests::{ADMIN, Member, PATIENCE};

async fn until(what: &str, holds: impl Fn() -> bool) {
    let waiting = async {
        while !holds() {
            SystemClock::shared().sleep(TURN / 5).await;
        }
    };
    with_timeout(&SystemClock, PATIENCE, waiting)
        .await
        .expect(what);
}

async fn current_member() -> Member {
    let member = Member::start().await;
    member.lead(Command::RaiseVersion { to: VERSION }).await;
    member.farm.read().await.unwrap();
    member
}

fn location(member: &Member) -> StoreLocation {
    let folder = member.artifacts.root().to_owned();
    StoreLocation {
        artifacts: member.artifacts.clone(),
        place: StorePlace::Folder(folder.clone().into()),
        local: LocalSpace::new(folder.with_file_name("local")),
        configured: ConfiguredStore {
            folder: folder.into(),
            account: None,
        },
        git_dir: member.folder.path().join("git"),
        data_dir: member.folder.path().to_owned(),
        reserve: 0,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_adopts_its_store_refuses_another_and_accepts_a_new_one_on_request() {
    let member = current_member().await;
    let tasks = TaskRegistry::new(SystemClock::shared(), CancellationToken::new());
    let (health, metrics) = (HealthRegistry::default(), MetricsRegistry::new());
    let (farm, part) = (member.farm.clone(), health.part("store"));
    let monitor = StoreMonitor::start(farm, tasks.clone(), location(&member), part, &metrics).await;
    tasks.spawn("watch-store", TaskPolicy::BACKGROUND, monitor.run());
    let is = |state: FolderState| state_of(&member.farm, 1) == state;
    let recorded = || member.farm.view().farm().store.clone();
    let accept = async || {
        let mut operator = member.operator(ADMIN);
        let accepted = operator.accept_store(v1::AcceptStoreRequest::default());
        accepted.await.unwrap().into_inner().changed
    };
    until("adoption", || is(FolderState::Ready)).await;
    let first = recorded();
    until("the copy", || {
        read_identity_copy(member.folder.path()) == first
    })
    .await;
    assert!(!accept().await);

    let [store, real] = ["store", "real"].map(|name| member.folder.path().join(name));
    fs::rename(&store, &real).unwrap();
    until("an empty store", || {
        is(FolderState::Empty) && health.to_string().contains("is empty")
    })
    .await;
    // No other member could take its traffic.
    assert!(health.is_ready(), "{health}");
    let fault = r#"oast_store_fault{fault="empty",folder="store"} 1"#;
    assert!(metrics.render().contains(fault), "{}", metrics.render());
    let mut operator = member.operator(ADMIN);
    let collecting = operator.collect_store(v1::CollectStoreRequest::default());
    let refused = collecting.await;
    assert_eq!(refused.unwrap_err().code(), Code::Unavailable);
    assert_eq!(recorded(), first);

    // A check that was running during the rename may have created directories.
    let _ = fs::remove_dir_all(&store);
    fs::rename(&real, &store).unwrap();
    until("its return", || {
        is(FolderState::Ready) && !health.to_string().contains("degraded")
    })
    .await;

    fs::rename(&store, &real).unwrap();
    until("its loss", || is(FolderState::Empty)).await;
    assert!(accept().await);
    until("a new store", || is(FolderState::Ready)).await;
    let (first, second) = (first.unwrap(), recorded().unwrap());
    assert!(first.artifacts != second.artifacts && first.git == second.git);
    member.artifacts.put_bytes(b"it works").unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_farm_without_a_record_does_not_adopt_a_folder_that_lacks_its_data() {
    let member = current_member().await;
    let hosted = "apiVersion: oast/v1\nkind: Repository\nname: web\nspec: { team: payments, url: 'farm:site' }\n";
    let apply = v1::ApplyResourceRequest {
        document: hosted.to_owned(),
        expected_revision: -1,
        ..v1::ApplyResourceRequest::default()
    };
    member.resources(ADMIN).apply_resource(apply).await.unwrap();
    member.see('a').await;
    member.farm.read().await.unwrap();
    let tasks = TaskRegistry::new(SystemClock::shared(), CancellationToken::new());
    let adopting = || adopt_leader_store(member.farm.clone(), tasks.clone(), location(&member));
    let branches = member.folder.path().join("git/site.git/refs/heads");
    fs::create_dir_all(&branches).unwrap();
    let refused = adopting().await.unwrap_err().to_string();
    assert!(
        refused.contains("none of the farm's repositories"),
        "{refused}"
    );
    fs::write(branches.join("main"), "a").unwrap();
    adopting().await.unwrap();
    assert!(member.farm.read().await.unwrap().farm().store.is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_member_that_misses_half_of_the_markers_is_alone() {
    let member = current_member().await;
    let is_alone = |peers: &[u64]| {
        let kind = FolderKind::Artifacts;
        let check = FolderCheck::new(kind, &location(&member), &member.farm, peers.to_vec());
        check.run().is_alone
    };
    assert!(!is_alone(&[]) && is_alone(&[2, 3]));
    fs::write(member.artifacts.root().join("members/2"), "").unwrap();
    assert!(!is_alone(&[2, 3]));
}

#[test]
fn a_check_that_does_not_finish_is_reported_and_later_repeated() {
    let mut folder = WatchedFolder::new(&FolderGate::new(FolderKind::Git, SystemClock::shared()));
    let (thread, running) = oneshot::channel();
    (folder.began, folder.running) = (Some(Duration::ZERO), Some(running));
    let path = Path::new("git");
    assert_eq!(folder.poll(path, HANG / 2), None);
    assert_eq!(folder.poll(path, HANG).unwrap().state, FolderState::Hanging);
    assert!(folder.running.is_some());
    folder.poll(path, RETRY);
    assert!(folder.running.is_none() && folder.stuck.len() == 1);
    drop(thread);
    folder.poll(path, RETRY);
    assert!(folder.stuck.is_empty());
}
