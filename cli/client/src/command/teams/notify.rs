//! `oast notify`: tests a team's notification rules.

use oast_daemon::exit::ProcessExit;
use oast_proto::v1;

use crate::context::ConnectArgs;
use crate::fail::CliError;
use crate::json;
use crate::output::{OutputArgs, format_count, format_table, strip_control_sequences};

/// Test a team's notifications
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    command: NotifyCommand,
}

#[derive(Debug, clap::Subcommand)]
enum NotifyCommand {
    /// Send a sample message, and show whether it was accepted
    Test(TestArgs),
}

#[derive(Debug, clap::Args)]
struct TestArgs {
    /// Name of a rule in the Team's `notifications` [default: all]
    rule: Option<String>,
    #[command(flatten)]
    connect: ConnectArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// Runs `oast notify`.
pub fn run(args: &Args) -> anyhow::Result<ProcessExit> {
    let NotifyCommand::Test(args) = &args.command;
    crate::command::block_on(send_test_notification(args))
}

async fn send_test_notification(args: &TestArgs) -> anyhow::Result<ProcessExit> {
    let client = args.connect.client()?;
    let team = super::secret::team_of("rule", &args.connect, &client).await?;
    let request = v1::TestNotificationsRequest {
        team: team.clone(),
        rule: args.rule.clone().unwrap_or_default(),
    };
    let response = client
        .call(|member| {
            let request = request.clone();
            async move { member.resources().test_notifications(request).await }
        })
        .await?;
    if response.results.is_empty() {
        let error = CliError::failed(format!("team {team} has no notification rules"));
        let hint = "add `notifications` to its Team file, and apply the file";
        return Err(error.hint(hint).into());
    }
    let results = response.results.into_iter();
    let results: Vec<json::NotificationTest> = results.map(Into::into).collect();
    args.output.list(
        &results,
        |result| &result.rule,
        "",
        |results| {
            let rows = results.iter().map(|result| {
                let outcome = match result.error.as_str() {
                    "" => "sent".to_owned(),
                    error => format!("failed: {}", strip_control_sequences(error)),
                };
                [result.rule.clone(), result.medium.clone(), outcome]
            });
            format_table(["RULE", "TO", "RESULT"], rows)
        },
    )?;
    match results.iter().filter(|it| !it.error.is_empty()).count() {
        0 => Ok(ProcessExit::Ok),
        failed => Err(CliError::failed(format!("{} failed", format_count(failed, "rule"))).into()),
    }
}
