//! A team that takes the name of a deleted one.

use oast_model::audit::AuditRecord;
use oast_proto::v1;
use oast_proto::v1::shell_input::Input;
use tonic::Code;

use super::audited::recorded;
use super::{ADMIN, Member, refusal};

const ADS: &str = "apiVersion: oast/v1\nkind: Team\nname: ads\nspec: {}\n";

async fn upload(member: &Member, token: &str) -> String {
    let file = v1::UploadFile {
        path: "oast.yaml".into(),
        ..v1::UploadFile::default()
    };
    let message = v1::UploadTreeRequest {
        message: Some(v1::upload_tree_request::Message::File(file)),
        ..v1::UploadTreeRequest::default()
    };
    let stored = member
        .runs(token)
        .upload_tree(tokio_stream::iter([message]))
        .await;
    stored.unwrap().into_inner().tree
}

/// Deletes the team `ads` with its token `ci`, creates both again, and returns the new token.
async fn recreate(member: &Member) -> String {
    let revoke = v1::RevokeTokenRequest {
        name: "ci".into(),
        force: false,
    };
    member.operator(ADMIN).revoke_token(revoke).await.unwrap();
    let delete = v1::DeleteResourceRequest {
        kind: "Team".into(),
        name: "ads".into(),
        ..v1::DeleteResourceRequest::default()
    };
    member
        .resources(ADMIN)
        .delete_resource(delete)
        .await
        .unwrap();
    member.apply(ADS).await.unwrap();
    member.token("ci", "admin", "ads").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recreated_team_reaches_no_run_log_shell_upload_or_audit_record_of_its_predecessor() {
    let member = Member::with_two_teams().await;
    let old = member.token("ci", "admin", "ads").await;
    let tree = upload(&member, &old).await;
    let submit = |id: &str| v1::SubmitRunRequest {
        request_id: id.into(),
        tree: tree.clone(),
        ..v1::SubmitRunRequest::default()
    };
    let run = member.runs(&old).submit_run(submit("1")).await;
    let run = run.unwrap().into_inner().id;
    let cancel = v1::CancelRunRequest {
        run: run.clone(),
        ..v1::CancelRunRequest::default()
    };
    member.runs(&old).cancel_run(cancel).await.unwrap();
    // It is written a few seconds later, when the successor exists.
    member.notes.add(AuditRecord {
        who: "ann".into(),
        what: "opened a shell in".into(),
        team: "ads".parse().ok(),
        ..AuditRecord::default()
    });
    let new = recreate(&member).await;
    let mut runs = member.runs(&new);

    let get = || v1::GetRunRequest { run: run.clone() };
    assert_eq!(refusal(runs.get_run(get()).await).0, Code::NotFound);
    let listed = runs.list_runs(v1::ListRunsRequest::default()).await;
    assert_eq!(listed.unwrap().into_inner().runs, []);
    let tail = v1::TailLogsRequest {
        run: run.clone(),
        ..v1::TailLogsRequest::default()
    };
    assert_eq!(
        refusal(runs.tail_logs(tail).await.map(drop)).0,
        Code::NotFound
    );
    let retry = v1::RetryRunRequest {
        run: run.clone(),
        ..v1::RetryRunRequest::default()
    };
    assert_eq!(refusal(runs.retry_run(retry).await).0, Code::NotFound);
    let open = v1::ShellInput {
        input: Some(Input::Open(v1::ShellRequest {
            run: run.clone(),
            ..v1::ShellRequest::default()
        })),
    };
    let shell = runs.open_shell(tokio_stream::iter([open])).await;
    assert_eq!(refusal(shell.map(drop)).0, Code::NotFound);
    assert_eq!(
        refusal(runs.submit_run(submit("2")).await).0,
        Code::NotFound
    );
    member
        .runs(ADMIN)
        .get_run(get())
        .await
        .expect("a farm-wide role");

    // Its own work is visible, and the predecessor's request id does not return the old run.
    assert_eq!(upload(&member, &new).await, tree);
    assert_eq!(
        refusal(runs.submit_run(submit("1")).await).0,
        Code::NotFound
    );
    let own = runs.submit_run(submit("3")).await.unwrap().into_inner().id;
    runs.get_run(v1::GetRunRequest { run: own }).await.unwrap();

    recorded(&member, "ann", "opened a shell in").await;
    let actions = async |token: &str| {
        let request = v1::ListAuditRequest {
            team: "ads".into(),
            ..v1::ListAuditRequest::default()
        };
        let records = member.operator(token).list_audit(request).await.unwrap();
        let records = records.into_inner().changes.into_iter();
        records.map(|record| record.what).collect::<Vec<String>>()
    };
    assert_eq!(actions(&new).await, ["made", "applied"]);
    assert!(actions(ADMIN).await.contains(&"cancelled".to_owned()));
}
