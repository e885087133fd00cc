//! Connects a Repository to its Git host: checks the token, registers the webhook and scans.

use std::time::Duration;

use futures_util::future::{join_all, join3};
use oast_daemon::clock::with_timeout;
use oast_daemon::random;
use oast_daemon::secret::Secret;
use oast_git_host::{
    GitHostClient, GitHostError, HostApi, HostPermission, WebhookTarget, app_webhook_secret,
};
use oast_ledger::state::ScopedKind;
use oast_model::feature::Feature;
use oast_model::principal::AccessVerb;
use oast_model::resource::{GitHostAddress, NO_STEP_BRANCH, RepositorySpec};
use oast_proto::v1;
use tonic::{Code, Status};

use crate::api::auth::ApiCaller;
use crate::api::{ResourcesApi, status};
use crate::git::path::{APP_WEBHOOK, webhook_prefix};
use crate::git::poll::{self, PollFailure};
use crate::git::refs::RefReader;
use crate::git::shared_webhook::webhook_name;
use crate::ledger_client::WriteError;
use crate::secrets::SecretUpdate;

/// The time for each step. They run together, and a client waits 10 s.
const STEP_WITHIN: Duration = Duration::from_secs(8);

impl ResourcesApi {
    pub(crate) async fn connect_to_host(
        &self,
        caller: &ApiCaller,
        request: v1::ConnectRepositoryRequest,
    ) -> Result<v1::ConnectRepositoryResponse, Status> {
        let view = self.farm.read().await?;
        let name = caller.qualify(&view, ScopedKind::Repository, &request.name);
        let key = view.key_in_url(ScopedKind::Repository, &name);
        let record = view.repositories().get(key.as_str());
        let record = record.filter(|record| caller.finds("repository", &key, &record.spec.team));
        let record = record.ok_or_else(|| status::not_found("repository", &request.name))?;
        let (repository, may_scan) = (record.spec.clone(), record.may_scan_all());
        let hook_name = webhook_name(&view, &repository);
        drop(view);
        caller.aim_at("repository", &repository.name, &repository.team);
        caller.may(AccessVerb::Manage, Some(&repository.team))?;
        let since = Feature::GitHosts.cluster_version();
        let supported = self.farm.check_cluster_version(since);
        supported.map_err(WriteError::TooNew)?;
        let client = self.secrets.host_client(&repository).map_err(not_ready)?;
        let address = repository.git_host().expect("it has a client");
        let base = match request.farm_url.as_str() {
            "" => self.public_url.as_deref().unwrap_or(&request.client_url),
            given => given,
        };
        let target = WebhookTarget {
            url: webhook_url(base, &repository, &hook_name, &address)?,
            secret: self.webhook_secret(caller, &repository).await?,
        };
        let permissions = needed_permissions(&repository, &client).into_iter();
        let checks = permissions.map(|permission| {
            self.connection_step(permission.action(), client.check_permission(permission))
        });
        let registering = async {
            if is_loopback(&target.url) && !is_loopback(&address.api) {
                return Err(GitHostError::permanent(format!(
                    "{} cannot reach {base}: pass the farm's public address as `--farm-url`, or set the members' `public_url`",
                    address.kind.title()
                )));
            }
            client.register_webhook(&target).await
        };
        let scanning = async {
            if !may_scan {
                let why = "the farm cannot poll this URL, or the Repository does not set `poll`";
                return Err(GitHostError::permanent(why));
            }
            let ref_reader = RefReader {
                farm: &self.farm,
                secrets: &self.secrets,
                folder: self.repositories.folder(),
            };
            match poll::poll_repository(ref_reader, &repository, None).await {
                Ok(_) => Ok(()),
                Err(PollFailure::Remote(why) | PollFailure::Ledger(why)) => {
                    Err(GitHostError::retry(why))
                }
            }
        };
        let (mut steps, webhook, scan) = join3(
            join_all(checks),
            self.connection_step(HostPermission::Webhooks.action(), Box::pin(registering)),
            self.connection_step("scan the branches", Box::pin(scanning)),
        )
        .await;
        steps.extend([webhook, scan]);
        let view = self.farm.view();
        let default_branch = view.default_branch(&repository.name).unwrap_or_default();
        Ok(v1::ConnectRepositoryResponse {
            name: repository.name.to_string(),
            host: address.kind.title().to_owned(),
            webhook_url: target.url,
            default_branch: default_branch.to_owned(),
            steps,
        })
    }

    async fn connection_step(
        &self,
        name: &str,
        work: impl Future<Output = Result<(), GitHostError>>,
    ) -> v1::ConnectionStep {
        let problem = match with_timeout(&**self.farm.clock(), STEP_WITHIN, work).await {
            Ok(Ok(())) => String::new(),
            Ok(Err(error)) => error.message,
            Err(late) => format!("cannot {name}: {late}; try again"),
        };
        let name = name.to_owned();
        v1::ConnectionStep { name, problem }
    }

    /// The value of the Repository's `webhookSecret`, which is stored first if needed.
    async fn webhook_secret(
        &self,
        caller: &ApiCaller,
        repository: &RepositorySpec,
    ) -> Result<Secret<String>, Status> {
        let team = &repository.team;
        let Some(secret_name) = &repository.webhook_secret else {
            let why = "the repository has no `webhookSecret`";
            return Err(not_ready(GitHostError::permanent(why)));
        };
        let stored = self.secrets.get(team, &secret_name.secret)?;
        let stored = stored.map(|_| self.secrets.host_secret(team, &secret_name.secret));
        let stored = stored.transpose().map_err(not_ready)?;
        let value = match (repository.github_app(), &stored) {
            (Some(app), _) => {
                let key = self.secrets.host_secret(team, &app.private_key.secret);
                app_webhook_secret(key.map_err(not_ready)?.expose().as_bytes())
            }
            (None, Some(stored)) => stored.clone(),
            (None, None) => random::access_token(),
        };
        if !stored.is_some_and(|stored| stored.matches(value.expose().as_bytes())) {
            let update = SecretUpdate {
                team: team.clone(),
                name: secret_name.secret.clone(),
                value: Secret::new(value.expose().clone().into_bytes()),
                branches: Some(vec![NO_STEP_BRANCH.to_owned()]),
                pipelines: None,
                pull_requests: Some(false),
                origin: None,
            };
            let (command, prepared) = self.secrets.prepare(update).await?;
            let write_result = self.write(caller, None, command).await?;
            self.secrets.finish(prepared, &write_result.answer).await?;
            // The host's first delivery may arrive here at once.
            self.farm.wait_for_applied(write_result.seq).await?;
        }
        Ok(value)
    }
}

fn not_ready(error: GitHostError) -> Status {
    status::with_reason(Code::FailedPrecondition, "WRONG_STATE", error.message)
}

/// What the Repository's settings need, besides the webhook.
fn needed_permissions(repository: &RepositorySpec, client: &GitHostClient) -> Vec<HostPermission> {
    let statuses = repository.statuses.as_ref();
    let is_github = client.project().api == HostApi::Github;
    let deploys = statuses.is_some_and(|statuses| is_github && !statuses.skip_deployments);
    let all = [
        (HostPermission::Repository, true),
        (HostPermission::PullRequests, repository.pull_requests),
        (HostPermission::Statuses, statuses.is_some()),
        (
            HostPermission::Checks,
            statuses.is_some() && client.is_app(),
        ),
        (HostPermission::Deployments, deploys),
    ];
    let needed = all.into_iter().filter(|(_, is_needed)| *is_needed);
    needed.map(|(permission, _)| permission).collect()
}

fn webhook_url(
    base: &str,
    repository: &RepositorySpec,
    name: &str,
    address: &GitHostAddress,
) -> Result<String, Status> {
    let is_web = base.starts_with("https://") || base.starts_with("http://");
    if !is_web || host_of(base).is_none() || base.contains(['@', '?', '#']) {
        let why =
            "the farm's address must be an HTTP or HTTPS URL, such as https://farm.example.com";
        return Err(status::invalid_field("farm_url", why));
    }
    let base = base.trim_end_matches('/');
    if repository.github_app().is_some() {
        return Ok(format!("{base}{APP_WEBHOOK}"));
    }
    let (prefix, team) = (webhook_prefix(address.kind), &repository.team);
    Ok(format!("{base}{prefix}/{team}/{name}"))
}

fn host_of(url: &str) -> Option<String> {
    Some(url.parse::<http::Uri>().ok()?.host()?.to_owned())
}

fn is_loopback(url: &str) -> bool {
    host_of(url).is_some_and(|host| {
        let address = host.trim_matches(['[', ']']).parse::<std::net::IpAddr>();
        host == "localhost" || address.is_ok_and(|address| address.is_loopback())
    })
}
