//! `oast secret`: manages write-only secrets for steps and for fleets.
//!
//! Values come only from standard input or a file, because command lines appear in shell history and
//! process lists. On a terminal, echo is disabled.

mod dotenv;
mod import;
mod piped;

use std::collections::BTreeSet;
use std::fmt;
use std::io::{self, IsTerminal, Read, Write};
use std::path::PathBuf;

use oast_daemon::exit::ProcessExit;
use oast_daemon::random;
use oast_daemon::secret::Secret;
use oast_model::names::{FleetName, SecretName};
use oast_model::reason::released::reads_as_missing_secret;
use oast_model::resource::NO_STEP_BRANCH;
use oast_proto::v1;
use piped::without_line_break;

use crate::client::FarmClient;
use crate::command::block_on;
use crate::command::rollouts::rollout::control::request_plan;
use crate::context::ConnectArgs;
use crate::fail::CliError;
use crate::json;
use crate::output::{
    DECLINED, OutputArgs, confirm_action, format_table, format_time_ago, print_note,
    strip_control_sequences,
};
use crate::terminal::EchoGuard;

/// Maximum size of a value. The farm enforces its own, lower limit.
const VALUE_MAX: u64 = 1 << 20;

/// Manage secrets for steps, repositories and fleets
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    command: SecretCommand,
    /// Use this fleet's secrets instead of the team's; only its instances receive them
    #[arg(long, global = true, value_name = "FLEET")]
    fleet: Option<FleetName>,
    #[command(flatten)]
    connect: ConnectArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Debug, clap::Subcommand)]
enum SecretCommand {
    /// Set a secret from standard input; a trailing newline is removed
    Set {
        /// Secret name
        name: SecretName,
        /// Restrict to runs of these branches (no uploads); same syntax as a repository's
        /// `branches`, or tag:GLOB [default: unchanged; new secrets are unrestricted]
        #[arg(long = "branch", value_name = "PATTERN")]
        branches: Vec<String>,
        /// Remove the branch restriction
        #[arg(long, conflicts_with = "branches")]
        any_branch: bool,
        /// Restrict it to runs of this pipeline, which excludes uploads [default: unchanged]
        #[arg(long = "pipeline", value_name = "[REPOSITORY/]NAME")]
        pipelines: Vec<String>,
        /// Remove the pipeline restriction
        #[arg(long, conflicts_with = "pipelines")]
        any_pipeline: bool,
        /// Also give it to pull requests, except those from forks [default: unchanged; off for new
        /// secrets]
        #[arg(long)]
        pull_requests: bool,
        /// Withhold it from pull requests
        #[arg(long, conflicts_with = "pull_requests")]
        no_pull_requests: bool,
        /// Store a piped value byte for byte, with the trailing newline that key files require
        #[arg(long)]
        keep_newline: bool,
    },
    /// Store the variables of a .env file as a fleet's secrets, and print its settings
    Import {
        /// The file, or - for standard input
        file: PathBuf,
    },
    /// Delete a secret that no repository or release uses
    Delete {
        /// Secret name
        name: SecretName,
        /// Skip the confirmation
        #[arg(long)]
        yes: bool,
    },
    /// List the names, versions and ages of a team's secrets
    List,
}

/// Sets, imports, deletes or lists secrets.
pub fn run(args: &Args) -> anyhow::Result<ProcessExit> {
    let (connect, output) = (&args.connect, args.output);
    let fleet = args.fleet.as_ref();
    match &args.command {
        SecretCommand::Set {
            name,
            branches,
            any_branch,
            pipelines,
            any_pipeline,
            pull_requests,
            no_pull_requests,
            keep_newline,
        } => {
            let limit = (*any_branch || !branches.is_empty()).then(|| v1::Branches {
                patterns: branches.clone(),
            });
            let pipelines = (*any_pipeline || !pipelines.is_empty()).then(|| v1::SecretPipelines {
                names: pipelines.clone(),
            });
            let pull_requests =
                (*pull_requests || *no_pull_requests).then_some(v1::SecretPullRequests {
                    allowed: *pull_requests,
                });
            if fleet.is_some()
                && (limit.is_some() || pipelines.is_some() || pull_requests.is_some())
            {
                let why = "fleet secrets are never passed to steps, so branch, pipeline and pull \
                    request options do not apply";
                return Err(CliError::usage(why).into());
            }
            block_on(set_secret(
                connect,
                output,
                fleet,
                name,
                SecretReceivers {
                    limit,
                    pipelines,
                    pull_requests,
                },
                *keep_newline,
            ))
        }
        SecretCommand::Import { file } => {
            block_on(import::import_secrets(connect, output, fleet, file))
        }
        SecretCommand::Delete { name, yes } => block_on(delete_secret(connect, fleet, name, *yes)),
        SecretCommand::List => block_on(list_secrets(connect, output, fleet)),
    }
}

/// The team or the fleet that has a secret. The other name is empty.
#[derive(Clone, Debug, Default)]
struct SecretOwner {
    team: String,
    fleet: String,
}

impl SecretOwner {
    async fn find(
        connect: &ConnectArgs,
        client: &FarmClient,
        fleet: Option<&FleetName>,
    ) -> anyhow::Result<SecretOwner> {
        let mut owner = SecretOwner::default();
        match fleet {
            Some(fleet) => owner.fleet = fleet.to_string(),
            None => owner.team = team_of("secret", connect, client).await?,
        }
        Ok(owner)
    }
}

impl fmt::Display for SecretOwner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.fleet.as_str() {
            "" => write!(f, "team {}", self.team),
            fleet => write!(f, "fleet {fleet}"),
        }
    }
}

/// The runs that receive a secret. An absent rule stays as it is.
struct SecretReceivers {
    limit: Option<v1::Branches>,
    pipelines: Option<v1::SecretPipelines>,
    pull_requests: Option<v1::SecretPullRequests>,
}

async fn set_secret(
    connect: &ConnectArgs,
    output: OutputArgs,
    fleet: Option<&FleetName>,
    name: &SecretName,
    receivers: SecretReceivers,
    keep_newline: bool,
) -> anyhow::Result<ProcessExit> {
    let SecretReceivers {
        limit,
        pipelines,
        pull_requests,
    } = receivers;
    // Check that a farm is configured before prompting for the secret.
    let client = connect.client()?;
    let owner = SecretOwner::find(connect, &client, fleet).await?;
    let value = if io::stdin().is_terminal() {
        prompt_for_secret(&format!("Value of {name} for {owner} (hidden): "))?
    } else {
        read_piped_secret(io::stdin().lock(), keep_newline)?
    };
    if value.expose().is_empty() {
        let team = connect.explicit_team();
        let scope = scope_flags(fleet, team.as_deref(), limit.as_ref(), pipelines.as_ref());
        let hint = format!(
            "pipe the value in, for example `pass show {name} | oast secret set {name}{scope}`"
        );
        return Err(CliError::usage("the value is empty").hint(hint).into());
    }
    let request_id = random::request_id();
    let secret = client
        .call(|member| {
            let request = v1::SetSecretRequest {
                request_id: request_id.clone(),
                team: owner.team.clone(),
                fleet: owner.fleet.clone(),
                name: name.to_string(),
                value: value.expose().clone().into(),
                branches: limit.clone(),
                pipelines: pipelines.clone(),
                pull_requests,
            };
            async move { member.resources().set_secret(request).await }
        })
        .await?;
    let secret = json::Secret::from(secret);
    output.one(&secret.name, &secret, || {
        format!(
            "secret {} of {owner} is at version {}\n",
            secret.name, secret.version
        )
    })?;
    if let Some(advice) = restart_advice(&secret) {
        print_note(advice);
    }
    Ok(ProcessExit::Ok)
}

/// The flags that limit who receives a secret, so that a suggested command does not widen that.
fn scope_flags(
    fleet: Option<&FleetName>,
    team: Option<&str>,
    limit: Option<&v1::Branches>,
    pipelines: Option<&v1::SecretPipelines>,
) -> String {
    let mut flags = Vec::new();
    flags.extend(fleet.map(|fleet| format!(" --fleet {fleet}")));
    flags.extend(team.map(|team| format!(" --team {team}")));
    for pattern in limit.into_iter().flat_map(|limit| &limit.patterns) {
        flags.push(format!(" --branch '{}'", pattern.replace('\'', r"'\''")));
    }
    for name in pipelines.into_iter().flat_map(|limit| &limit.names) {
        flags.push(format!(" --pipeline {name}"));
    }
    flags.concat()
}

/// Names the fleet that runs an older version of the secret.
fn restart_advice(secret: &json::Secret) -> Option<String> {
    let (fleet, name, running) = (&secret.fleet, &secret.name, secret.running_version);
    (running != 0 && running != secret.version).then(|| {
        format!(
            "Fleet {fleet} is outdated: it runs version {running} of {name}. To roll out the new one: oast fleet restart {fleet}"
        )
    })
}

async fn delete_secret(
    connect: &ConnectArgs,
    fleet: Option<&FleetName>,
    name: &SecretName,
    yes: bool,
) -> anyhow::Result<ProcessExit> {
    let client = connect.client()?;
    let owner = SecretOwner::find(connect, &client, fleet).await?;
    let risk = fleet.map_or(
        "",
        |_| " You will no longer be able to restore earlier releases that use it.",
    );
    if !confirm_action(&format!("Delete secret {name} of {owner}?{risk}"), yes)? {
        return Ok(DECLINED);
    }
    let request = v1::DeleteSecretRequest {
        request_id: random::request_id(),
        team: owner.team,
        fleet: owner.fleet,
        name: name.to_string(),
    };
    client
        .call(|member| {
            let request = request.clone();
            async move { member.resources().delete_secret(request).await }
        })
        .await?;
    print_note(format!("Secret {name} was deleted."));
    if let Some(fleet) = fleet {
        // Without a version, this plans a rollback. It fails if there is nothing to return to.
        let request = v1::PlanRolloutRequest {
            fleet: fleet.to_string(),
            ..v1::PlanRolloutRequest::default()
        };
        let plan = request_plan(&client, request).await.unwrap_or_default();
        if let Some(warning) = rollback_warning(&plan) {
            print_note(warning);
        }
    }
    Ok(ProcessExit::Ok)
}

/// Warns if the problem of a rollback's plan is a deleted secret.
fn rollback_warning(plan: &v1::RolloutPlan) -> Option<String> {
    let lacks_secret = plan
        .lacks_secret
        .unwrap_or_else(|| reads_as_missing_secret(&plan.problem));
    lacks_secret.then(|| {
        format!(
            "warning: a rollback would fail now: {}",
            strip_control_sequences(&plan.problem)
        )
    })
}

/// The configured team, or else the only one that the caller has.
pub(crate) async fn team_of(
    object: &str,
    connect: &ConnectArgs,
    client: &FarmClient,
) -> anyhow::Result<String> {
    if let Some(team) = connect.team()? {
        return Ok(team);
    }
    let who = client
        .call(|member| async move { member.operator().who_am_i(v1::WhoAmIRequest {}).await })
        .await?;
    let mut teams = own_teams(who);
    if teams.is_empty() {
        let call = client.call(|member| async move {
            let kind = "Team".to_owned();
            let request = v1::ListResourcesRequest { kind };
            member.resources().list_resources(request).await
        });
        teams.extend(call.await?.resources.into_iter().map(|team| team.name));
    }
    match <[String; 1]>::try_from(Vec::from_iter(teams)) {
        Ok([team]) => Ok(team),
        Err(teams) => {
            let message = match teams.as_slice() {
                [] => format!("a {object} must belong to a team, but the farm has no teams"),
                teams => format!("choose a team for the {object}: {}", teams.join(", ")),
            };
            Err(CliError::usage(message)
                .hint("pass --team TEAM, or set OAST_TEAM")
                .into())
        }
    }
}

/// The teams in which the caller has a role. Empty for a farm administrator, who has all of them.
fn own_teams(who: v1::Identity) -> BTreeSet<String> {
    let grants = who.grants.into_iter().map(|grant| (grant.role, grant.team));
    let mut teams = BTreeSet::new();
    for (role, team) in grants.chain([(who.role, who.team)]) {
        if !team.is_empty() {
            teams.insert(team);
        } else if role == "admin" {
            return BTreeSet::new();
        }
    }
    teams
}

pub(crate) fn read_piped_secret(
    input: impl Read,
    keep_newline: bool,
) -> anyhow::Result<Secret<Vec<u8>>> {
    let mut value = Vec::new();
    input.take(VALUE_MAX + 1).read_to_end(&mut value)?;
    if value.len() as u64 > VALUE_MAX {
        return Err(CliError::usage(format!("a secret can be at most {VALUE_MAX} bytes")).into());
    }
    let (value, note) = piped::stored_value(value, keep_newline);
    if let Some(note) = note {
        print_note(note);
    }
    Ok(Secret::new(value))
}

pub(crate) fn prompt_for_secret(question: &str) -> anyhow::Result<Secret<Vec<u8>>> {
    let mut err = io::stderr().lock();
    write!(err, "{question}")?;
    err.flush()?;
    let quiet = EchoGuard::new()?;
    let mut line = String::new();
    io::stdin().read_line(&mut line)?;
    drop(quiet);
    print_note("");
    Ok(Secret::new(without_line_break(line.into_bytes())))
}

/// Lists the secrets of a fleet, or of a team and all its fleets.
pub async fn list_secrets(
    connect: &ConnectArgs,
    output: OutputArgs,
    fleet: Option<&FleetName>,
) -> anyhow::Result<ProcessExit> {
    let client = connect.client()?;
    let owner = SecretOwner::find(connect, &client, fleet).await?;
    let response = client
        .call(|member| {
            let SecretOwner { team, fleet } = owner.clone();
            async move {
                member
                    .resources()
                    .list_secrets(v1::ListSecretsRequest { team, fleet })
                    .await
            }
        })
        .await?;
    let secrets = response.secrets.into_iter().chain(response.fleet_secrets);
    let secrets: Vec<_> = secrets.map(json::Secret::from).collect();
    let empty = match fleet {
        Some(fleet) => format!(
            "Fleet {fleet} has no secrets. Store one with `oast secret set NAME --fleet {fleet}`."
        ),
        None => format!(
            "Team {} has no secrets. Store one with `oast secret set NAME`.",
            owner.team
        ),
    };
    output.list(
        &secrets,
        |secret| &secret.name,
        &empty,
        |secrets| {
            let rows = secrets.iter().map(|secret| {
                [
                    secret.name.clone(),
                    secret.version.to_string(),
                    format_time_ago(secret.set_at_ms),
                    secret.set_by.clone(),
                    describe_scope(secret),
                ]
            });
            format_table(["SECRET", "VERSION", "SET", "BY", "FOR"], rows)
        },
    )?;
    for secret in secrets.iter().filter(|secret| !secret.problem.is_empty()) {
        let (name, why) = (&secret.name, strip_control_sequences(&secret.problem));
        print_note(format!("warning: secret {name} cannot be used: {why}"));
    }
    for advice in secrets.iter().filter_map(restart_advice) {
        print_note(advice);
    }
    for line in response.vaults.iter().flat_map(describe_vault) {
        print_note(strip_control_sequences(&line));
    }
    Ok(ProcessExit::Ok)
}

/// The last sync with a key vault, and what it left out.
fn describe_vault(sync: &v1::KeyVaultSync) -> Vec<String> {
    let vault = &sync.vault;
    let mut lines = vec![match sync.synced_at_ms {
        0 => format!("Key vault {vault} has never been synchronized."),
        at => format!(
            "Last recorded sync with key vault {vault}: {}.",
            format_time_ago(at)
        ),
    }];
    if !sync.error.is_empty() {
        lines.push(format!("warning: the sync is failing: {}", sync.error));
    }
    let skipped = sync.skipped.iter();
    lines.extend(skipped.map(|why| format!("warning: not mirrored: {why}")));
    let more = sync.skipped_count.saturating_sub(sync.skipped.len() as u64);
    if more > 0 {
        lines.push(format!(
            "warning: {more} more secrets are not mirrored; see the leader's log"
        ));
    }
    lines
}

/// Describes which runs receive a secret.
fn describe_scope(secret: &json::Secret) -> String {
    if !secret.fleet.is_empty() {
        return format!("fleet {}, no steps", secret.fleet);
    }
    if !secret.notification_rule.is_empty() && secret.repository.is_empty() {
        return format!("notification rule {}, no steps", secret.notification_rule);
    }
    let pipelines = match secret.pipelines.as_slice() {
        [] => String::new(),
        names => format!(" in pipeline {}", names.join(", ")),
    };
    let pulls = if secret.pull_requests {
        " and pull requests"
    } else {
        ""
    };
    match (secret.repository.as_str(), secret.branches.as_slice()) {
        ("", []) => format!("every run{pulls}{pipelines}"),
        ("", [only]) if only == NO_STEP_BRANCH && !secret.pull_requests => "no steps".to_owned(),
        ("", branches) => format!("runs of {}{pulls}{pipelines}", branches.join(", ")),
        (repository, _) => format!("repository {repository}, no steps"),
    }
}

#[cfg(test)]
mod tests {
    use oast_model::release::{SettingsMismatch, SettingsProblem};

    use super::*;

    #[test]
    fn a_users_teams_are_those_with_a_role_unless_they_administer_the_farm() {
        let teams = |grants: &[(&str, &str)]| {
            let grants = grants.iter().map(|(role, team)| v1::Grant {
                role: (*role).to_owned(),
                team: (*team).to_owned(),
            });
            Vec::from_iter(own_teams(v1::Identity {
                grants: grants.collect(),
                ..v1::Identity::default()
            }))
        };
        assert_eq!(teams(&[("admin", "shop"), ("viewer", "")]), ["shop"]);
        assert_eq!(
            teams(&[("admin", "shop"), ("viewer", "ads")]),
            ["ads", "shop"]
        );
        assert!(teams(&[("viewer", "shop"), ("admin", "")]).is_empty());
    }

    #[test]
    fn only_one_trailing_line_break_is_stripped() {
        for (given, kept) in [
            ("a\n", "a"),
            ("a\r\n", "a"),
            ("a\n\n", "a\n"),
            ("a", "a"),
            ("\n", ""),
        ] {
            assert_eq!(without_line_break(given.into()), kept.as_bytes());
        }
    }

    #[test]
    fn a_suggested_command_keeps_the_secrets_scope() {
        let fleet: FleetName = "prd".parse().unwrap();
        assert_eq!(scope_flags(Some(&fleet), None, None, None), " --fleet prd");
        let limit = v1::Branches {
            patterns: vec!["release/*".into()],
        };
        let pipelines = v1::SecretPipelines {
            names: vec!["web".into()],
        };
        assert_eq!(
            scope_flags(None, Some("shop"), Some(&limit), Some(&pipelines)),
            " --team shop --branch 'release/*' --pipeline web"
        );
    }

    #[test]
    fn a_piped_value_keeps_its_line_break_on_request() {
        for (keep_newline, expected) in [(true, "key\n"), (false, "key")] {
            let value = read_piped_secret("key\n".as_bytes(), keep_newline).unwrap();
            assert_eq!(value.expose().as_slice(), expected.as_bytes());
        }
    }

    #[test]
    fn only_a_rollback_that_lacks_a_secret_is_warned_of() {
        let problem = SettingsProblem {
            fleet: "prd".parse().unwrap(),
            version: "shop:1".parse().unwrap(),
            cause: SettingsMismatch::UnknownSecrets(vec!["db".parse().unwrap()]),
        };
        let mut plan = v1::RolloutPlan {
            problem: problem.to_string(),
            lacks_secret: Some(true),
            ..v1::RolloutPlan::default()
        };
        let warning = rollback_warning(&plan).unwrap();
        assert!(warning.contains("oast secret set db --fleet prd"));
        plan.lacks_secret = None;
        assert_eq!(rollback_warning(&plan), Some(warning), "an older farm");
        plan.lacks_secret = Some(false);
        assert_eq!(rollback_warning(&plan), None);
    }
}
