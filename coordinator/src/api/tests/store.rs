//! What a worker's leases and shells open in the store.

use oast_artifacts::StoreObject;
use oast_daemon::clock::SystemClock;
use oast_daemon::task::TaskRegistry;
use oast_ledger::state::{Command, CommandReply};
use oast_model::bake::CachedLayer;
use oast_model::cleanup::{CleanupRecord, attempt_record_name};
use oast_model::digest::Digest;
use oast_model::ids::{LeaseToken, RunId};
use oast_model::task::{AttemptOutcome, SourceOutput, TaskReport, WorkOutput};
use oast_model::time::Timestamp;
use oast_proto::v1;
use oast_proto::worker::v1 as wire;
use oast_proto::worker::v1::note_request::Act;
use oast_proto::worker::v1::object::Name;
use oast_proto::worker::v1::store_server::Store as _;
use oast_tls::{CertificateName, CertificateRole};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Request, Status};

use super::audited::recorded;
use super::group::PIPELINE;
use super::hosted::repository;
use super::keys::{lease, report};
use super::{ADMIN, FLEET, Member};
use crate::store::artifacts::ArtifactService;

/// A farm in which `w1` holds a lease of team `payments`, and `w2` is idle.
async fn leased() -> (Member, ArtifactService, RunId, LeaseToken) {
    let member = Member::with_two_teams().await;
    let begin = Command::BeginIncarnation {
        worker: "w1".parse().unwrap(),
        incarnation: 1,
    };
    member.lead(begin).await;
    let CommandReply::Run(run) = member.see('a').await else {
        panic!("a run begins");
    };
    member.farm.read().await.unwrap();
    let token = lease(&member, &run.to_string()).await;
    let store = ArtifactService::new(
        member.farm.clone(),
        member.archive.clone(),
        member.artifacts.clone(),
        member.repositories.clone(),
        TaskRegistry::new(SystemClock::shared(), CancellationToken::new()),
        member.notes.clone(),
    );
    (member, store, run, token)
}

fn from<T>(worker: &str, message: T) -> Request<T> {
    let name = CertificateName::new("test", CertificateRole::Worker, worker).unwrap();
    let mut request = Request::new(message);
    request.extensions_mut().insert(name);
    request
}

fn is_allowed<T>(answer: Result<T, Status>) -> bool {
    match answer {
        Ok(_) => true,
        Err(status) if status.code() == Code::PermissionDenied => false,
        Err(status) => panic!("{status}"),
    }
}

async fn grant_shell(member: &Member, worker: &str, run: RunId) {
    let worker = worker.parse().unwrap();
    let scope = None;
    member
        .lead(Command::GrantShell { worker, run, scope })
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_reads_the_store_only_with_a_lease_or_a_shell() {
    let (member, store, run, _) = leased().await;
    let reads = async |worker| {
        let look = wire::LookRequest {
            blob: vec![0; 32].into(),
        };
        let (fetch, missing) = Default::default();
        [
            is_allowed(store.look(from(worker, look)).await),
            is_allowed(store.fetch(from(worker, fetch)).await),
            is_allowed(store.find_missing(from(worker, missing)).await),
        ]
    };
    assert_eq!(reads("w1").await, [true; 3]);
    assert_eq!(reads("w2").await, [true, false, false], "only the probe");
    grant_shell(&member, "w2", run).await;
    assert_eq!(reads("w2").await, [true; 3]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_writes_only_the_logs_of_its_own_attempts_and_shells() {
    let (member, store, run, token) = leased().await;
    let view = member.farm.read().await.unwrap();
    let task = view.leases().get(&token).unwrap().task.to_string();
    grant_shell(&member, "w2", run).await;
    for (worker, task, wanted) in [
        ("w1", task.as_str(), true),
        ("w2", task.as_str(), false),
        ("w1", "shell", false),
        ("w2", "shell", true),
    ] {
        let append = wire::AppendLogRequest {
            run: run.to_string(),
            task: task.to_owned(),
            attempt: token.as_u64(),
            ..wire::AppendLogRequest::default()
        };
        let answer = store.append_log(from(worker, append)).await;
        assert_eq!(is_allowed(answer), wanted, "{worker} {task}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_fetches_only_repositories_of_the_teams_of_its_leases() {
    let (member, store, ..) = leased().await;
    for (name, team) in [("own", "payments"), ("foreign", "ads")] {
        member.apply(&repository(name, team, name)).await.unwrap();
    }
    for (worker, repository, wanted) in [
        ("w1", "own", true),
        ("w1", "foreign", false),
        ("w1", "ownerless", false),
        ("w2", "own", false),
    ] {
        let fetch = wire::FetchCommitRequest {
            repository: repository.to_owned(),
            ..wire::FetchCommitRequest::default()
        };
        let answer = store.fetch_commit(from(worker, fetch)).await;
        assert_eq!(is_allowed(answer), wanted, "{worker} {repository}");
    }
}

/// Stores a tree, and returns its address and the chunk of its file.
fn tree(member: &Member, text: &str) -> (Digest, StoreObject) {
    let address = member.tree(text).parse().unwrap();
    (address, StoreObject::Chunk(Digest::of(text.as_bytes())))
}

/// Stores a layer, and returns its address and the chunk of its data.
fn layer(member: &Member, text: &str, below: Option<Digest>) -> (Digest, StoreObject) {
    let put = |bytes: &[u8]| member.artifacts.put_bytes(bytes).unwrap().blob;
    let (index, data) = (put(b"index"), put(text.as_bytes()));
    let record = serde_json::json!({ "index": index, "data": data, "below": below });
    let chunk = StoreObject::Chunk(Digest::of(text.as_bytes()));
    (put(record.to_string().as_bytes()), chunk)
}

async fn fetches(store: &ArtifactService, worker: &str, object: StoreObject) -> bool {
    let digest = object.digest().as_bytes().to_vec().into();
    let name = match object {
        StoreObject::Manifest(_) => Name::Manifest(digest),
        StoreObject::Chunk(_) => Name::Chunk(digest),
    };
    let objects = vec![wire::Object {
        name: Some(name),
        ..wire::Object::default()
    }];
    let request = from(worker, wire::FetchRequest { objects });
    let answer = store.fetch(request).await;
    is_allowed(answer.inspect(|found| assert_eq!(found.get_ref().objects.len(), 1)))
}

/// Whether the worker gets the key to a chunk that a neighbor holds.
async fn locates(store: &ArtifactService, worker: &str, chunk: StoreObject) -> bool {
    let chunks = oast_artifacts::pack_digests(&[chunk.digest()]);
    let call = wire::LocateChunksRequest {
        address: "127.0.0.1:1".to_owned(),
        secret: vec![1; 32].into(),
        ..wire::LocateChunksRequest::default()
    };
    let (mut held, mut wanted) = (call.clone(), call);
    (held.held, wanted.wanted) = (chunks.clone(), chunks);
    store.locate_chunks(from("w3", held)).await.unwrap();
    let answer = store.locate_chunks(from(worker, wanted)).await;
    is_allowed(answer.inspect(|found| assert_eq!(found.get_ref().chunks.len(), 1)))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_reads_only_the_trees_and_layers_of_its_own_leases_and_shells() {
    let (member, store, run, token) = leased().await;
    member.apply(FLEET).await.unwrap();
    let (own, foreign) = (tree(&member, "own"), tree(&member, "foreign"));
    let lowest = layer(&member, "lowest", None);
    let base = layer(&member, "base", Some(lowest.0));
    let above = layer(&member, "above", Some(base.0));
    let reads = async |worker| {
        let mut found = Vec::new();
        for (address, chunk) in [own, base, lowest, foreign, above] {
            // The chunk comes first, as after a change of member.
            let has_chunk = fetches(&store, worker, chunk).await;
            let has_manifest = fetches(&store, worker, StoreObject::Manifest(address)).await;
            assert_eq!(has_chunk, has_manifest, "{address}");
            assert_eq!(has_chunk, locates(&store, worker, chunk).await, "{address}");
            found.push(has_chunk);
        }
        found
    };
    assert_eq!(reads("w1").await, [false; 5], "a source task of a commit");
    let source = SourceOutput {
        tree: own.0,
        pipeline: oast_model::pipeline::parse_pipeline("oast.yaml", PIPELINE)
            .value
            .unwrap(),
        subject: None,
        author: None,
        doubts: Vec::new(),
        ineffective: Vec::new(),
        history: None,
    };
    let read = AttemptOutcome::Succeeded(Box::new(WorkOutput::Source(Box::new(source))));
    report(&member, token, TaskReport::Finished(read)).await;
    member.farm.read().await.unwrap();
    let token = lease(&member, &run.to_string()).await;
    assert_eq!(reads("w1").await, [true, false, false, false, false]);
    let finished = TaskReport::StepFinished {
        step: 0,
        layer: CachedLayer {
            key: Digest::of(b"key"),
            parent: None,
            below: Some(lowest.0),
            manifest: base.0,
            size: 1,
            title: "base".into(),
            worker: "w1".parse().unwrap(),
            made_at: Timestamp::from_millis(7),
        },
        cached: false,
        took_ms: 1,
    };
    report(&member, token, finished).await;
    let of_run = [true, true, true, false, false];
    assert_eq!(reads("w1").await, of_run);
    grant_shell(&member, "w2", run).await;
    assert_eq!(reads("w2").await, of_run);
    let denial = recorded(&member, "w1", "accessed").await;
    assert!(
        denial.refused.contains("leases or shell sessions"),
        "{denial:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_team_cannot_run_another_teams_tree_by_its_address() {
    let member = Member::with_two_teams().await;
    let ann = member.token("ann", "operator", "payments").await;
    let eve = member.token("eve", "operator", "ads").await;
    let upload = async |token: &str, path: &str, team: &str| {
        let file = v1::UploadFile {
            path: path.into(),
            ..v1::UploadFile::default()
        };
        let request = v1::UploadTreeRequest {
            message: Some(v1::upload_tree_request::Message::File(file)),
            team: team.into(),
        };
        let mut runs = member.runs(token);
        let stored = runs.upload_tree(tokio_stream::iter([request])).await;
        stored.map(|stored| stored.into_inner().tree)
    };
    let starts = async |token: &str, tree: &str| {
        let request = v1::SubmitRunRequest {
            tree: tree.into(),
            ..v1::SubmitRunRequest::default()
        };
        let answer = member.runs(token).submit_run(request).await;
        let wrong = |status: &Status| assert_eq!(status.code(), Code::NotFound);
        answer.inspect_err(wrong).is_ok()
    };
    for (token, path, team, expected) in [
        (ann.as_str(), "a", "", [true, false]),
        (ADMIN, "b", "payments", [true, false]),
        (ADMIN, "c", "", [true, true]),
        // The same files, which the other team evidently has too.
        (eve.as_str(), "a", "", [true, true]),
    ] {
        let tree = upload(token, path, team).await.unwrap();
        let found = [starts(&ann, &tree).await, starts(&eve, &tree).await];
        assert_eq!(found, expected, "{path} {team}");
    }
    assert!(!is_allowed(upload(&eve, "d", "payments").await));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_worker_finishes_cleanup_records_but_creates_none() {
    let (member, store, run, token) = leased().await;
    let view = member.farm.read().await.unwrap();
    let name = attempt_record_name(view.leases().get(&token).unwrap().task, token);
    let renewed_at = member.farm.clock().wall().as_millis();
    let write = |over| {
        let record = CleanupRecord {
            run: run.to_string(),
            over,
            renewed_at,
            ..CleanupRecord::default()
        };
        Some(Act::Write(serde_json::to_vec(&record).unwrap().into()))
    };
    let remove = || Some(Act::Remove(true));
    for (step, (worker, act, wanted)) in [
        ("w2", write(false), false),
        ("w1", write(false), true),
        ("w2", None, true),
        ("w2", write(true), false),
        ("w2", remove(), false),
        ("w1", write(true), true),
        ("w2", remove(), true),
    ]
    .into_iter()
    .enumerate()
    {
        let note = wire::NoteRequest {
            subject: "azure/debts".into(),
            name: name.clone(),
            act,
        };
        let answer = store.note(from(worker, note)).await;
        assert_eq!(is_allowed(answer), wanted, "step {step}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_its_owner_removes_a_damaged_cleanup_record() {
    let (member, store, _, token) = leased().await;
    let view = member.farm.read().await.unwrap();
    let name = attempt_record_name(view.leases().get(&token).unwrap().task, token);
    let damaged = oast_artifacts::NoteAct::Write(name.clone(), "{".into());
    member.artifacts.note("azure/debts", damaged).unwrap();
    for (worker, wanted) in [("w2", false), ("w1", true)] {
        let note = wire::NoteRequest {
            subject: "azure/debts".into(),
            name: name.clone(),
            act: Some(Act::Remove(true)),
        };
        assert_eq!(is_allowed(store.note(from(worker, note)).await), wanted);
    }
}
