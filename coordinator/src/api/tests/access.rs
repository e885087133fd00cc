//! Who may call what: every method of the API by every sort of caller, compared with a table that
//! people have read.
//!
//! The objects belong to team `payments`. A method without a row fails the test.

mod routes;

use std::collections::BTreeSet;

use oast_proto::v1;
use oast_proto::v1::shell_input::Input;
use prost::Message as _;
use prost_types::FileDescriptorSet;
use tonic::{Code, Status};

use super::group::publish;
use super::{ADMIN, FLEET, Member, WORKER, http};
use crate::web::{self, PATHS};

/// Who calls, in the order of a row's letters: nobody, a worker, the administrator of another team,
/// then of the team itself a viewer, an operator and an administrator, and the farm's
/// administrator.
const CALLERS: usize = 7;

/// How an answer stands in a row.
fn letter(answer: Result<(), Status>) -> char {
    match answer.map_err(|status| status.code()) {
        Err(Code::Unauthenticated) => '-',
        Err(Code::PermissionDenied) => 'd',
        // What somebody may not see is not there.
        Err(Code::NotFound) => 'n',
        // It was allowed, whatever came of it.
        _ => 'y',
    }
}

fn first_result(answer: &v1::SubmitRunsResponse) -> Result<(), Status> {
    match &answer.results[0].error {
        Some(error) => Err(Status::new(error.code.into(), error.message.clone())),
        None => Ok(()),
    }
}

/// What was compared.
struct Table {
    member: Member,
    tokens: [String; CALLERS],
    seen: BTreeSet<&'static str>,
    wrong: Vec<String>,
}

impl Table {
    fn compare(&mut self, method: &'static str, wanted: &str, found: &str) {
        assert!(self.seen.insert(method), "{method} has two rows");
        if found != wanted {
            self.wrong
                .push(format!("{method}: {found}, the table says {wanted}"));
        }
    }
}

/// Makes the same call as each caller, with a new request every time.
macro_rules! row {
    ($table:ident, $method:literal, $wanted:literal, $service:ident.$call:ident, $request:expr) => {{
        let mut found = String::new();
        for token in &$table.tokens {
            let answer = $table.member.$service(token).$call($request).await;
            found.push(letter(answer.map(drop)));
        }
        $table.compare($method, $wanted, &found);
    }};
}

// Declared here because it uses the macro.
mod insights;

/// Every method of the API, as `Runs.GetRun`.
fn methods() -> BTreeSet<String> {
    let set = FileDescriptorSet::decode(oast_proto::DESCRIPTORS).unwrap();
    let files = set.file.into_iter();
    let own = files.filter(|file| file.package() == "oast.v1");
    let services = own.flat_map(|file| file.service);
    let methods = services.flat_map(|service| {
        let name = service.name().to_owned();
        let methods = service.method.into_iter();
        methods.map(move |method| format!("{name}.{}", method.name()))
    });
    methods.collect()
}

async fn table() -> (Table, String) {
    let member = Member::with_two_teams().await;
    member.apply(FLEET).await.unwrap();
    let run = publish(&member, 'a', b"disk").await;
    member.secret("npm", b"value").await;
    let tokens = [
        String::new(),
        WORKER.to_owned(),
        member.token("other", "admin", "ads").await,
        member.token("viewer", "viewer", "payments").await,
        member.token("operator", "operator", "payments").await,
        member.token("boss", "admin", "payments").await,
        ADMIN.to_owned(),
    ];
    let table = Table {
        member,
        tokens,
        seen: BTreeSet::new(),
        wrong: Vec::new(),
    };
    (table, run)
}

async fn runs(table: &mut Table, run: &str) {
    let run = run.to_owned();
    let tree = table.member.tree("nothing");
    let submission = || v1::SubmitRunRequest {
        request_id: "id".into(),
        team: "payments".into(),
        tree: tree.clone(),
        ..v1::SubmitRunRequest::default()
    };
    row!(
        table,
        "Runs.SubmitRun",
        "-dddyyy",
        runs.submit_run,
        submission()
    );
    // Each submission is judged by itself, and has its own result.
    let batch = || v1::SubmitRunsRequest {
        submissions: vec![submission()],
    };
    let (mut streamed, mut batched) = (String::new(), String::new());
    for token in &table.tokens {
        let mut runs = table.member.runs(token);
        let stream = async {
            let answers = runs.submit_runs(tokio_stream::iter([batch()])).await?;
            first_result(&answers.into_inner().message().await?.unwrap())
        };
        streamed.push(letter(stream.await));
        let answer = runs.batch_submit_runs(batch()).await;
        batched.push(letter(
            answer.and_then(|answer| first_result(answer.get_ref())),
        ));
    }
    table.compare("Runs.SubmitRuns", "-dddyyy", &streamed);
    table.compare("Runs.BatchSubmitRuns", "-dddyyy", &batched);
    let get = || v1::GetRunRequest { run: run.clone() };
    row!(table, "Runs.GetRun", "-nnyyyy", runs.get_run, get());
    let list = || v1::ListRunsRequest {
        team: "payments".into(),
        ..v1::ListRunsRequest::default()
    };
    row!(table, "Runs.ListRuns", "-ddyyyy", runs.list_runs, list());
    let pipelines = || v1::ListPipelinesRequest {
        team: "payments".into(),
    };
    row!(
        table,
        "Runs.ListPipelines",
        "-ddyyyy",
        runs.list_pipelines,
        pipelines()
    );
    let keys = || v1::ReadBakeKeysRequest { run: run.clone() };
    row!(
        table,
        "Runs.ReadBakeKeys",
        "-nnyyyy",
        runs.read_bake_keys,
        keys()
    );
    let watch = || v1::WatchRunRequest {
        run: run.clone(),
        after_seq: 0,
    };
    row!(table, "Runs.WatchRun", "-nnyyyy", runs.watch_run, watch());
    let tail = || v1::TailLogsRequest {
        run: run.clone(),
        ..v1::TailLogsRequest::default()
    };
    row!(table, "Runs.TailLogs", "-nnyyyy", runs.tail_logs, tail());
    let permit = || v1::PermitRunRequest {
        run: run.clone(),
        ..v1::PermitRunRequest::default()
    };
    row!(
        table,
        "Runs.PermitRun",
        "-nndyyy",
        runs.permit_run,
        permit()
    );
    let cancel = || v1::CancelRunRequest {
        run: run.clone(),
        ..v1::CancelRunRequest::default()
    };
    row!(
        table,
        "Runs.CancelRun",
        "-nndyyy",
        runs.cancel_run,
        cancel()
    );
    let retry = || v1::RetryRunRequest {
        run: run.clone(),
        ..v1::RetryRunRequest::default()
    };
    row!(table, "Runs.RetryRun", "-nndyyy", runs.retry_run, retry());
    // For the caller's own team.
    let upload = tokio_stream::empty::<v1::UploadTreeRequest>;
    row!(
        table,
        "Runs.UploadTree",
        "-dydyyy",
        runs.upload_tree,
        upload()
    );
    let shell = || {
        tokio_stream::iter([v1::ShellInput {
            input: Some(Input::Open(v1::ShellRequest {
                run: run.clone(),
                ..v1::ShellRequest::default()
            })),
        }])
    };
    row!(table, "Runs.OpenShell", "-nndyyy", runs.open_shell, shell());
    let watch = || v1::WatchRequest {
        filter: Some(v1::WatchFilter {
            team: "payments".into(),
            ..v1::WatchFilter::default()
        }),
        ..v1::WatchRequest::default()
    };
    row!(table, "Changes.Watch", "-ddyyyy", changes.watch, watch());
}

async fn images(table: &mut Table) {
    let web = || "web:1".to_owned();
    let list = || v1::ListImagesRequest {
        team: "payments".into(),
        ..v1::ListImagesRequest::default()
    };
    row!(
        table,
        "Images.ListImages",
        "-ddyyyy",
        images.list_images,
        list()
    );
    let get = || v1::GetImageVersionRequest {
        version: web(),
        without_packages: false,
    };
    row!(
        table,
        "Images.GetImageVersion",
        "-nnyyyy",
        images.get_image_version,
        get()
    );
    let export = || v1::ExportImageRequest {
        version: web(),
        format: "raw".into(),
        allow_revoked: false,
    };
    row!(
        table,
        "Images.ExportImage",
        "-nnyyyy",
        images.export_image,
        export()
    );
    let checksum = || v1::SignChecksumRequest {
        version: web(),
        format: "raw".into(),
        file_name: "web.raw".into(),
    };
    row!(
        table,
        "Images.SignChecksum",
        "-nnyyyy",
        images.sign_checksum,
        checksum()
    );
    let read = || v1::ReadDocumentRequest {
        version: web(),
        document: "cyclonedx".into(),
    };
    row!(
        table,
        "Images.ReadDocument",
        "-nnyyyy",
        images.read_document,
        read()
    );
    let find = || v1::FindInstancesRequest {
        version: web(),
        package: String::new(),
    };
    row!(
        table,
        "Images.FindInstances",
        "-nnyyyy",
        images.find_instances,
        find()
    );
    let rescan = || v1::RescanVersionRequest {
        version: web(),
        ..v1::RescanVersionRequest::default()
    };
    row!(
        table,
        "Images.RescanVersion",
        "-nndyyy",
        images.rescan_version,
        rescan()
    );
    let channel = || v1::MoveChannelRequest {
        image: "web".into(),
        channel: "stable".into(),
        number: 1,
        ..v1::MoveChannelRequest::default()
    };
    row!(
        table,
        "Images.MoveChannel",
        "-nndyyy",
        images.move_channel,
        channel()
    );
    let revoke = || v1::RevokeVersionRequest {
        version: web(),
        reason: "it leaks".into(),
        ..v1::RevokeVersionRequest::default()
    };
    row!(
        table,
        "Images.RevokeVersion",
        "-nnddyy",
        images.revoke_version,
        revoke()
    );
    let expiry = || v1::GetExpiryRequest {
        image: "web".into(),
        keep: 1,
    };
    row!(
        table,
        "Images.GetExpiry",
        "-nnyyyy",
        images.get_expiry,
        expiry()
    );
    let delete = || v1::DeleteVersionRequest {
        version: web(),
        ..v1::DeleteVersionRequest::default()
    };
    row!(
        table,
        "Images.DeleteVersion",
        "-nnddyy",
        images.delete_version,
        delete()
    );
    let delete = || v1::DeleteChannelRequest {
        image: "web".into(),
        channel: "candidate".into(),
        ..v1::DeleteChannelRequest::default()
    };
    row!(
        table,
        "Images.DeleteChannel",
        "-nnddyy",
        images.delete_channel,
        delete()
    );
    let share = || v1::ShareImageRequest {
        image: "web".into(),
        all: true,
        ..v1::ShareImageRequest::default()
    };
    row!(
        table,
        "Images.ShareImage",
        "-nnddyy",
        images.share_image,
        share()
    );
    let usage = || v1::GetImageUsageRequest {
        image: "web".into(),
    };
    row!(
        table,
        "Images.GetImageUsage",
        "-nnyyyy",
        images.get_image_usage,
        usage()
    );
    // Layers are everybody's.
    let layer = || v1::RevokeLayerRequest {
        layer: "a".repeat(64),
        reason: "poisoned".into(),
        ..v1::RevokeLayerRequest::default()
    };
    row!(
        table,
        "Images.RevokeLayer",
        "-dddddn",
        images.revoke_layer,
        layer()
    );
}

async fn fleets(table: &mut Table) {
    let fleet = || "web-prod".to_owned();
    let get = || v1::GetFleetRequest { fleet: fleet() };
    let shown = table.member.fleets(ADMIN).get_fleet(get()).await.unwrap();
    let rollout = shown.into_inner().active_rollout;
    let list = || v1::ListFleetsRequest {
        team: "payments".into(),
    };
    row!(
        table,
        "Fleets.ListFleets",
        "-ddyyyy",
        fleets.list_fleets,
        list()
    );
    row!(table, "Fleets.GetFleet", "-nnyyyy", fleets.get_fleet, get());
    row!(
        table,
        "Fleets.WatchFleet",
        "-nnyyyy",
        fleets.watch_fleet,
        get()
    );
    let get = || v1::GetRolloutRequest {
        rollout: rollout.clone(),
    };
    row!(
        table,
        "Fleets.GetRollout",
        "-nnyyyy",
        fleets.get_rollout,
        get()
    );
    let get = || v1::GetRolloutOverviewRequest {
        rollout: rollout.clone(),
    };
    row!(
        table,
        "Fleets.GetRolloutOverview",
        "-nnyyyy",
        fleets.get_rollout_overview,
        get()
    );
    let get = || v1::GetBoardRequest {
        team: "payments".into(),
    };
    row!(table, "Fleets.GetBoard", "-ddyyyy", fleets.get_board, get());
    let list = || v1::ListRolloutsRequest {
        team: "payments".into(),
        ..v1::ListRolloutsRequest::default()
    };
    row!(
        table,
        "Fleets.ListRollouts",
        "-ddyyyy",
        fleets.list_rollouts,
        list()
    );
    let watch = || v1::WatchRolloutRequest {
        rollout: rollout.clone(),
        after_seq: 0,
    };
    row!(
        table,
        "Fleets.WatchRollout",
        "-nnyyyy",
        fleets.watch_rollout,
        watch()
    );
    let plan = || v1::PlanRolloutRequest {
        fleet: fleet(),
        ..v1::PlanRolloutRequest::default()
    };
    row!(
        table,
        "Fleets.PlanRollout",
        "-nnyyyy",
        fleets.plan_rollout,
        plan()
    );
    let steer = || v1::SteerRolloutRequest {
        rollout: rollout.clone(),
        what: "pause".into(),
        ..v1::SteerRolloutRequest::default()
    };
    row!(
        table,
        "Fleets.SteerRollout",
        "-nndyyy",
        fleets.steer_rollout,
        steer()
    );
    let freeze = || v1::FreezeRequest {
        fleet: fleet(),
        reason: "a holiday".into(),
        ..v1::FreezeRequest::default()
    };
    row!(table, "Fleets.Freeze", "-nndyyy", fleets.freeze, freeze());
    let reconcile = || v1::ReconcileRequest {
        fleet: fleet(),
        ..v1::ReconcileRequest::default()
    };
    row!(
        table,
        "Fleets.Reconcile",
        "-nndyyy",
        fleets.reconcile,
        reconcile()
    );
    let restart = || v1::RestartFleetRequest {
        fleet: fleet(),
        ..v1::RestartFleetRequest::default()
    };
    row!(
        table,
        "Fleets.RestartFleet",
        "-nndyyy",
        fleets.restart_fleet,
        restart()
    );
    diagnosis(table).await;
    let named = || v1::RunCommandRequest {
        fleet: fleet(),
        command: "migrate".into(),
        ..v1::RunCommandRequest::default()
    };
    row!(
        table,
        "Fleets.RunCommand",
        "-nndyyy",
        fleets.run_command,
        named()
    );
    let list = || v1::ListCommandsRequest { fleet: fleet() };
    row!(
        table,
        "Fleets.ListCommands",
        "-nnyyyy",
        fleets.list_commands,
        list()
    );
    // The ledger checks the role before it looks for the execution.
    let stop = || v1::CancelCommandRequest {
        fleet: fleet(),
        execution: "cmd-1".into(),
        ..v1::CancelCommandRequest::default()
    };
    row!(
        table,
        "Fleets.CancelCommand",
        "-nndnnn",
        fleets.cancel_command,
        stop()
    );
    let hooks = || v1::TailCommandLogRequest {
        of: rollout.clone(),
        ..v1::TailCommandLogRequest::default()
    };
    row!(
        table,
        "Fleets.TailCommandLog",
        "-nnyyyy",
        fleets.tail_command_log,
        hooks()
    );
    let abort = || v1::AbortRolloutRequest {
        rollout: rollout.clone(),
        ..v1::AbortRolloutRequest::default()
    };
    // It has brought nothing yet, so the first one ends it.
    row!(
        table,
        "Fleets.AbortRollout",
        "-nndynn",
        fleets.abort_rollout,
        abort()
    );
    let begin = || v1::BeginRolloutRequest {
        fleet: fleet(),
        version: "web:1".into(),
        ..v1::BeginRolloutRequest::default()
    };
    row!(
        table,
        "Fleets.BeginRollout",
        "-nndyyy",
        fleets.begin_rollout,
        begin()
    );
}

async fn diagnosis(table: &mut Table) {
    let fleet = || "web-prod".to_owned();
    let logs = || v1::TailFleetLogsRequest {
        fleet: fleet(),
        ..v1::TailFleetLogsRequest::default()
    };
    row!(
        table,
        "Diagnosis.TailFleetLogs",
        "-nnyyyy",
        diagnosis.tail_fleet_logs,
        logs()
    );
    let usage = || v1::GetFleetUsageRequest { fleet: fleet() };
    row!(
        table,
        "Diagnosis.GetFleetUsage",
        "-nnyyyy",
        diagnosis.get_fleet_usage,
        usage()
    );
    let overview = || v1::GetFleetOverviewRequest {
        fleet: fleet(),
        hours: 0,
    };
    row!(
        table,
        "Diagnosis.GetFleetOverview",
        "-nnyyyy",
        diagnosis.get_fleet_overview,
        overview()
    );
    let evidence = || v1::ListEvidenceRequest {
        fleet: fleet(),
        ..v1::ListEvidenceRequest::default()
    };
    row!(
        table,
        "Diagnosis.ListEvidence",
        "-nnyyyy",
        diagnosis.list_evidence,
        evidence()
    );
    let exec = || {
        tokio_stream::iter([v1::ExecInput {
            input: Some(v1::exec_input::Input::Open(v1::ExecRequest {
                fleet: fleet(),
                ..v1::ExecRequest::default()
            })),
        }])
    };
    row!(
        table,
        "Diagnosis.ExecCommand",
        "-nnddyy",
        diagnosis.exec_command,
        exec()
    );
}

async fn resources(table: &mut Table) {
    let apply = || v1::ApplyResourceRequest {
        document: FLEET.replace("count: 3", "count: 4"),
        expected_revision: -1,
        ..v1::ApplyResourceRequest::default()
    };
    row!(
        table,
        "Resources.ApplyResource",
        "-ddddyy",
        resources.apply_resource,
        apply()
    );
    // Everybody sees their own.
    let list = v1::ListResourcesRequest::default;
    row!(
        table,
        "Resources.ListResources",
        "-yyyyyy",
        resources.list_resources,
        list()
    );
    let members = || v1::ListTeamMembersRequest {
        team: "payments".into(),
    };
    row!(
        table,
        "Resources.ListTeamMembers",
        "-nnyyyy",
        resources.list_team_members,
        members()
    );
    let change = || v1::ChangeTeamMemberRequest {
        team: "payments".into(),
        user: "bob".into(),
        role: "viewer".into(),
        ..v1::ChangeTeamMemberRequest::default()
    };
    row!(
        table,
        "Resources.ChangeTeamMember",
        "-ddddyy",
        resources.change_team_member,
        change()
    );
    let prune = || v1::PruneResourceRequest {
        kind: "Fleet".into(),
        name: "web-prod".into(),
        team: "payments".into(),
        ..v1::PruneResourceRequest::default()
    };
    row!(
        table,
        "Resources.PruneResource",
        "-ddddyy",
        resources.prune_resource,
        prune()
    );
    let trial = || v1::TryResourcesRequest {
        documents: vec![FLEET.to_owned()],
        hold: false,
        deletions: vec![prune()],
    };
    row!(
        table,
        "Resources.TryResources",
        "-ddddyy",
        resources.try_resources,
        trial()
    );
    let set = || v1::SetSecretRequest {
        team: "payments".into(),
        name: "npm".into(),
        value: b"another".to_vec().into(),
        ..v1::SetSecretRequest::default()
    };
    row!(
        table,
        "Resources.SetSecret",
        "-ddddyy",
        resources.set_secret,
        set()
    );
    let list = || v1::ListSecretsRequest {
        team: "payments".into(),
        ..v1::ListSecretsRequest::default()
    };
    row!(
        table,
        "Resources.ListSecrets",
        "-ddyyyy",
        resources.list_secrets,
        list()
    );
    let usage = || v1::ListUsageRequest {
        team: "payments".into(),
        ..v1::ListUsageRequest::default()
    };
    row!(
        table,
        "Resources.ListUsage",
        "-ddyyyy",
        resources.list_usage,
        usage()
    );
    let test = || v1::TestNotificationsRequest {
        team: "payments".into(),
        rule: String::new(),
    };
    row!(
        table,
        "Resources.TestNotifications",
        "-ddddyy",
        resources.test_notifications,
        test()
    );
    let repository = "apiVersion: oast/v1\nkind: Repository\nname: site\nspec: { team: payments, url: /srv/site.git }\n";
    table.member.apply(repository).await.unwrap();
    let connect = || v1::ConnectRepositoryRequest {
        name: "site".into(),
        ..v1::ConnectRepositoryRequest::default()
    };
    row!(
        table,
        "Resources.ConnectRepository",
        "-nnddyy",
        resources.connect_repository,
        connect()
    );
    let delete = || v1::DeleteSecretRequest {
        team: "payments".into(),
        name: "npm".into(),
        ..v1::DeleteSecretRequest::default()
    };
    // The second one finds none.
    row!(
        table,
        "Resources.DeleteSecret",
        "-ddddyn",
        resources.delete_secret,
        delete()
    );
    let delete = || v1::DeleteResourceRequest {
        kind: "Fleet".into(),
        name: "web-prod".into(),
        ..v1::DeleteResourceRequest::default()
    };
    row!(
        table,
        "Resources.DeleteResource",
        "-nnddyy",
        resources.delete_resource,
        delete()
    );
    let rename = || v1::RenameTeamRequest {
        team: "payments".into(),
        new_name: "billing".into(),
        validate_only: true,
        ..v1::RenameTeamRequest::default()
    };
    row!(
        table,
        "Resources.RenameTeam",
        "-dddddy",
        resources.rename_team,
        rename()
    );
    let give = || v1::MoveResourceRequest {
        kind: "Repository".into(),
        name: "web".into(),
        to_team: "payments".into(),
        validate_only: true,
        ..v1::MoveResourceRequest::default()
    };
    row!(
        table,
        "Resources.MoveResource",
        "-dddddy",
        resources.move_resource,
        give()
    );
}

async fn operator(table: &mut Table) {
    let who = v1::WhoAmIRequest {};
    row!(table, "Operator.WhoAmI", "-yyyyyy", operator.who_am_i, who);
    let create = || v1::CreateTokenRequest {
        name: "new".into(),
        role: "viewer".into(),
        team: "payments".into(),
        ..v1::CreateTokenRequest::default()
    };
    row!(
        table,
        "Operator.CreateToken",
        "-ddddyy",
        operator.create_token,
        create()
    );
    let revoke = || v1::RevokeTokenRequest {
        name: "new".into(),
        force: false,
    };
    // The second one finds none.
    row!(
        table,
        "Operator.RevokeToken",
        "-ddddyn",
        operator.revoke_token,
        revoke()
    );
    // Those that the caller could revoke.
    let list = v1::ListTokensRequest {};
    row!(
        table,
        "Operator.ListTokens",
        "-dyddyy",
        operator.list_tokens,
        list
    );
    let users = v1::ListUsersRequest {};
    row!(
        table,
        "Operator.ListUsers",
        "-dddddy",
        operator.list_users,
        users
    );
    let release = v1::ReleaseUserRequest::default;
    row!(
        table,
        "Operator.ReleaseUser",
        "-dddddy",
        operator.release_user,
        release()
    );
    let audit = || v1::ListAuditRequest {
        team: "payments".into(),
        ..v1::ListAuditRequest::default()
    };
    row!(
        table,
        "Operator.ListAudit",
        "-ddddyy",
        operator.list_audit,
        audit()
    );
    let workers = v1::ListWorkersRequest::default;
    row!(
        table,
        "Operator.ListWorkers",
        "-dyyyyy",
        operator.list_workers,
        workers()
    );
    let peers = v1::ListPeersRequest::default;
    row!(
        table,
        "Operator.ListPeers",
        "-dyyyyy",
        operator.list_peers,
        peers()
    );
    let raft = v1::GetRaftStatusRequest::default;
    row!(
        table,
        "Operator.GetRaftStatus",
        "-dyyyyy",
        operator.get_raft_status,
        raft()
    );
    let version = v1::GetVersionRequest::default;
    row!(
        table,
        "Operator.GetVersion",
        "-dyyyyy",
        operator.get_version,
        version()
    );
    // What is the whole farm's.
    let remove = || v1::RemoveWorkerRequest {
        name: "w1".into(),
        ..v1::RemoveWorkerRequest::default()
    };
    row!(
        table,
        "Operator.RemoveWorker",
        "-dddddy",
        operator.remove_worker,
        remove()
    );
    let drain = || v1::DrainWorkerRequest {
        request_id: "drain".into(),
        name: "w9".into(),
        ..v1::DrainWorkerRequest::default()
    };
    row!(
        table,
        "Operator.DrainWorker",
        "-dddddn",
        operator.drain_worker,
        drain()
    );
    let reserve = || v1::ReserveWorkerRequest {
        name: "w1".into(),
        teams: vec!["payments".into()],
        ..v1::ReserveWorkerRequest::default()
    };
    row!(
        table,
        "Operator.ReserveWorker",
        "-dddddy",
        operator.reserve_worker,
        reserve()
    );
    let learners = v1::AddLearnersRequest::default;
    row!(
        table,
        "Operator.AddLearners",
        "-dddddy",
        operator.add_learners,
        learners()
    );
    let promote = v1::PromoteMemberRequest::default;
    row!(
        table,
        "Operator.PromoteMember",
        "-dddddy",
        operator.promote_member,
        promote()
    );
    let remove = v1::RemoveMemberRequest::default;
    row!(
        table,
        "Operator.RemoveMember",
        "-dddddy",
        operator.remove_member,
        remove()
    );
    let transfer = v1::TransferLeadershipRequest::default;
    row!(
        table,
        "Operator.TransferLeadership",
        "-dddddy",
        operator.transfer_leadership,
        transfer()
    );
    let snapshot = v1::SaveSnapshotRequest::default;
    row!(
        table,
        "Operator.SaveSnapshot",
        "-dddddy",
        operator.save_snapshot,
        snapshot()
    );
    let asked = v1::PlanBackupRequest::default;
    row!(
        table,
        "Operator.PlanBackup",
        "-dddddy",
        operator.plan_backup,
        asked()
    );
    let asked = v1::ReadBackupFileRequest::default;
    row!(
        table,
        "Operator.ReadBackupFile",
        "-dddddy",
        operator.read_backup_file,
        asked()
    );
    let asked = v1::RepairStoreObjectRequest::default;
    row!(
        table,
        "Operator.RepairStoreObject",
        "-dddddy",
        operator.repair_store_object,
        asked()
    );
    let asked = v1::RecordBackupRequest::default;
    row!(
        table,
        "Operator.RecordBackup",
        "-dddddy",
        operator.record_backup,
        asked()
    );
    let asked = v1::GetBackupStatusRequest::default;
    row!(
        table,
        "Operator.GetBackupStatus",
        "-dddddy",
        operator.get_backup_status,
        asked()
    );
    let keys = v1::GetKeysRequest::default;
    row!(
        table,
        "Operator.GetKeys",
        "-dyyyyy",
        operator.get_keys,
        keys()
    );
    let rotate = v1::RotateSigningKeyRequest::default;
    row!(
        table,
        "Operator.RotateSigningKey",
        "-dddddy",
        operator.rotate_signing_key,
        rotate()
    );
    let reencrypt = v1::ReencryptSecretsRequest::default;
    row!(
        table,
        "Operator.ReencryptSecrets",
        "-dddddy",
        operator.reencrypt_secrets,
        reencrypt()
    );
    let hold = v1::HoldVersionRequest::default;
    row!(
        table,
        "Operator.HoldVersion",
        "-dddddy",
        operator.hold_version,
        hold()
    );
    let store = v1::GetStoreStatusRequest::default;
    row!(
        table,
        "Operator.GetStoreStatus",
        "-dyyyyy",
        operator.get_store_status,
        store()
    );
    row!(
        table,
        "Operator.ListExports",
        "-dddddy",
        operator.list_exports,
        v1::ListExportsRequest {}
    );
    let forget = v1::ForgetExportRequest::default;
    row!(
        table,
        "Operator.ForgetExport",
        "-dddddy",
        operator.forget_export,
        forget()
    );
    let collect = v1::CollectStoreRequest::default;
    row!(
        table,
        "Operator.CollectStore",
        "-dddddy",
        operator.collect_store,
        collect()
    );
    let migrate = v1::MigrateStoreRequest::default;
    row!(
        table,
        "Operator.MigrateStore",
        "-dddddy",
        operator.migrate_store,
        migrate()
    );
    let cancel = v1::CancelStoreMigrationRequest::default;
    row!(
        table,
        "Operator.CancelStoreMigration",
        "-dddddy",
        operator.cancel_store_migration,
        cancel()
    );
    let migration = v1::GetStoreMigrationRequest::default;
    row!(
        table,
        "Operator.GetStoreMigration",
        "-dddddy",
        operator.get_store_migration,
        migration()
    );
    let check = v1::CheckStoreRequest::default;
    row!(
        table,
        "Operator.CheckStore",
        "-dddddy",
        operator.check_store,
        check()
    );
    let accept = v1::AcceptStoreRequest::default;
    row!(
        table,
        "Operator.AcceptStore",
        "-dddddy",
        operator.accept_store,
        accept()
    );
    // Needs the members' secret and no token.
    let init = v1::InitFarmRequest::default;
    row!(
        table,
        "Operator.InitFarm",
        "ddddddd",
        operator.init_farm,
        init()
    );
    let renew = v1::RenewIssuerRequest::default;
    row!(
        table,
        "Operator.RenewIssuer",
        "yyyyyyy",
        operator.renew_issuer,
        renew()
    );
    let recover = v1::RecoverAdminRequest::default;
    row!(
        table,
        "Operator.RecoverAdmin",
        "ddddddd",
        operator.recover_admin,
        recover()
    );
    let create = v1::CreateWorkerTokenRequest::default;
    row!(
        table,
        "WorkerTokens.CreateWorkerToken",
        "-dddddy",
        worker_tokens.create_worker_token,
        create()
    );
    let list = v1::ListWorkerTokensRequest {};
    row!(
        table,
        "WorkerTokens.ListWorkerTokens",
        "-dddddy",
        worker_tokens.list_worker_tokens,
        list
    );
    let revoke = v1::RevokeWorkerTokenRequest::default;
    row!(
        table,
        "WorkerTokens.RevokeWorkerToken",
        "-dddddn",
        worker_tokens.revoke_worker_token,
        revoke()
    );
}

/// Calls that need no token, and the one that ends it.
async fn sign_in(table: &mut Table) {
    // This farm has no provider, which everybody is told.
    let begin = v1::BeginSignInRequest::default;
    row!(
        table,
        "SignIn.BeginSignIn",
        "yyyyyyy",
        sign_in.begin_sign_in,
        begin()
    );
    let finish = v1::FinishSignInRequest::default;
    row!(
        table,
        "SignIn.FinishSignIn",
        "yyyyyyy",
        sign_in.finish_sign_in,
        finish()
    );
    // What counts is the token in the request.
    let exchange = v1::ExchangeTokenRequest::default;
    row!(
        table,
        "SignIn.ExchangeToken",
        "-------",
        sign_in.exchange_token,
        exchange()
    );
    let out = v1::SignOutRequest {};
    row!(table, "SignIn.SignOut", "-dyyyyy", sign_in.sign_out, out);
}

#[tokio::test(flavor = "multi_thread")]
async fn every_method_enforces_the_access_table() {
    let (mut table, run) = table().await;
    insights::add_rows(&mut table).await;
    runs(&mut table, &run).await;
    fleets(&mut table).await;
    images(&mut table).await;
    resources(&mut table).await;
    operator(&mut table).await;
    sign_in(&mut table).await;
    assert!(table.wrong.is_empty(), "{}", table.wrong.join("\n"));
    let seen: BTreeSet<String> = table
        .seen
        .iter()
        .map(|method| (*method).to_owned())
        .collect();
    let all = methods();
    let missing: Vec<_> = all.symmetric_difference(&seen).collect();
    assert!(missing.is_empty(), "no row for {missing:?}");
}

/// Every page by the same callers but the worker: nobody is sent to sign in, and what is another
/// team's is not there. A new page is in the list by itself.
#[tokio::test(flavor = "multi_thread")]
async fn every_page_requires_sign_in_and_hides_the_objects_of_other_teams() {
    let (table, run) = table().await;
    let get = v1::GetFleetRequest {
        fleet: "web-prod".into(),
    };
    let fleet = table.member.fleets(ADMIN).get_fleet(get).await.unwrap();
    let rollout = fleet.into_inner().active_rollout;
    let mut cookies = vec![String::new()];
    for token in &table.tokens[2..] {
        cookies.push(web::tests::sign_in(&table.member, token).await);
    }
    for path in PATHS
        .into_iter()
        .chain(["/runs/{id}/log", "/images/{name}/{number}/cyclonedx.json"])
        .chain(["/images/{team}/{name}", "/images/{team}/{name}/{number}"])
        .chain(["/images/{team}/{name}/{number}/cyclonedx.json"])
    {
        let id = if path.starts_with("/runs") {
            &run
        } else {
            &rollout
        };
        let name = if path.starts_with("/images") || path.starts_with("/pipelines") {
            "web"
        } else {
            "web-prod"
        };
        let place = path.replace("{id}", id).replace("{name}", name);
        let place = place.replace("{number}", "1").replace("{team}", "payments");
        let place = place.replace("{instance}", "a-0");
        let others = if path.contains('{') { 404 } else { 200 };
        let mut codes = Vec::new();
        for cookie in &cookies {
            // As through a proxy, where nothing is open.
            let headers = [("cookie", cookie.as_str()), ("x-forwarded-for", "10.0.0.9")];
            codes.push(http(&table.member, "GET", &place, &headers, "").await.0);
        }
        assert_eq!(codes, [303, others, 200, 200, 200, 200], "{path}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_activity_page_shows_audit_records_only_to_their_administrators() {
    let (table, _) = table().await;
    let mut shown = Vec::new();
    for token in &table.tokens[2..] {
        let cookie = web::tests::sign_in(&table.member, token).await;
        let page = http(
            &table.member,
            "GET",
            "/activity",
            &[("cookie", &cookie)],
            "",
        )
        .await;
        shown.push(format!("{page:?}").contains("set secret"));
    }
    assert_eq!(shown, [false, false, false, true, true]);
}
