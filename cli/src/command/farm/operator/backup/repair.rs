//! `oast operator backup repair`.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use oast_artifacts::StoreObject;
use oast_client::client::FarmClient;
use oast_client::command::farm::operator::backup::repair::Args;
use oast_client::command::farm::operator::store::check;
use oast_client::context::ConnectArgs;
use oast_client::fail::CliError;
use oast_client::output::{
    OutputArgs, OutputFormat, format_bytes, format_count, print_note, strip_control_sequences,
};
use oast_coordinator::backup::{BackupDirectory, FarmBackupError, RepairTarget, repair};
use oast_daemon::exit::ProcessExit;
use oast_proto::v1;
use serde_json::json;
use tokio::runtime::Handle;
use tonic::Status;

use super::report::{note_gaps, with_progress};

pub(super) async fn run(
    args: &Args,
    connect: &ConnectArgs,
    output: OutputArgs,
) -> anyhow::Result<ProcessExit> {
    let directory = BackupDirectory::open(&args.dir)?;
    let farm = Arc::new(RepairedFarm {
        client: connect.client()?,
        runtime: Handle::current(),
        read_all: args.read_all,
        findings: Mutex::default(),
    });
    let target = Arc::clone(&farm);
    let repairing = with_progress("Repairing", output, move |progress| {
        repair(&directory, &*target, progress)
    });
    let outcome = repairing.await?;
    let findings = farm.findings().clone();
    let value = json!({
        "repairedObjects": outcome.objects,
        "repairedBytes": outcome.bytes,
        "problems": outcome.gaps,
        "unreadBackups": outcome.unread,
        "findings": check::to_json(&findings),
    });
    let verdict = if findings.is_empty() { "ok" } else { "faulty" };
    output.one(verdict, &value, || {
        let number = usize::try_from(outcome.objects).unwrap_or(usize::MAX);
        let (objects, size) = (format_count(number, "object"), format_bytes(outcome.bytes));
        let left = check::format_findings(&findings, output.format == OutputFormat::Wide);
        format!("Restored {objects}, {size}.\n{left}")
    })?;
    if output.is_text() {
        for problem in &outcome.unread {
            print_note(format!(
                "Skipped a backup: {}",
                strip_control_sequences(problem)
            ));
        }
        note_gaps(&outcome.gaps);
    }
    if findings.is_empty() {
        return Ok(ProcessExit::Ok);
    }
    let hint = "try another backup directory, or use the alternative fix listed for each finding";
    Err(CliError::failed("the store is still damaged")
        .hint(hint)
        .into())
}

/// Its calls come from other threads than the one that drives the runtime.
struct RepairedFarm {
    client: FarmClient,
    runtime: Handle,
    read_all: bool,
    /// Those of the newest check.
    findings: Mutex<Vec<v1::StoreCheckFinding>>,
}

impl RepairedFarm {
    fn findings(&self) -> MutexGuard<'_, Vec<v1::StoreCheckFinding>> {
        self.findings.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn send(&self, request: v1::RepairStoreObjectRequest) -> Result<Vec<String>, Status> {
        let opened = self.client.open(|member| {
            let request = request.clone();
            async move { member.operator().repair_store_object(request).await }
        });
        let (mut stream, _) = opened.await?;
        let answer = stream.message().await?;
        Ok(answer
            .ok_or_else(|| Status::aborted(check::STOPPED))?
            .lacking)
    }
}

impl RepairTarget for RepairedFarm {
    fn faulty_objects(&self) -> Result<Vec<StoreObject>, FarmBackupError> {
        let request = v1::CheckStoreRequest {
            read_all: self.read_all,
            list_objects: true,
        };
        let checked = self
            .runtime
            .block_on(check::request_store_check(&self.client, request));
        let checked = checked.map_err(FarmBackupError::Farm)?;
        *self.findings() = checked.findings;
        parse_objects(&checked.faulty_objects)
    }

    fn put(&self, object: StoreObject, file: &[u8]) -> Result<Vec<StoreObject>, FarmBackupError> {
        let (name, data) = (object.name(), file.to_vec().into());
        let sending = self.send(v1::RepairStoreObjectRequest { name, data });
        parse_objects(
            &self
                .runtime
                .block_on(sending)
                .map_err(FarmBackupError::Farm)?,
        )
    }
}

fn parse_objects(names: &[String]) -> Result<Vec<StoreObject>, FarmBackupError> {
    let parse = |name: &String| {
        StoreObject::from_name(name).ok_or_else(|| {
            FarmBackupError::Refused(format!(
                "the farm reported an unknown object, {name:?}; use the same version of `oast` as \
                 the farm"
            ))
        })
    };
    names.iter().map(parse).collect()
}
