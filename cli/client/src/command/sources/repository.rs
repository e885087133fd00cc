//! `oast repository connect`: creates a Repository, stores its token and registers its webhook.

#[cfg(test)]
mod tests;

use std::io::{self, IsTerminal as _};
use std::net::Ipv4Addr;

use oast_daemon::clock::SystemClock;
use oast_daemon::exit::ProcessExit;
use oast_daemon::random;
use oast_daemon::secret::Secret;
use oast_git_host::{
    GitHostConnector, HostFailure, HostLogin, HostPermission, HostProject, host_api,
};
use oast_model::names::{SecretName, scoped};
use oast_model::pipeline::SecretRef;
use oast_model::resource::{
    self, GitHostKind, GithubAppSpec, NO_STEP_BRANCH, RepositorySpec, Resource, SECRET_PREFIX_MAX,
    StatusSettings, WEBHOOK_SECRET_SUFFIX, file,
};
use oast_model::units::TimeSpan;
use oast_proto::v1;

use crate::client::FarmClient;
use crate::command::block_on;
use crate::command::teams::secret;
use crate::context::ConnectArgs;
use crate::fail::CliError;
use crate::json;
use crate::output::{OutputArgs, print_note, strip_control_sequences};

/// The polling interval of a connected repository. Every host can lose a webhook.
const SLOW_POLL: TimeSpan = TimeSpan::from_secs(5 * 60);

/// Connect repositories on GitHub, GitLab and other Git hosts
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    command: RepositoryCommand,
    #[command(flatten)]
    connect: ConnectArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Debug, clap::Subcommand)]
enum RepositoryCommand {
    /// Create or update a Repository, register its webhook and check its token
    ///
    /// The token, or a GitHub App's private key, is read from standard input. With empty input, a
    /// connected repository keeps its token. Other settings of an existing Repository are kept.
    Connect(ConnectOptions),
}

#[derive(Debug, Default, clap::Args)]
struct ConnectOptions {
    /// Clone URL
    #[arg(value_name = "URL")]
    url: String,
    /// Name of the Repository [default: the last part of the URL]
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Type of a self-hosted server: github, azure-devops, gitlab, bitbucket or gitea
    #[arg(long, value_name = "KIND", value_parser = parse_kind)]
    kind: Option<GitHostKind>,
    /// Base URL of the host's API [default: derived from the clone URL]
    #[arg(long, value_name = "URL")]
    api: Option<String>,
    /// Sign in as this GitHub App
    #[arg(long, value_name = "ID")]
    app_id: Option<u32>,
    /// Use the token or key in this secret, instead of standard input
    #[arg(long, value_name = "NAME")]
    secret: Option<SecretName>,
    /// Fetch with this secret, such as the key for an SSH URL [default: the token or App]
    #[arg(long, value_name = "NAME")]
    credentials: Option<SecretName>,
    /// Path of the pipeline file [default: oast.yaml]
    #[arg(long, value_name = "FILE")]
    path: Option<String>,
    /// Bake and test pull requests
    #[arg(long)]
    pull_requests: bool,
    /// Start runs for tags that match this pattern
    #[arg(long = "tag", value_name = "PATTERN")]
    tags: Vec<String>,
    /// Do not post commit statuses
    #[arg(long)]
    no_statuses: bool,
    /// Address at which the Git host reaches the farm [default: the members' `public_url`, or the
    /// address that this CLI uses]
    #[arg(long, value_name = "URL")]
    farm_url: Option<String>,
}

fn parse_kind(text: &str) -> Result<GitHostKind, String> {
    let kind = GitHostKind::ALL.into_iter().find(|it| it.as_str() == text);
    kind.ok_or_else(|| {
        let kinds = GitHostKind::ALL.map(GitHostKind::as_str);
        format!("use one of {}", kinds.join(", "))
    })
}

/// Runs a subcommand.
pub fn run(args: &Args) -> anyhow::Result<ProcessExit> {
    let RepositoryCommand::Connect(options) = &args.command;
    block_on(connect_repository(&args.connect, args.output, options))
}

async fn connect_repository(
    connect: &ConnectArgs,
    output: OutputArgs,
    options: &ConnectOptions,
) -> anyhow::Result<ProcessExit> {
    let client = connect.client()?;
    let team = secret::team_of("repository", connect, &client).await?;
    let name = options.name.clone();
    let name = name.unwrap_or_else(|| default_name(&options.url));
    let fresh = new_repository(&team, &name, &options.url)?;
    let known = team_repositories(&client, &team).await?;
    let mut existing = known.iter();
    let existing = existing.find(|(spec, _)| scoped::split_team(spec.name.as_str()).1 == name);
    let (before, revision) = match existing {
        Some(existing) => existing.clone(),
        None => {
            check_name_is_unused(&known, &fresh)?;
            (with_connection_of(&known, fresh.clone()), 0)
        }
    };
    if before.url != fresh.url {
        let message = format!(
            "repository `{name}` already exists with the URL {}",
            before.url
        );
        let hint = "pass that URL, or choose another name with --name NAME";
        return Err(CliError::usage(message).hint(hint).into());
    }
    // Find mistakes in the flags before the user types a token.
    options.configure(before.clone(), true)?;
    let login = match options.secret {
        Some(_) => None,
        None => read_login(options.app_id.is_some() || before.github_app().is_some())?,
    };
    let repository = options.configure(before, login.is_some())?;
    let document = file::to_yaml(&Resource::Repository(repository.clone()));
    apply_document(&client, &document, revision, true).await?;
    if let Some((value, secret_name)) = login.zip(repository.host_secret()) {
        try_login(&repository, &value).await?;
        store_secret(&client, &team, &secret_name.secret, &value).await?;
    }
    apply_document(&client, &document, revision, false).await?;
    let request = v1::ConnectRepositoryRequest {
        name: format!("{team}/{name}"),
        farm_url: options.farm_url.clone().unwrap_or_default(),
        client_url: connect.first_url().unwrap_or_default(),
    };
    let connected = client.call(|member| {
        let request = request.clone();
        async move { member.resources().connect_repository(request).await }
    });
    let connected = json::ConnectRepositoryResponse::from(connected.await?);
    output.one(&connected.name, &connected, || {
        format_connection(&connected)
    })?;
    let kind = repository.git_host().map(|host| host.kind);
    let private_ca_url = connect.has_ca().then_some(request.client_url.as_str());
    for condition in delivery_conditions(kind, &connected.webhook_url, private_ca_url) {
        print_note(condition);
    }
    if connected.steps.iter().all(|step| step.problem.is_empty()) {
        return Ok(ProcessExit::Ok);
    }
    print_note(
        "The repository and its token were saved. Fix the problems, then run this command again.",
    );
    Ok(ProcessExit::Failed)
}

/// The names under which a Repository's token and webhook secret are stored.
fn secret_names(spec: &RepositorySpec) -> [String; 2] {
    let name = scoped::split_team(spec.name.as_str()).1;
    let prefix = &name[..name.len().min(SECRET_PREFIX_MAX)];
    ["-git-token", WEBHOOK_SECRET_SUFFIX].map(|suffix| format!("{prefix}{suffix}"))
}

/// A deleted Repository leaves its secrets and its webhook to the other pipelines of its remote. A new
/// one of its name would take that webhook, and send its token to that remote.
fn check_name_is_unused(
    known: &[(RepositorySpec, u64)],
    new: &RepositorySpec,
) -> Result<(), CliError> {
    let names = secret_names(new);
    for (other, _) in known.iter().filter(|(other, _)| other.url != new.url) {
        let used = [
            other.host_secret(),
            other.credentials.as_ref(),
            other.webhook_secret.as_ref(),
        ];
        let mut used = used
            .into_iter()
            .flatten()
            .map(|named| named.secret.to_string());
        if let Some(secret) = used.find(|secret| names.contains(secret)) {
            let message = format!(
                "repository `{}` uses the secret `{secret}` for another URL",
                other.name
            );
            return Err(CliError::usage(message).hint("choose another name with --name NAME"));
        }
    }
    Ok(())
}

/// Gives a further pipeline of a connected remote that connection's login and webhook.
fn with_connection_of(known: &[(RepositorySpec, u64)], mut new: RepositorySpec) -> RepositorySpec {
    let mut known = known.iter().map(|(spec, _)| spec);
    if let Some(other) = known.find(|spec| spec.url == new.url && spec.webhook_secret.is_some()) {
        new.host.clone_from(&other.host);
        new.credentials.clone_from(&other.credentials);
        new.webhook_secret.clone_from(&other.webhook_secret);
    }
    new
}

impl ConnectOptions {
    /// Applies the flags. `has_new_login` says whether standard input has a token or key.
    fn configure(
        &self,
        mut spec: RepositorySpec,
        has_new_login: bool,
    ) -> anyhow::Result<RepositorySpec> {
        let [token_name, webhook_name] = secret_names(&spec);
        let is_http = spec.url.starts_with("https://") || spec.url.starts_with("http://");
        let mut host = spec.host.take().unwrap_or_default();
        host.kind = self.kind.or(host.kind);
        host.api = self.api.clone().or(host.api);
        let app = self.app_id.or_else(|| host.app.as_ref().map(|app| app.id));
        let login = match (&self.secret, app) {
            (Some(secret), _) => Some(secret_named(secret.as_str())?),
            (None, Some(id)) if has_new_login || self.app_id.is_some() => {
                Some(secret_named(&format!("github-app-{id}-key"))?)
            }
            (None, None) if has_new_login => Some(secret_named(&token_name)?),
            (None, _) => None,
        };
        if let Some(login) = login {
            // Fetching follows the API's login, unless it has one of its own.
            let follows = spec.credentials.is_none() || spec.credentials == host.token;
            (host.token, host.app) = match app {
                Some(id) => {
                    let private_key = login;
                    (None, Some(GithubAppSpec { id, private_key }))
                }
                None => (Some(login), None),
            };
            if follows && is_http {
                spec.credentials.clone_from(&host.token);
            }
        }
        spec.host = Some(host);
        if let Some(credentials) = &self.credentials {
            spec.credentials = Some(secret_named(credentials.as_str())?);
        }
        spec.webhook_secret = Some(match (app, spec.webhook_secret.take()) {
            (Some(id), _) => secret_named(&format!("github-app-{id}-webhook"))?,
            (None, Some(existing)) => existing,
            (None, None) => secret_named(&webhook_name)?,
        });
        spec.poll = spec.poll.or(Some(SLOW_POLL));
        spec.pull_requests |= self.pull_requests;
        if !self.tags.is_empty() {
            spec.tags.clone_from(&self.tags);
        }
        if let Some(path) = &self.path {
            spec.path.clone_from(path);
        }
        let statuses: StatusSettings = spec.statuses.take().unwrap_or_default();
        spec.statuses = (!self.no_statuses).then_some(statuses);
        check_is_usable(&spec, is_http)?;
        parse_repository_spec(&file::to_yaml(&Resource::Repository(spec)))
    }
}

fn check_is_usable(spec: &RepositorySpec, is_http: bool) -> Result<(), CliError> {
    let (message, hint) = if spec.hosted().is_some() {
        (
            "this repository is hosted by the farm itself, so it has no Git host",
            "create it with `oast apply -f FILE`",
        )
    } else if spec.git_host().is_none() {
        (
            "cannot determine the Git host from the URL",
            "pass the clone URL that the host shows, and set --kind to github, azure-devops, \
             gitlab, bitbucket or gitea",
        )
    } else if spec.host_secret().is_none() {
        (
            "no token was provided on standard input",
            "pipe the token in, or use a stored one with --secret NAME",
        )
    } else if !is_http && spec.credentials.is_none() {
        (
            "a token cannot be used to fetch from this URL",
            "pass the HTTPS URL, or select a secret that contains an SSH key with --credentials \
             NAME",
        )
    } else {
        return Ok(());
    };
    Err(CliError::usage(message).hint(hint))
}

/// What a host needs in order to deliver, although it accepts the webhook without it.
/// `private_ca_url` is an address whose certificate comes from the farm's own CA.
fn delivery_conditions(
    kind: Option<GitHostKind>,
    webhook: &str,
    private_ca_url: Option<&str>,
) -> Vec<&'static str> {
    let mut conditions = Vec::new();
    if kind == Some(GitHostKind::Gitea) && has_private_address(webhook) {
        conditions.push(
            "Gitea delivers webhooks to this address only if its `webhook.ALLOWED_HOST_LIST` \
             allows it.",
        );
    }
    let is_its_address = |url: &str| webhook.starts_with(&format!("{url}/"));
    if webhook.starts_with("https://") && private_ca_url.is_some_and(is_its_address) {
        conditions.push(
            "The Git host delivers webhooks only if it trusts the farm's CA. If it does not, use \
             --farm-url URL to specify an address with a publicly trusted certificate.",
        );
    }
    conditions
}

fn has_private_address(url: &str) -> bool {
    let authority = url.split('/').nth(2).unwrap_or_default();
    let host = authority.split(':').next().unwrap_or_default();
    let address = host.parse::<Ipv4Addr>();
    host == "localhost" || address.is_ok_and(|it| it.is_loopback() || it.is_private())
}

fn secret_named(name: &str) -> anyhow::Result<SecretRef> {
    let secret = name.parse()?;
    Ok(SecretRef { secret })
}

/// The last part of a URL, reduced to the characters of a name.
fn default_name(url: &str) -> String {
    let path = url.trim_end_matches('/');
    let last = path.rsplit(['/', ':']).next().unwrap_or_default();
    let last = last.trim_end_matches(".git").replace("%20", "-");
    let words = last.split(|c: char| !c.is_ascii_alphanumeric());
    let words: Vec<&str> = words.filter(|word| !word.is_empty()).collect();
    let name = words.join("-").to_ascii_lowercase();
    match name.starts_with(|c: char| c.is_ascii_lowercase()) {
        true => name,
        false => format!("repository-{name}"),
    }
}

fn new_repository(team: &str, name: &str, url: &str) -> anyhow::Result<RepositorySpec> {
    let document = serde_json::json!({
        "apiVersion": "oast/v1",
        "kind": "Repository",
        "name": name,
        "spec": { "team": team, "url": url },
    });
    parse_repository_spec(&document.to_string())
}

fn parse_repository_spec(document: &str) -> anyhow::Result<RepositorySpec> {
    match resource::parse_resources("repository", document).into_result() {
        Ok(resources) => match resources.into_iter().next() {
            Some(Resource::Repository(spec)) => Ok(spec),
            _ => anyhow::bail!("the farm sent a document that is not a Repository"),
        },
        Err(problems) => {
            let lines = problems.iter().map(|problem| match &problem.hint {
                Some(hint) => format!("{}; {hint}", problem.message),
                None => problem.message.clone(),
            });
            Err(CliError::usage(lines.collect::<Vec<_>>().join("\n")).into())
        }
    }
}

/// The team's Repositories, each with its revision.
async fn team_repositories(
    client: &FarmClient,
    team: &str,
) -> anyhow::Result<Vec<(RepositorySpec, u64)>> {
    let call = client.call(|member| async move {
        let kind = "Repository".to_owned();
        let request = v1::ListResourcesRequest { kind };
        member.resources().list_resources(request).await
    });
    let all = call.await?.resources.into_iter();
    let parse = |it: v1::Resource| Ok((parse_repository_spec(&it.document)?, it.revision));
    let is_own =
        |it: &v1::Resource| it.team == team || it.former_team_names.iter().any(|name| name == team);
    all.filter(is_own).map(parse).collect()
}

/// `None` if the input is empty.
fn read_login(is_app: bool) -> anyhow::Result<Option<Secret<Vec<u8>>>> {
    let value = match (io::stdin().is_terminal(), is_app) {
        // A key has several lines, so it is not typed. An earlier one may be stored.
        (true, true) => return Ok(None),
        (true, false) => {
            secret::prompt_for_secret("Token (hidden; leave empty to keep the current one): ")?
        }
        (false, _) => secret::read_piped_secret(io::stdin().lock(), false)?,
    };
    Ok(Some(value).filter(|value| !value.expose().trim_ascii().is_empty()))
}

/// Keeps a mistyped token from replacing a working one, and a mistyped URL from being stored. If
/// this machine cannot reach the host, only the members' check counts.
async fn try_login(repository: &RepositorySpec, value: &Secret<Vec<u8>>) -> Result<(), CliError> {
    let Some(address) = repository.git_host() else {
        return Ok(());
    };
    let project = HostProject {
        api: host_api(address.kind),
        base: address.api,
        path: address.path,
    };
    let key = Secret::new(String::from_utf8_lossy(value.expose()).into_owned());
    let login = match repository.github_app() {
        Some(app) => HostLogin::App { id: app.id, key },
        None => HostLogin::Token(key),
    };
    let host = GitHostConnector::new(SystemClock::shared()).client(project, login);
    match host.check_permission(HostPermission::Repository).await {
        Err(error) if error.kind == HostFailure::Permission => {
            let hint = "nothing was changed; if only the members can reach the host, store the \
                 token with `oast secret set` and pass --secret NAME";
            Err(CliError::failed(strip_control_sequences(&error.message)).hint(hint))
        }
        _ => Ok(()),
    }
}

async fn store_secret(
    client: &FarmClient,
    team: &str,
    name: &SecretName,
    value: &Secret<Vec<u8>>,
) -> anyhow::Result<()> {
    let request_id = random::request_id();
    let storing = client.call(|member| {
        let request = v1::SetSecretRequest {
            request_id: request_id.clone(),
            team: team.to_owned(),
            name: name.to_string(),
            value: value.expose().clone().into(),
            branches: Some(v1::Branches {
                patterns: vec![NO_STEP_BRANCH.to_owned()],
            }),
            pull_requests: Some(v1::SecretPullRequests { allowed: false }),
            ..v1::SetSecretRequest::default()
        };
        async move { member.resources().set_secret(request).await }
    });
    storing.await?;
    Ok(())
}

async fn apply_document(
    client: &FarmClient,
    document: &str,
    revision: u64,
    validate_only: bool,
) -> anyhow::Result<()> {
    let request = v1::ApplyResourceRequest {
        request_id: random::request_id(),
        document: document.to_owned(),
        validate_only,
        expected_revision: i64::try_from(revision)?,
        hold: false,
    };
    let applying = client.call(|member| {
        let request = request.clone();
        async move { member.resources().apply_resource(request).await }
    });
    applying.await?;
    Ok(())
}

fn format_connection(connected: &json::ConnectRepositoryResponse) -> String {
    let (name, host) = (&connected.name, &connected.host);
    let mut lines = vec![format!("repository {name} on {host}")];
    lines.extend(
        connected
            .steps
            .iter()
            .map(|step| match step.problem.is_empty() {
                true => format!("  ok      {}", step.name),
                false => format!(
                    "  failed  {}\n          {}",
                    step.name,
                    strip_control_sequences(&step.problem)
                ),
            }),
    );
    lines.push(format!(
        "webhook: {}",
        strip_control_sequences(&connected.webhook_url)
    ));
    if !connected.default_branch.is_empty() {
        let branch = strip_control_sequences(&connected.default_branch);
        lines.push(format!("default branch: {branch}"));
    }
    lines.join("\n") + "\n"
}
