//! What the keys of a bake were made of.

use oast_ledger::state::{Command, CommandReply, CommandRequest};
use oast_model::bake::CachedLayer;
use oast_model::digest::Digest;
use oast_model::principal::Principal;
use oast_model::task::{AttemptOutcome, SourceOutput, TaskReport, WorkOutput};
use oast_model::time::Timestamp;
use oast_proto::v1;
use tonic::Code;

use super::group::PIPELINE;
use super::{ADMIN, FLEET, Member, refusal};

pub(super) async fn report(
    member: &Member,
    token: oast_model::ids::LeaseToken,
    report: TaskReport,
) {
    let request = CommandRequest {
        principal: Principal::worker("w1"),
        request_id: None,
        command: Command::Report {
            token,
            report: Box::new(report),
        },
    };
    member.farm.write(&request).await.unwrap();
}

pub(super) async fn lease(member: &Member, run: &str) -> oast_model::ids::LeaseToken {
    let view = member.farm.view();
    let record = view.run_record(run.parse().unwrap()).unwrap();
    let task = record.tasks.last().unwrap().id;
    let grant = Command::GrantLease {
        task,
        worker: "w1".parse().unwrap(),
        incarnation: 1,
    };
    match member.lead(grant).await {
        CommandReply::Lease(token) => token,
        answer => panic!("{answer:?}"),
    }
}

/// Ends a run's source task and leases its bake of three steps.
async fn read_source(member: &Member, run: &str) -> oast_model::ids::LeaseToken {
    let more = "- run: \"true\"\n    - run: install\n    - run: configure";
    let text = PIPELINE.replace("- run: \"true\"", more);
    let pipeline = oast_model::pipeline::parse_pipeline("oast.yaml", &text)
        .value
        .unwrap();
    let source = SourceOutput {
        tree: Digest::of(b"tree"),
        pipeline,
        subject: None,
        author: None,
        doubts: Vec::new(),
        ineffective: Vec::new(),
        history: None,
    };
    let token = lease(member, run).await;
    let read = WorkOutput::Source(Box::new(source));
    report(
        member,
        token,
        TaskReport::Finished(AttemptOutcome::Succeeded(Box::new(read))),
    )
    .await;

    lease(member, run).await
}

/// A bake that has finished its base.
pub(super) async fn baked_base(member: &Member) -> CachedLayer {
    member.apply(FLEET).await.unwrap();
    let begin = Command::BeginIncarnation {
        worker: "w1".parse().unwrap(),
        incarnation: 1,
    };
    member.lead(begin).await;
    let CommandReply::Run(run) = member.see('a').await else {
        panic!("a run begins");
    };
    let token = read_source(member, &run.to_string()).await;
    let layer = CachedLayer {
        key: Digest::of(b"key"),
        parent: None,
        below: None,
        manifest: Digest::of(b"layer"),
        size: 1,
        title: "base".into(),
        worker: "w1".parse().unwrap(),
        made_at: Timestamp::from_millis(7),
    };
    let done = TaskReport::StepFinished {
        step: 0,
        layer: layer.clone(),
        cached: false,
        took_ms: 1,
    };
    report(member, token, done).await;
    layer
}

/// Of a finished step everything is told, of a layer whose record is gone or old what the ledger
/// has, of an open step its phase.
#[tokio::test(flavor = "multi_thread")]
async fn bake_keys_are_returned_with_their_inputs() {
    let member = Member::start().await;
    member.apply(FLEET).await.unwrap();
    let begin = Command::BeginIncarnation {
        worker: "w1".parse().unwrap(),
        incarnation: 1,
    };
    member.lead(begin).await;
    let CommandReply::Run(run) = member.see('a').await else {
        panic!("a run begins");
    };
    let run = run.to_string();
    let ask = |run: &str, token: &str| {
        let mut runs = member.runs(token);
        let request = v1::ReadBakeKeysRequest { run: run.into() };
        async move { runs.read_bake_keys(request).await }
    };
    let none = ask(&run, ADMIN).await.unwrap().into_inner();
    assert_eq!(
        (none.run.as_str(), none.steps.len(), none.no_cache),
        (run.as_str(), 0, false)
    );
    assert_eq!(refusal(ask(&run, "").await).0, Code::Unauthenticated);
    assert_eq!(refusal(ask("r-999", ADMIN).await).0, Code::NotFound);
    assert_eq!(refusal(ask("web", ADMIN).await).0, Code::InvalidArgument);

    let token = read_source(&member, &run).await;
    let key = Digest::of(b"key");
    let record =
        serde_json::json!({"key": key, "parts": {"layer below": "00ff", "step.run": "make"}});
    let manifest = member
        .artifacts
        .put_bytes(record.to_string().as_bytes())
        .unwrap()
        .blob;
    for (step, manifest, cached) in [(0, Digest::of(b"gone"), true), (1, manifest, false)] {
        let layer = CachedLayer {
            key,
            parent: None,
            below: None,
            manifest,
            size: 1,
            title: "a step".into(),
            worker: "w1".parse().unwrap(),
            made_at: Timestamp::from_millis(7),
        };
        report(&member, token, TaskReport::StepStarted { step }).await;
        let done = TaskReport::StepFinished {
            step,
            layer,
            cached,
            took_ms: 1,
        };
        report(&member, token, done).await;
    }
    let told = ask(&run, ADMIN).await.unwrap().into_inner();
    let [base, done, .., open] = &told.steps[..] else {
        panic!("{told:?}")
    };
    assert_eq!(
        (base.phase.as_str(), base.cached, base.parts.len()),
        ("done", true, 0)
    );
    assert_eq!(
        (done.cached, done.made_at_ms, done.worker.as_str()),
        (false, 7, "w1")
    );
    assert_eq!(
        (done.key.clone(), done.parts["step.run"].as_str()),
        (key.to_string(), "make")
    );
    assert_eq!((open.phase.as_str(), open.key.as_str()), ("pending", ""));
}
