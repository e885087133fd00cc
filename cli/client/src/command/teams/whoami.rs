//! `oast whoami`: shows the caller's identity.

use oast_daemon::exit::ProcessExit;
use oast_proto::v1;

use crate::context::ConnectArgs;
use crate::json;
use crate::output::{OutputArgs, format_facts};

/// Show your identity and role
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    connect: ConnectArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// Runs `oast whoami`.
pub fn run(args: &Args) -> anyhow::Result<ProcessExit> {
    crate::command::block_on(async {
        let client = args.connect.client()?;
        let identity = client
            .call(|member| async move { member.operator().who_am_i(v1::WhoAmIRequest {}).await })
            .await?;
        let identity = json::Identity::from(identity);
        args.output.one(&identity.name, &identity, || {
            let place = |team: &str| match team {
                "" => "all teams".to_owned(),
                team => team.to_owned(),
            };
            let more = identity.grants.iter().skip(1);
            let more: Vec<String> = more
                .map(|grant| format!("{} of {}", grant.role, place(&grant.team)))
                .collect();
            format_facts(&[
                ("Name", identity.name.clone()),
                ("Role", identity.role.clone()),
                ("Team", place(&identity.team)),
                ("Also", more.join(", ")),
                ("Farm", identity.farm.clone()),
                ("Version", identity.version.clone()),
                ("Members", client.addresses().join(", ")),
            ])
        })?;
        Ok(ProcessExit::Ok)
    })
}
