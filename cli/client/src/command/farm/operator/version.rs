//! `oast operator version`: inspects and controls the cluster version.

use oast_daemon::exit::ProcessExit;
use oast_daemon::random;
use oast_proto::v1;

use crate::context::ConnectArgs;
use crate::json;
use crate::output::{OutputArgs, format_table, print_note};

#[derive(Clone, Copy, Debug, clap::Subcommand)]
pub enum VersionCommand {
    /// Show the cluster version and what each member supports
    Show,
    /// Hold the cluster version during an upgrade, so that a downgrade stays possible
    Hold,
    /// Raise the cluster version as soon as every member supports it; this cannot be undone
    Finalize,
}

pub async fn run(
    command: VersionCommand,
    connect: &ConnectArgs,
    output: OutputArgs,
) -> anyhow::Result<ProcessExit> {
    let client = connect.client()?;
    let request_id = random::request_id();
    let farm_version = client
        .call(|member| {
            let request_id = request_id.clone();
            async move {
                let hold_state = match command {
                    VersionCommand::Show => {
                        return member
                            .operator()
                            .get_version(v1::GetVersionRequest {})
                            .await;
                    }
                    VersionCommand::Hold => true,
                    VersionCommand::Finalize => false,
                };
                let request = v1::HoldVersionRequest {
                    request_id,
                    held: hold_state,
                };
                member.operator().hold_version(request).await
            }
        })
        .await?;
    let farm_version = json::FarmVersion::from(farm_version);
    output.one(&farm_version.version.to_string(), &farm_version, || {
        let rows = farm_version.members.iter().map(|member| {
            let supported = match member.supported {
                0 => "unknown".to_owned(),
                supported => supported.to_string(),
            };
            [member.member.to_string(), supported]
        });
        let hold_state = if farm_version.held { ", held" } else { "" };
        format!(
            "{}\ncluster version {}{hold_state}\n",
            format_table(["MEMBER", "SUPPORTS"], rows),
            farm_version.version
        )
    })?;
    if output.is_text() && farm_version.held && farm_version.next > farm_version.version {
        print_note(format!(
            "Every member supports {}. To make the upgrade permanent: oast operator version finalize",
            farm_version.next
        ));
    }
    Ok(ProcessExit::Ok)
}
