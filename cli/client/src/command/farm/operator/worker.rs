//! `oast operator worker`: drains, removes and reserves workers.

use oast_daemon::exit::ProcessExit;
use oast_daemon::random;
use oast_proto::v1;

use crate::client::FarmClient;
use crate::context::ConnectArgs;
use crate::output::{DECLINED, OutputArgs, confirm_action, print_note};

/// List, drain, remove and reserve workers
#[derive(Debug, clap::Subcommand)]
pub enum WorkerAdminCommand {
    /// Remove a worker: reassign its tasks and reject its certificate
    Remove {
        /// Worker name
        name: String,
        /// Reason to record
        #[arg(long, default_value = "")]
        reason: String,
        /// Skip the confirmation
        #[arg(long)]
        yes: bool,
    },
    /// Readmit a removed worker
    Readmit {
        /// Worker name
        name: String,
    },
    /// List connected workers
    List,
    /// Stop assigning tasks to a worker before maintenance; running tasks continue
    Drain {
        /// Worker name
        name: String,
        /// Reason to record
        #[arg(long, default_value = "")]
        reason: String,
    },
    /// Resume assigning tasks to a drained worker
    Undrain {
        /// Worker name
        name: String,
    },
    /// Reserve a worker for specific teams; it does not need to have joined yet
    Reserve {
        /// Worker name, or the name of a worker fleet to reserve all its machines
        name: String,
        /// Teams to reserve it for
        #[arg(value_name = "TEAM", required_unless_present_any = ["everybody", "for_team"])]
        teams: Vec<String>,
        /// Deprecated way to specify a team
        #[arg(long, value_name = "TEAM", hide = true)]
        for_team: Vec<String>,
        /// Make the worker available to all teams again
        #[arg(long = "all-teams", alias = "everybody", conflicts_with_all = ["teams", "for_team"])]
        everybody: bool,
    },
}

/// Runs an `oast operator worker` subcommand.
pub async fn run(
    command: &WorkerAdminCommand,
    connect: &ConnectArgs,
    output: OutputArgs,
) -> anyhow::Result<ProcessExit> {
    let client = connect.client()?;
    let (name, reason, readmit) = match command {
        WorkerAdminCommand::Remove { name, reason, yes } => {
            let question = format!("Remove worker {name}?");
            if !confirm_action(&question, *yes)? {
                return Ok(DECLINED);
            }
            (name, reason.as_str(), false)
        }
        WorkerAdminCommand::Readmit { name } => (name, "", true),
        WorkerAdminCommand::List => {
            return crate::command::workers::worker::list_workers(connect, output).await;
        }
        WorkerAdminCommand::Drain { name, reason } => {
            return drain_worker(&client, name, Some(reason)).await;
        }
        WorkerAdminCommand::Undrain { name } => return drain_worker(&client, name, None).await,
        WorkerAdminCommand::Reserve {
            name,
            teams,
            for_team,
            ..
        } => {
            let teams = [teams.as_slice(), for_team.as_slice()].concat();
            return reserve_worker(&client, name, &teams).await;
        }
    };
    let request = v1::RemoveWorkerRequest {
        request_id: random::request_id(),
        name: name.clone(),
        reason: reason.to_owned(),
        readmit,
    };
    client
        .call(|member| {
            let request = request.clone();
            async move { member.operator().remove_worker(request).await }
        })
        .await?;
    print_note(match readmit {
        true => format!("Readmitted worker {name}."),
        false => {
            format!("Worker {name} was removed. To readmit it: oast operator worker readmit {name}")
        }
    });
    Ok(ProcessExit::Ok)
}

async fn reserve_worker(
    client: &FarmClient,
    name: &str,
    teams: &[String],
) -> anyhow::Result<ProcessExit> {
    let request = v1::ReserveWorkerRequest {
        request_id: random::request_id(),
        name: name.to_owned(),
        teams: teams.to_vec(),
    };
    let reserved = client.call(|member| {
        let request = request.clone();
        async move { member.operator().reserve_worker(request).await }
    });
    reserved.await?;
    print_note(match teams {
        [] => format!("Worker {name} is available to all teams."),
        teams => format!("Worker {name} is reserved for {}.", teams.join(", ")),
    });
    Ok(ProcessExit::Ok)
}

async fn drain_worker(
    client: &FarmClient,
    name: &str,
    reason: Option<&str>,
) -> anyhow::Result<ProcessExit> {
    let request = v1::DrainWorkerRequest {
        request_id: random::request_id(),
        name: name.to_owned(),
        reason: reason.unwrap_or_default().to_owned(),
        undrain: reason.is_none(),
    };
    client
        .call(|member| {
            let request = request.clone();
            async move { member.operator().drain_worker(request).await }
        })
        .await?;
    print_note(match reason {
        Some(_) => format!(
            "Worker {name} is draining. Run `oast worker list` to see its remaining tasks. To \
             resume: oast operator worker undrain {name}"
        ),
        None => format!("Worker {name} is accepting tasks again."),
    });
    Ok(ProcessExit::Ok)
}
