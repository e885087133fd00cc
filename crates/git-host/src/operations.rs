//! What callers can ask of any host.

use std::collections::BTreeMap;

use crate::client::{GitHostClient, HostCall};
use crate::error::{GitHostError, HostFailure};
use crate::hosts::{azure, bitbucket, checks, gitea, github, gitlab};
use crate::product::{HostApi, HostPermission};
use crate::report::{
    CheckReport, CommitState, CommitStatus, DeploymentReport, DeploymentState, OpenPullRequest,
    WebhookTarget,
};
use crate::text::{is_commit_id, truncate_to_line};

/// Characters of a pull request's title or author that are kept.
const LABEL_MAX: usize = 200;
/// A commit that no repository has.
const NO_COMMIT: &str = "0000000000000000000000000000000000000001";

impl GitHostClient {
    /// All open pull requests that have a commit, by number.
    ///
    /// # Errors
    /// The list could not be read completely.
    pub async fn pull_requests(&self) -> Result<Vec<OpenPullRequest>, GitHostError> {
        let listing = match self.project.api {
            HostApi::Github => github::pull_requests(self).await,
            HostApi::Gitea => gitea::pull_requests(self).await,
            HostApi::AzureDevops => azure::pull_requests(self).await,
            HostApi::Gitlab => gitlab::pull_requests(self).await,
            HostApi::Bitbucket => bitbucket::pull_requests(self).await,
        }?;
        let mut by_number = BTreeMap::new();
        for mut pull in listing {
            if pull.number > 0 && is_commit_id(&pull.head) && is_plain_ref(&pull.fetch_ref) {
                pull.title = truncate_to_line(&pull.title, LABEL_MAX);
                pull.author = truncate_to_line(&pull.author, LABEL_MAX);
                if !pull.link.starts_with("https://") && !pull.link.starts_with("http://") {
                    pull.link.clear();
                }
                by_number.insert(pull.number, pull);
            }
        }
        Ok(by_number.into_values().collect())
    }

    /// Posts a status. Returns the number of requests that created content.
    ///
    /// # Errors
    /// [`GitHostError`].
    pub async fn post_status(&self, status: &CommitStatus) -> Result<u32, GitHostError> {
        require_commit_id(&status.commit)?;
        match self.project.api {
            HostApi::AzureDevops => azure::post_status(self, status).await,
            HostApi::Gitlab => gitlab::post_status(self, status).await,
            HostApi::Gitea => gitea::post_status(self, status).await,
            _ => self.call(&self.status_call(status)).await.map(|_| 1),
        }
    }

    /// Creates or updates the check of a run. Returns the number of requests that created content.
    ///
    /// # Errors
    /// [`GitHostError`], also if the client is no GitHub App.
    pub async fn post_check(&self, check: &CheckReport) -> Result<u32, GitHostError> {
        require_commit_id(&check.status.commit)?;
        checks::post_check_run(self, check).await
    }

    /// The runs of the checks that a commit shows.
    ///
    /// # Errors
    /// [`GitHostError`], also if the client is no GitHub App.
    pub async fn checked_runs(&self, commit: &str) -> Result<Vec<String>, GitHostError> {
        require_commit_id(commit)?;
        checks::checked_runs(self, commit).await
    }

    /// Sets the state of a rollout's deployment, which is created if needed. Returns the number of
    /// requests that created content.
    ///
    /// # Errors
    /// [`GitHostError`], also if the host is not GitHub.
    pub async fn post_deployment(&self, report: &DeploymentReport) -> Result<u32, GitHostError> {
        require_commit_id(&report.commit)?;
        if self.project.api != HostApi::Github {
            let message = "cannot post deployments: only GitHub supports them";
            return Err(GitHostError::permanent(message));
        }
        github::post_deployment(self, report).await
    }

    /// Creates the webhook for pushes, tags and pull requests, or updates the one with this URL. A
    /// GitHub App has one webhook for all its repositories.
    ///
    /// # Errors
    /// [`GitHostError`].
    pub async fn register_webhook(&self, target: &WebhookTarget) -> Result<(), GitHostError> {
        let registered = match self.project.api {
            HostApi::Github if self.is_app() => github::register_app_webhook(self, target).await,
            HostApi::Github => github::register_webhook(self, target).await,
            HostApi::AzureDevops => azure::register_webhook(self, target).await,
            HostApi::Gitlab => gitlab::register_webhook(self, target).await,
            HostApi::Bitbucket => bitbucket::register_webhook(self, target).await,
            HostApi::Gitea => gitea::register_webhook(self, target).await,
        };
        // A host may quote the request in its explanation.
        registered.map_err(|error| match target.secret.expose().as_str() {
            "" => error,
            secret => GitHostError::new(error.kind, error.message.replace(secret, "***")),
        })
    }

    /// Finds out whether the login has a permission, without changing anything. Only registering
    /// shows that for webhooks.
    ///
    /// # Errors
    /// It lacks the permission, or the host did not respond.
    pub async fn check_permission(&self, permission: HostPermission) -> Result<(), GitHostError> {
        if self.is_app() {
            return github::check_app_permission(self, permission).await;
        }
        let call = match permission {
            // Every token of GitHub can read a repository's description.
            HostPermission::Repository if self.project.api == HostApi::Github => {
                let path = format!("{}/commits?per_page=1", github::repository_path(self));
                HostCall::get(permission, path)
            }
            HostPermission::Repository => return self.check_repository().await,
            HostPermission::PullRequests => return self.pull_requests().await.map(drop),
            HostPermission::Checks => return self.checked_runs(NO_COMMIT).await.map(drop),
            HostPermission::Webhooks => return Ok(()),
            HostPermission::Statuses => self.status_call(&CommitStatus {
                commit: NO_COMMIT.to_owned(),
                context: "oast".to_owned(),
                state: CommitState::Pending,
                description: "Checking the token".to_owned(),
                url: None,
                branch: None,
                pull_request: None,
            }),
            HostPermission::Deployments => {
                let report = DeploymentReport {
                    id: "none".to_owned(),
                    commit: NO_COMMIT.to_owned(),
                    environment: "oast".to_owned(),
                    state: DeploymentState::Queued,
                    description: String::new(),
                    url: None,
                };
                github::deployment_call(self, &report)
            }
        };
        // Hosts check the permission before they look for the commit.
        let reply = self.send(&call).await?;
        let is_allowed = match reply.status.as_u16() {
            // A page of another service is no proof.
            200 | 201 => return reply.into_json().map(drop),
            // GitHub responds like this for a repository without commits.
            409 => true,
            // GitHub hides what a token may not do.
            404 => self.project.api != HostApi::Github && self.check_repository().await.is_ok(),
            500 => self.project.api == HostApi::Gitea,
            _ => reply.error().kind == HostFailure::Permanent,
        };
        match is_allowed {
            true => Ok(()),
            false => Err(reply.error()),
        }
    }

    async fn check_repository(&self) -> Result<(), GitHostError> {
        let call = HostCall::get(HostPermission::Repository, self.repository_path());
        self.call(&call).await.map(drop)
    }

    fn repository_path(&self) -> String {
        match self.project.api {
            HostApi::Github | HostApi::Gitea => github::repository_path(self),
            HostApi::AzureDevops => format!("{}?{}", azure::repository_path(self), azure::VERSION),
            HostApi::Gitlab => gitlab::project_path(self),
            HostApi::Bitbucket => bitbucket::repository_path(self),
        }
    }

    fn status_call(&self, status: &CommitStatus) -> HostCall {
        match self.project.api {
            HostApi::Github | HostApi::Gitea => github::status_call(self, status),
            HostApi::AzureDevops => azure::status_call(self, status),
            HostApi::Gitlab => gitlab::status_call(self, status),
            HostApi::Bitbucket => bitbucket::status_call(self, status),
        }
    }
}

/// Commit ids become part of a path.
fn require_commit_id(commit: &str) -> Result<(), GitHostError> {
    match is_commit_id(commit) {
        true => Ok(()),
        false => Err(GitHostError::permanent(format!(
            "`{}` is not a full commit ID",
            truncate_to_line(commit, 70)
        ))),
    }
}

/// Whether Git reads `name` as one ref, and not as an option or a refspec.
fn is_plain_ref(name: &str) -> bool {
    let is_special = |c: char| c.is_control() || " ~^:?*[\\".contains(c);
    name.starts_with("refs/") && !name.contains(is_special) && !name.contains("..")
}
