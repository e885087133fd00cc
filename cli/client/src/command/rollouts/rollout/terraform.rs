//! `oast rollout terraform`: rolls a version out to scale sets managed by the user's Terraform.

use std::path::PathBuf;

use oast_daemon::exit::ProcessExit;
use oast_model::units::TimeSpan;
use oast_proto::v1;

use crate::context::ConnectArgs;
use crate::fail::CliError;
use crate::output::{
    DECLINED, OutputArgs, confirm_action, format_table, inline_text, print_note,
    strip_control_sequences,
};
use crate::terraform::TerraformRunner;

/// Arguments of `oast rollout terraform`.
#[derive(Debug, clap::Args)]
pub struct TerraformArgs {
    /// Target version: web (the newest), web:3 or web@channel
    #[arg(value_name = "VERSION")]
    version: String,
    /// Initialized Terraform working directory
    #[arg(long, value_name = "DIR", default_value = ".")]
    dir: PathBuf,
    /// Terraform variable that receives the version number
    #[arg(long, value_name = "NAME", default_value = "image_version")]
    variable: String,
    /// Terraform executable
    #[arg(long, value_name = "FILE", default_value = "terraform")]
    program: PathBuf,
    /// How long to wait for the state lock; it is never force-unlocked
    #[arg(long, value_name = "TIME", default_value = "10m")]
    lock_timeout: TimeSpan,
    /// Only show what would change
    #[arg(long, alias = "plan")]
    dry_run: bool,
    /// Skip the confirmation
    #[arg(long)]
    yes: bool,
}

/// Creates and shows a plan, asks for confirmation, and applies exactly that plan.
pub async fn run(
    connect: &ConnectArgs,
    output: OutputArgs,
    args: &TerraformArgs,
) -> anyhow::Result<ProcessExit> {
    let client = connect.client()?;
    let version = client
        .call(|member| {
            let version = args.version.clone();
            async move {
                member
                    .images()
                    .get_image_version(v1::GetImageVersionRequest {
                        version,
                        without_packages: true,
                    })
                    .await
            }
        })
        .await?;
    if let Some(revoked) = &version.revoked {
        let message = format!(
            "{} was revoked by {}: {}",
            version.version,
            revoked.by,
            inline_text(&revoked.reason)
        );
        return Err(CliError::failed(message)
            .hint("run `oast image list` to see the versions")
            .into());
    }
    let number = version.version.rsplit(':').next().unwrap_or_default();
    let terraform = TerraformRunner {
        program: args.program.clone(),
        folder: args.dir.clone(),
        variables: vec![(args.variable.clone(), number.to_owned())],
        patience: args.lock_timeout.duration(),
    };
    // The plan contains every variable's value, so keep it private and delete it afterwards.
    let folder = tempfile::Builder::new().prefix("oast-plan-").tempdir()?;
    let file = folder.path().join("plan");
    let mut tell = |line: &str| print_note(line);
    let changes = terraform.plan(&file, &mut tell)?;
    let rows = changes.iter().map(|change| {
        [
            change.actions.join(", "),
            strip_control_sequences(&change.address),
        ]
    });
    let text = match changes.is_empty() {
        true => format!("Nothing to change for {}.\n", version.version),
        false => format_table(["ACTION", "RESOURCE"], rows),
    };
    output.one(&version.version, &changes, || text)?;
    if changes.is_empty() || args.dry_run {
        return Ok(ProcessExit::Ok);
    }
    let question = format!("Apply this plan for {}?", version.version);
    if !confirm_action(&question, args.yes)? {
        return Ok(DECLINED);
    }
    print_note(terraform.apply(&file, &mut tell)?);
    Ok(ProcessExit::Ok)
}
