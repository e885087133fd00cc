//! Hosted repositories in the ledger, with a real Git client. The members share a directory store,
//! which stands in for the account.

mod migration;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use oast_daemon::clock::{Clock as _, SystemClock, with_timeout};
use oast_ledger::state::{
    Command, CommandRequest, HostedAction, HostedBlob, HostedChange, HostedRecord, LFS_BATCH_MAX,
    PlacementChange, StoreIdentity, VERSION,
};
use oast_model::principal::{Principal, TeamRole};
use oast_proto::v1;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use super::hosted::{client, repository};
use super::{ADMIN, Member, PATIENCE};
use crate::git::pack::{self, SourcePart};
use crate::git::process::GitError;
use crate::retention::artifacts::collect_now;

const ACCOUNT: &str = "http://127.0.0.1:1/account/oast";

fn identity() -> StoreIdentity {
    StoreIdentity {
        artifacts: "1f".to_owned(),
        git: String::new(),
    }
}

async fn place(member: &Member, change: PlacementChange) {
    let request = CommandRequest {
        principal: Principal::user("ann", TeamRole::Admin, None),
        request_id: None,
        command: Command::PlaceStore(change),
    };
    member.farm.write(&request).await.unwrap();
}

/// Members with one store and the Repository `site`, in `git_dir` for now.
async fn on_folder(count: u64) -> Vec<Member> {
    let members = Member::farm_of(count).await;
    members[0].lead(Command::RaiseVersion { to: VERSION }).await;
    let store = |member: &Member| member.folder.path().join("store");
    for member in &members[1..] {
        std::fs::remove_dir_all(store(member)).unwrap();
        std::os::unix::fs::symlink(store(&members[0]), store(member)).unwrap();
    }
    let site = repository("site", "payments", "site").replace(" }", ", tags: ['v*'] }");
    members[0].apply(&site).await.unwrap();
    members
}

async fn in_ledger(count: u64) -> Vec<Member> {
    let members = on_folder(count).await;
    let (url, identity) = (ACCOUNT.to_owned(), identity());
    let record = PlacementChange::RecordAccount { url, identity };
    place(&members[0], record).await;
    members
}

fn url_at(address: SocketAddr) -> String {
    format!("http://git:{ADMIN}@{address}/git/site.git")
}

fn url(member: &Member) -> String {
    url_at(member.address)
}

/// A name that Git accepts and the ledger does not.
fn long_ref() -> String {
    format!("refs/heads/{}", vec!["x".repeat(200); 6].join("/"))
}

struct WorkTree(tempfile::TempDir);

impl WorkTree {
    async fn new() -> WorkTree {
        let copy = WorkTree(tempfile::tempdir().unwrap());
        copy.git(&["init", "--initial-branch=main"]).await;
        copy
    }

    async fn git(&self, words: &[&str]) -> String {
        let printed = client(self.0.path(), words).await.unwrap();
        printed.trim().to_owned()
    }

    async fn commit(&self, text: &str) -> String {
        std::fs::write(self.0.path().join("page"), text).unwrap();
        self.git(&["add", "page"]).await;
        self.git(&["commit", "-m", text]).await;
        self.git(&["rev-parse", "HEAD"]).await
    }

    /// Whether the push succeeded, and what git said.
    async fn push(&self, url: &str, words: &[&str]) -> (bool, String) {
        let mut command = crate::git::process::git_command(self.0.path());
        command.current_dir(self.0.path()).env("no_proxy", "*");
        let pushing = command.args(["push", url]).args(words).output();
        let ended = pushing.await.unwrap();
        let said = String::from_utf8_lossy(&ended.stderr).into_owned();
        (ended.status.success(), said)
    }
}

/// The branch of `HEAD` and all refs of a fresh, checked clone.
async fn cloned(member: &Member) -> Result<String, GitError> {
    let folder = tempfile::tempdir().unwrap();
    client(folder.path(), &["clone", "--mirror", &url(member), "."]).await?;
    client(folder.path(), &["fsck", "--strict"]).await?;
    let head = client(folder.path(), &["symbolic-ref", "HEAD"]).await?;
    Ok(head + &client(folder.path(), &["for-each-ref"]).await?)
}

async fn record(member: &Member) -> Option<HostedRecord> {
    let view = member.farm.read().await.unwrap();
    view.hosted_records().get("site").cloned()
}

async fn until(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let waiting = async {
        while !holds().await {
            SystemClock.sleep(Duration::from_millis(10)).await;
        }
    };
    with_timeout(&SystemClock, PATIENCE, waiting)
        .await
        .expect(what);
}

/// Pushes through a relay, which holds back the end of the pack while `meanwhile` runs.
async fn push_around(
    copy: &WorkTree,
    member: &Member,
    words: &[&str],
    meanwhile: impl Future<Output = ()>,
) -> (bool, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let relayed = url_at(listener.local_addr().unwrap());
    let mut meanwhile = Some(meanwhile);
    let relay = async {
        loop {
            let (mut near, _) = listener.accept().await.unwrap();
            let mut far = TcpStream::connect(member.address).await.unwrap();
            let (mut request, mut response) = (vec![0; 1 << 16], vec![0; 1 << 16]);
            loop {
                tokio::select! {
                    read = near.read(&mut request) => {
                        let Ok(len @ 1..) = read else { break };
                        let has_pack = request[..len].windows(4).any(|four| four == b"PACK");
                        far.write_all(&request[..len - 1]).await.unwrap();
                        if let Some(meanwhile) = meanwhile.take_if(|_| has_pack) {
                            meanwhile.await;
                        }
                        far.write_all(&request[len - 1..len]).await.unwrap();
                    }
                    read = far.read(&mut response) => {
                        let Ok(len @ 1..) = read else { break };
                        near.write_all(&response[..len]).await.unwrap();
                    }
                }
            }
        }
    };
    tokio::select! {
        () = relay => unreachable!("it never ends"),
        pushed = copy.push(&relayed, words) => pushed,
    }
}

/// Waits until git is receiving a pack on this member, in `folder` or a directory of it.
async fn receiving(member: &Member, folder: &str) {
    let folder = member.folder.path().join(folder);
    let is_incoming = |path: &PathBuf| path.to_string_lossy().contains("incoming-");
    until("git receives the pack", async || {
        let repositories = entries(&folder).into_iter();
        let mut objects = repositories.flat_map(|path| entries(&path.join("objects")));
        objects.any(|path| is_incoming(&path))
    })
    .await;
}

fn entries(folder: &Path) -> Vec<PathBuf> {
    let listing = std::fs::read_dir(folder).into_iter().flatten().flatten();
    listing.map(|entry| entry.path()).collect()
}

fn cached(member: &Member) -> Vec<PathBuf> {
    entries(&member.folder.path().join("member/git-cache/packs"))
}

/// As `oast operator store collect --older-than 0s`, once no write is open.
async fn collect(member: &Member) {
    let is_idle = async || record(member).await.is_none_or(|it| it.writes.is_empty());
    until("all writes end", is_idle).await;
    let stop = tokio_util::sync::CancellationToken::new();
    let tasks = oast_daemon::task::TaskRegistry::new(SystemClock::shared(), stop);
    let collecting = collect_now(&member.farm, &member.artifacts, &tasks, Duration::ZERO);
    collecting.await.unwrap();
}

async fn delete(member: &Member, kind: &str, name: &str) {
    let request = v1::DeleteResourceRequest {
        request_id: oast_daemon::random::request_id(),
        kind: kind.into(),
        name: name.into(),
        delete_copies: true,
    };
    let mut resources = member.resources(ADMIN);
    resources.delete_resource(request).await.unwrap();
}

/// Uploads or downloads the LFS object whose content is `large`.
async fn lfs(member: &Member, method: &str, body: &str) -> (u16, String) {
    use sha2::Digest as _;
    let oid = sha2::Sha256::digest(b"large");
    let oid: Vec<String> = oid.iter().map(|byte| format!("{byte:02x}")).collect();
    let path = format!("/git/site.git/info/lfs/objects/{}", oid.concat());
    let login = format!("Bearer {ADMIN}");
    let headers = [("authorization", login.as_str())];
    let (code, text) = super::http(member, method, &path, &headers, body).await;
    (code, text.lines().last().unwrap_or_default().to_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn every_member_serves_the_branches_tags_and_head_that_any_has_received() {
    let members = in_ledger(3).await;
    let copy = WorkTree::new().await;
    copy.git(&["checkout", "-b", "trunk"]).await;
    let first = copy.commit("first").await;
    let (_, said) = copy.push(&url(&members[1]), &["trunk", "trunk:a"]).await;
    assert!(said.contains("remote: Run r-"), "{said}");
    let second = copy.commit("second").await;
    copy.git(&["tag", "-a", "-m", "release", "v1"]).await;
    copy.git(&["push", &url(&members[2]), "trunk", "v1"]).await;
    copy.git(&["reset", "--hard", &first]).await;
    let third = copy.commit("third").await;
    let (is_pushed, said) = copy.push(&url(&members[0]), &["trunk"]).await;
    assert!(!is_pushed && said.contains("non-fast-forward"), "{said}");
    let (is_pushed, said) = copy.push(&url(&members[0]), &[":trunk"]).await;
    assert!(!is_pushed && said.contains("current branch"), "{said}");
    copy.git(&["push", &url(&members[0]), "trunk:b", ":a"])
        .await;

    let tag = copy.git(&["rev-parse", "v1"]).await;
    let branches = format!("{third} commit\trefs/heads/b\n{second} commit\trefs/heads/trunk\n");
    let refs = format!("{branches}{tag} tag\trefs/tags/v1\n");
    for member in &members {
        let found = cloned(member).await.unwrap();
        assert_eq!(found, format!("refs/heads/trunk\n{refs}"));
        assert!(!member.folder.path().join("git").exists());
    }
    let view = members[0].farm.read().await.unwrap();
    let runs: Vec<_> = view.runs().iter().map(|(_, run)| run).collect();
    let tagged = runs.iter().find(|run| run.origin.tag() == Some("v1"));
    assert!(format!("{:?}", tagged.unwrap().origin).contains(&second));
    let pusher = view
        .hosted_refs("site", "")
        .next()
        .unwrap()
        .1
        .pusher
        .clone();
    assert_eq!(Some(&runs.last().unwrap().started_by), pusher.as_ref());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_ledger_refuses_the_same_pushes_as_the_folder() {
    for member in [on_folder(1).await.remove(0), in_ledger(1).await.remove(0)] {
        let (copy, url) = (WorkTree::new().await, url(&member));
        copy.commit("first").await;
        copy.commit("second").await;
        let names = ["main", "main:side", "main:refs/tags/old"];
        assert!(copy.push(&url, &names).await.0);
        for (change, refusal) in [
            ("+main~:main", Some("denying non-fast-forward")),
            ("+main~:side", Some("denying non-fast-forward")),
            (":main", Some("deletion of the current branch prohibited")),
            ("main:refs/heads/side/a", Some("'refs/heads/side' exists")),
            ("+main~:refs/tags/old", None),
            (":side", None),
            ("main~:refs/heads/side", None),
        ] {
            let (is_pushed, said) = copy.push(&url, &[change]).await;
            assert_eq!(is_pushed, refusal.is_none(), "{change}: {said}");
            assert!(said.contains(refusal.unwrap_or_default()), "{said}");
            assert!(!said.contains("denyDeleteCurrent"), "{said}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn of_two_members_that_receive_one_branch_the_later_refuses_as_git_does() {
    let members = in_ledger(3).await;
    let (ann, bo) = (WorkTree::new().await, WorkTree::new().await);
    let base = ann.commit("base").await;
    ann.git(&["push", &url(&members[0]), "main"]).await;
    bo.git(&["pull", &url(&members[1]), "main"]).await;
    let (lost, won) = (ann.commit("ann").await, bo.commit("bo").await);
    let overtake = async {
        receiving(&members[1], "member/git-work").await;
        bo.git(&["push", &url(&members[2]), "main"]).await;
    };
    let words = ["main", "main:other"];
    let (is_pushed, said) = push_around(&ann, &members[1], &words, overtake).await;
    let cause = format!("cannot lock ref 'refs/heads/main': is at {won} but expected {base}");
    assert!(!is_pushed && said.contains(&cause), "{said}");
    assert!(said.contains("[remote rejected] main -> main (failed to update ref)"));
    let refs = cloned(&members[1]).await.unwrap();
    assert!(refs.contains(&won) && !refs.contains(&lost), "{refs}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_push_that_the_store_cannot_keep_is_refused_and_changes_nothing() {
    let member = in_ledger(1).await.remove(0);
    let copy = WorkTree::new().await;
    copy.commit("first").await;
    let manifests = member.folder.path().join("store/manifests");
    std::fs::remove_dir_all(&manifests).unwrap();
    std::fs::write(&manifests, "").unwrap();
    let (is_pushed, said) = copy.push(&url(&member), &["main"]).await;
    assert!(!is_pushed && said.contains("(not stored; push"), "{said}");
    assert_eq!(copy.git(&["ls-remote", &url(&member)]).await, "");
    assert!(member.farm.view().runs().is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_push_beyond_a_limit_is_refused_before_its_pack_is_stored() {
    let member = in_ledger(1).await.remove(0);
    let copy = WorkTree::new().await;
    copy.commit("first").await;
    let manifests = || entries(&member.folder.path().join("store/manifests"));
    let (before, long) = (manifests(), format!("main:{}", long_ref()));
    let (is_pushed, said) = copy.push(&url(&member), &["main", &long]).await;
    assert!(!is_pushed && said.contains("at most 1024 bytes"), "{said}");
    assert!(said.contains("main (refused by the farm)"), "{said}");
    assert_eq!(manifests(), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_or_damaged_cache_is_rebuilt_and_a_lost_pack_is_named() {
    let member = in_ledger(1).await.remove(0);
    let copy = WorkTree::new().await;
    for text in ["first", "second"] {
        copy.commit(text).await;
        copy.git(&["push", &url(&member), "main"]).await;
    }
    let whole = cloned(&member).await.unwrap();
    let cache = member.folder.path().join("member/git-cache/packs");
    let damage = |file: &Path, is_silent: bool| {
        let modified = std::fs::metadata(file).unwrap().modified().unwrap();
        let mut bytes = std::fs::read(file).unwrap();
        bytes[20..60].fill(0xff);
        std::fs::remove_file(file).unwrap();
        std::fs::write(file, bytes).unwrap();
        let time = if is_silent {
            modified
        } else {
            std::time::UNIX_EPOCH
        };
        let file = std::fs::File::open(file).unwrap();
        file.set_modified(time).unwrap();
    };
    damage(&cached(&member)[0].join("objects.idx"), false);
    std::fs::remove_file(cached(&member)[1].join("objects.pack")).unwrap();
    assert_eq!(cloned(&member).await.unwrap(), whole);
    std::fs::remove_dir_all(&cache).unwrap();
    assert_eq!(cloned(&member).await.unwrap(), whole);
    // Only git's failure reveals this.
    damage(&cached(&member)[0].join("objects.pack"), true);
    cloned(&member).await.unwrap_err();
    let is_whole = async || cloned(&member).await.is_ok_and(|found| found == whole);
    until("the cache heals", is_whole).await;

    std::fs::remove_dir_all(&cache).unwrap();
    for manifest in entries(&member.folder.path().join("store/manifests")) {
        std::fs::remove_file(manifest).unwrap();
    }
    let (_, said) = copy.push(&url(&member), &["main"]).await;
    assert!(said.contains("the store has lost pack"), "{said}");
}

#[tokio::test(flavor = "multi_thread")]
async fn packs_are_merged_without_loss_and_collected_only_after_a_release() {
    let member = in_ledger(1).await.remove(0);
    let copy = WorkTree::new().await;
    let mut commits = Vec::new();
    for number in 0..18 {
        // The first pack is too large to be merged, and the others refer to its objects.
        if number == 0 {
            let noise = (0..2_000_u32).map(|it| *blake3::hash(&it.to_be_bytes()).as_bytes());
            let noise: Vec<u8> = noise.flatten().collect();
            std::fs::write(copy.0.path().join("noise"), noise).unwrap();
            copy.git(&["add", "noise"]).await;
        }
        commits.push(copy.commit(&number.to_string()).await);
        let branch = if number < 17 { "main" } else { "main:gone" };
        copy.git(&["push", &url(&member), branch]).await;
    }
    copy.git(&["push", &url(&member), ":gone"]).await;
    assert_eq!(lfs(&member, "PUT", "other").await.0, 422);
    assert_eq!(lfs(&member, "PUT", "large").await.0, 200);
    let whole = cloned(&member).await.unwrap();
    let before = record(&member).await.unwrap().packs;
    let checks = async {
        until("the packs are merged", async || {
            record(&member).await.unwrap().packs.len() == 2 && cached(&member).len() == 2
        })
        .await;
        collect(&member).await;
        let kept = before.iter().filter(|it| member.artifacts.has(it.blob));
        assert_eq!(kept.collect::<Vec<_>>(), [&before[0]]);
        // A Repository that is applied again finds its data.
        delete(&member, "Repository", "site").await;
        collect(&member).await;
        let site = repository("site", "payments", "site");
        member.apply(&site).await.unwrap();
        std::fs::remove_dir_all(member.folder.path().join("member/git-cache/packs")).unwrap();
        assert_eq!(cloned(&member).await.unwrap(), whole);
        assert_eq!(lfs(&member, "GET", "").await, (200, "large".to_owned()));
        let other = WorkTree::new().await;
        other.git(&["fetch", &url(&member), &commits[17]]).await;

        let blobs: Vec<_> = {
            let view = member.farm.view();
            let packs = &view.hosted_records().get("site").unwrap().packs;
            let mut blobs: Vec<_> = packs.iter().map(|pack| pack.blob).collect();
            blobs.extend(view.lfs_objects_of("site").map(|(_, object)| object.blob));
            blobs
        };
        let is_stored = |blob: &_| member.artifacts.has(*blob);
        assert_eq!(blobs.iter().filter(|blob| is_stored(blob)).count(), 3);
        delete(&member, "Repository", "site").await;
        delete(&member, "HostedRepository", "site").await;
        collect(&member).await;
        assert!(!blobs.iter().any(is_stored));
        until("the cache is empty", async || cached(&member).is_empty()).await;
    };
    tokio::select! {
        () = member.repositories.clone().maintain() => unreachable!("it never ends"),
        () = Box::pin(checks) => {}
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_push_in_flight_never_reaches_a_recreated_team_and_repository() {
    let member = in_ledger(1).await.remove(0);
    let copy = WorkTree::new().await;
    copy.commit("first").await;
    let change_owner = async {
        receiving(&member, "member/git-work").await;
        delete(&member, "Repository", "site").await;
        delete(&member, "HostedRepository", "site").await;
        delete(&member, "Repository", "web").await;
        delete(&member, "Team", "payments").await;
        member.apply(super::TEAM).await.unwrap();
        let theirs = repository("site", "payments", "site");
        member.apply(&theirs).await.unwrap();
    };
    let (is_pushed, said) = push_around(&copy, &member, &["main"], change_owner).await;
    assert!(!is_pushed && said.contains("was released"), "{said}");
    assert_eq!(copy.git(&["ls-remote", &url(&member)]).await, "");
}

#[tokio::test(flavor = "multi_thread")]
async fn deleting_the_cache_does_not_disturb_a_push() {
    let member = in_ledger(1).await.remove(0);
    let copy = WorkTree::new().await;
    let first = copy.commit("first").await;
    copy.git(&["push", &url(&member), "main", "main:side"])
        .await;
    let second = copy.commit("second").await;
    let delete_cache = async {
        receiving(&member, "member/git-work").await;
        std::fs::remove_dir_all(member.folder.path().join("member/git-cache")).unwrap();
    };
    let (is_pushed, said) = push_around(&copy, &member, &["main"], delete_cache).await;
    assert!(is_pushed, "{said}");
    let refs = cloned(&member).await.unwrap();
    assert!(refs.contains(&first) && refs.contains(&second), "{refs}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_without_quorum_serves_known_objects_and_reports_others_as_unavailable() {
    let mut members = in_ledger(3).await;
    let copy = WorkTree::new().await;
    let (known, unknown) = (copy.commit("first").await, "1".repeat(40));
    let member = members.remove(2);
    copy.git(&["push", &url(&member), "main"]).await;
    let send = async |part: SourcePart<'_>| {
        let take = |_| std::future::ready(true);
        let sent = pack::stream_source_part(&member.repositories, "site", part, take).await;
        sent.map_err(|status| status.code())
    };
    let [known, unknown] = [&known, &unknown].map(|id| SourcePart::Commit { id, have: &[] });
    assert_eq!(send(unknown).await, Err(tonic::Code::FailedPrecondition));
    members.iter_mut().for_each(Member::kill);
    let object = SourcePart::LfsObject("unknown");
    let sent = tokio::join!(send(known), send(unknown), send(object));
    let unavailable = Err(tonic::Code::Unavailable);
    assert_eq!(sent, (Ok(()), unavailable, unavailable));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_repository_refuses_an_lfs_object_before_its_upload() {
    let member = in_ledger(1).await.remove(0);
    let object = HostedBlob {
        blob: oast_model::digest::Digest::of(b"large"),
        bytes: 5,
    };
    for first in (0..100_000).step_by(LFS_BATCH_MAX) {
        let (write, team) = (1, "payments".parse().unwrap());
        let oids = (first..first + LFS_BATCH_MAX).map(|oid| format!("{oid:064x}"));
        let objects = oids.map(|oid| (oid, object)).collect();
        let add = HostedAction::AddLfsObjects { write, objects };
        for action in [HostedAction::Begin { write, team }, add] {
            let change = HostedChange {
                repository: "site".to_owned(),
                is_import: false,
                action,
            };
            member.lead(Command::ChangeHosted(Box::new(change))).await;
        }
    }
    // The store has lost the first object, whose upload is a repair.
    let objects = ["0", "f"].map(|digit| serde_json::json!({"oid": digit.repeat(64), "size": 5}));
    let batch = serde_json::json!({"operation": "upload", "objects": objects}).to_string();
    let login = format!("Bearer {ADMIN}");
    let headers = [("authorization", login.as_str())];
    let path = "/git/site.git/info/lfs/objects/batch";
    let (_, said) = super::http(&member, "POST", path, &headers, &batch).await;
    let limit = "at most 100000 LFS objects, not 100001";
    assert!(said.contains(limit), "{said}");
    assert_eq!(said.matches("href").count(), 1, "{said}");
    let (code, said) = lfs(&member, "PUT", "large").await;
    assert!(code == 422 && said.contains(limit), "{code} {said}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_lfs_object_is_named_and_an_upload_repairs_it() {
    let member = in_ledger(1).await.remove(0);
    assert_eq!(lfs(&member, "PUT", "large").await.0, 200);
    let view = member.farm.read().await.unwrap();
    let oid = view.lfs_objects_of("site").next().unwrap().0.to_owned();
    let ask = async |operation: &str| {
        let objects = [serde_json::json!({"oid": oid, "size": 5})];
        let batch = serde_json::json!({"operation": operation, "objects": objects}).to_string();
        let login = format!("Bearer {ADMIN}");
        let headers = [("authorization", login.as_str())];
        let path = "/git/site.git/info/lfs/objects/batch";
        super::http(&member, "POST", path, &headers, &batch).await.1
    };
    let chunk = oast_artifacts::StoreObject::Chunk(oast_model::digest::Digest::of(b"large"));
    let chunk = member.folder.path().join("store").join(chunk.name());
    for is_truncated in [false, true] {
        assert!(!ask("upload").await.contains("href"));
        match is_truncated {
            true => std::fs::write(&chunk, "torn").unwrap(),
            false => std::fs::remove_file(&chunk).unwrap(),
        }
        assert!(ask("upload").await.contains("href"));
        let said = ask("download").await;
        let lost = format!("has lost the LFS object {oid}");
        assert!(said.contains(&lost) && said.contains(":410"), "{said}");
        assert_eq!(lfs(&member, "PUT", "large").await.0, 200);
        assert!(ask("download").await.contains("href"));
        assert_eq!(lfs(&member, "GET", "").await, (200, "large".to_owned()));
    }
}
