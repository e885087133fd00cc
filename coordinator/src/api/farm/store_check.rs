//! The operator call that finds missing and damaged objects, and words what to do about them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use oast_artifacts::StoreObject;
use oast_daemon::task;
use oast_daemon::telemetry::error_chain;
use oast_ledger::state::Ledger;
use oast_model::fleet::VersionRef;
use oast_model::principal::AccessVerb;
use oast_proto::v1::{CheckStoreRequest, CheckStoreResponse, StoreCheckFinding};
use tonic::Status;

use crate::api::auth::ApiCaller;
use crate::api::{OperatorApi, ResponseSender, ResponseStream, status};
use crate::git::process::{self, GitError};
use crate::shared_folder::repository_path;
use crate::store::check::{
    CheckDepth, CheckProgress, ObjectFault, ObjectFaults, StoreUser, find_faults, needed_artifacts,
};

/// The interval between messages that show progress.
const REPORT: Duration = Duration::from_secs(1);
/// The most objects that one finding names.
const OBJECTS_MAX: usize = 20;
/// The most faulty objects in one message.
const LISTED_MAX: usize = 1000;
/// The first remedy for any faulty object.
const REPAIR: &str = "run `oast operator backup repair DIR`";

impl OperatorApi {
    pub(super) async fn start_store_check(
        &self,
        caller: &ApiCaller,
        request: CheckStoreRequest,
    ) -> Result<ResponseStream<CheckStoreResponse>, Status> {
        caller.may(AccessVerb::Manage, None)?;
        // Fail before the stream opens, so that the client tries another member.
        self.farm.store().check().await?;
        let depth = match request.read_all {
            true => CheckDepth::Bytes,
            false => CheckDepth::Presence,
        };
        let api = self.clone();
        Ok(self.stream_to(
            caller,
            "check-objects",
            move |sender: ResponseSender<CheckStoreResponse>| async move {
                let progress = Arc::new(CheckProgress::default());
                // A client that has disconnected ends this task, so errors need no handling.
                let send = |finding: Option<StoreCheckFinding>, is_done: bool| {
                    sender.send(Ok(CheckStoreResponse {
                        objects: progress.objects.load(Ordering::Relaxed),
                        checked_objects: progress.checked.load(Ordering::Relaxed),
                        finding,
                        done: is_done,
                        faulty_objects: Vec::new(),
                    }))
                };
                let checking = task::run_holding((), api.findings(depth, Arc::clone(&progress)));
                let mut checking = std::pin::pin!(checking);
                let (findings, objects) = loop {
                    tokio::select! {
                        findings = &mut checking => break findings?,
                        () = api.farm.clock().sleep(REPORT) => drop(send(None, false).await),
                    }
                };
                for finding in findings {
                    let _ = send(Some(finding), false).await;
                }
                if request.list_objects {
                    for listed in Vec::from_iter(objects).chunks(LISTED_MAX) {
                        let message = CheckStoreResponse {
                            faulty_objects: listed.iter().map(|one| one.name()).collect(),
                            ..CheckStoreResponse::default()
                        };
                        let _ = sender.send(Ok(message)).await;
                    }
                }
                let _ = send(None, true).await;
                Ok(())
            },
        ))
    }

    async fn findings(
        &self,
        depth: CheckDepth,
        progress: Arc<CheckProgress>,
    ) -> Result<(Vec<StoreCheckFinding>, BTreeSet<StoreObject>), Status> {
        let (view, store) = (self.farm.read().await?, self.artifacts.clone());
        let checking = move || {
            let needs = needed_artifacts(&view);
            find_faults(&store, &needs, depth, &progress).map(|faults| (needs, faults))
        };
        let checked = self.on_store("check-objects", checking).await?;
        let (before, mut faults) = checked.map_err(|err| status::internal_error(&err))?;
        // A mount that has vanished meanwhile looks as if everything were missing.
        self.farm.store().check().await?;
        // What was deleted or replaced meanwhile may have been collected.
        let view = self.farm.read().await?;
        let needs = needed_artifacts(&view);
        faults.retain(|user, _| {
            let is_kept = |now: &Vec<_>| before[user].iter().all(|one| now.contains(one));
            needs.get(user).is_some_and(is_kept)
        });
        let mut findings = fleet_findings(&view, &faults);
        findings.extend(
            faults
                .iter()
                .map(|(user, faults)| store_check_finding(user, faults)),
        );
        if !view.hosts_repositories() {
            findings.extend(self.check_git_folder(&view, depth).await?);
        }
        let objects = faults.values().flat_map(BTreeMap::keys).copied().collect();
        Ok((findings, objects))
    }

    /// Has Git check the hosted repositories that are in a folder.
    async fn check_git_folder(
        &self,
        view: &Ledger,
        depth: CheckDepth,
    ) -> Result<Vec<StoreCheckFinding>, Status> {
        let (gate, mut findings) = (self.farm.git_folder(), Vec::new());
        for name in view.hosted_with_branches() {
            gate.check().await?;
            let mut git = process::git_command(&self.git_dir);
            git.env("GIT_DIR", repository_path(&self.git_dir, &name));
            let extent = match depth {
                CheckDepth::Presence => "--connectivity-only",
                CheckDepth::Bytes => "--full",
            };
            let arguments = ["fsck", "--no-dangling", "--no-progress", extent];
            match gate
                .unless_hanging(process::run_for_output(git, arguments))
                .await?
            {
                Ok(_) => {}
                Err(err @ GitError::Failed { .. }) => findings.push(StoreCheckFinding {
                    kind: "repository".to_owned(),
                    name,
                    problem: error_chain(&err).to_string(),
                    fix: "restore its directory from a backup, or delete the directory and push \
                         again"
                        .to_owned(),
                    ..StoreCheckFinding::default()
                }),
                Err(err) => return Err(status::internal_error(&err)),
            }
        }
        Ok(findings)
    }
}

fn store_check_finding(user: &StoreUser, faults: &ObjectFaults) -> StoreCheckFinding {
    let count = |kind: ObjectFault| faults.values().filter(|fault| **fault == kind).count() as u64;
    let (missing, damaged) = (count(ObjectFault::Missing), count(ObjectFault::Damaged));
    let fix = match user {
        StoreUser::Version(version) => format!(
            "{REPAIR}, or bake a new version with `--no-cache` and run `oast image delete {version}`"
        ),
        StoreUser::Repository(_) => {
            format!("{REPAIR}, or push a clone to a new hosted repository")
        }
        StoreUser::LfsObject { .. } => {
            format!("{REPAIR}, or run `git lfs push --all` in a clone that has the object")
        }
        StoreUser::Run(run) => format!("run `oast run cancel {run}`, and start it again"),
        StoreUser::Layer(_) => {
            format!(
                "{REPAIR}, or delete any version that uses it and run `oast operator store collect`"
            )
        }
    };
    let objects = faults.keys().take(OBJECTS_MAX);
    StoreCheckFinding {
        kind: user.kind().to_owned(),
        name: user.name(),
        missing,
        damaged,
        objects: objects.map(|object| object.name()).collect(),
        problem: format!("{missing} missing and {damaged} damaged objects"),
        fix,
    }
}

/// The fleets that run a faulty version, or would return to one.
fn fleet_findings(
    view: &Ledger,
    faults: &BTreeMap<StoreUser, ObjectFaults>,
) -> Vec<StoreCheckFinding> {
    let mut findings = Vec::new();
    for (name, fleet) in view.fleets().iter() {
        let target = fleet.target.as_ref().map(|target| &target.version);
        let running = [target, fleet.good.as_ref()].into_iter().flatten();
        let verb = fleet.restore.map_or("runs", |_| "may run");
        let uses = running.map(|version| (verb, version));
        let mut uses = uses.chain(fleet.previous_good.iter().map(|old| ("rolls back to", old)));
        let is_faulty =
            |version: &VersionRef| faults.contains_key(&StoreUser::Version(version.clone()));
        if let Some((verb, version)) = uses.find(|(_, version)| is_faulty(version)) {
            findings.push(StoreCheckFinding {
                kind: "fleet".to_owned(),
                name: name.to_string(),
                problem: format!("it {verb} {version}, so new instances may fail to start"),
                fix: format!("repair {version}, or roll out another version"),
                ..StoreCheckFinding::default()
            });
        }
    }
    findings
}
