//! The supported hosts, and their names for permissions.

use oast_model::resource::GitHostKind;

/// The API that a host has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum HostApi {
    /// GitHub and GitHub Enterprise.
    Github,
    /// Azure DevOps Services, and Server from 2022.1.
    AzureDevops,
    /// GitLab.
    Gitlab,
    /// Bitbucket Cloud.
    Bitbucket,
    /// Gitea and Forgejo.
    Gitea,
}

impl HostApi {
    /// Every host.
    pub const ALL: [HostApi; 5] = [
        Self::Github,
        Self::AzureDevops,
        Self::Gitlab,
        Self::Bitbucket,
        Self::Gitea,
    ];

    /// The product's name.
    pub fn title(self) -> &'static str {
        match self {
            Self::Github => "GitHub",
            Self::AzureDevops => "Azure DevOps",
            Self::Gitlab => "GitLab",
            Self::Bitbucket => "Bitbucket",
            Self::Gitea => "Gitea",
        }
    }
}

/// Something that a login must be allowed to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum HostPermission {
    /// Read the repository.
    Repository,
    /// List pull requests.
    PullRequests,
    /// Post commit statuses.
    Statuses,
    /// Post checks. Only GitHub Apps can.
    Checks,
    /// Post deployments. Only GitHub has them.
    Deployments,
    /// Register webhooks.
    Webhooks,
}

impl HostPermission {
    /// What the permission allows, as it reads after "cannot".
    pub fn action(self) -> &'static str {
        match self {
            Self::Repository => "read the repository",
            Self::PullRequests => "list pull requests",
            Self::Statuses => "post statuses",
            Self::Checks => "post checks",
            Self::Deployments => "post deployments",
            Self::Webhooks => "register the webhook",
        }
    }

    /// The permission in the words of a host's settings pages.
    pub fn name_on(self, api: HostApi) -> &'static str {
        match (api, self) {
            (HostApi::Github, Self::Repository) => "`Contents: read` (classic tokens: `repo`)",
            (HostApi::Github, Self::PullRequests) => {
                "`Pull requests: read` (classic tokens: `repo`)"
            }
            (HostApi::Github, Self::Statuses) => {
                "`Commit statuses: write` (classic tokens: `repo:status`)"
            }
            (HostApi::Github, Self::Checks) => "`Checks: write`",
            (HostApi::Github, Self::Deployments) => {
                "`Deployments: write` (classic tokens: `repo_deployment`)"
            }
            (HostApi::Github, Self::Webhooks) => {
                "`Webhooks: write` (classic tokens: `write:repo_hook`) and repository \
                 administrator access"
            }
            (HostApi::AzureDevops, Self::Statuses) => "the scope `Code: Status`",
            (HostApi::AzureDevops, Self::Webhooks) => {
                "the scope `Code: Read` and the project permission `Edit subscriptions`"
            }
            (HostApi::AzureDevops, _) => "the scope `Code: Read`",
            (HostApi::Gitlab, Self::Statuses) => "the scope `api` and the Developer role",
            (HostApi::Gitlab, Self::Webhooks) => "the scope `api` and the Maintainer role",
            (HostApi::Gitlab, _) => "the scope `api` and the Reporter role",
            (HostApi::Bitbucket, Self::PullRequests) => "the scope `Pull requests: Read`",
            (HostApi::Bitbucket, Self::Webhooks) => "the scope `Webhooks: Read and write`",
            (HostApi::Bitbucket, _) => "the scope `Repositories: Read`",
            (HostApi::Gitea, Self::Statuses) => "the scope `write:repository` and write access",
            (HostApi::Gitea, Self::Webhooks) => {
                "the scope `write:repository` and administrator access"
            }
            (HostApi::Gitea, _) => "the scope `read:repository`",
        }
    }
}

/// The API of a kind of host.
pub fn host_api(kind: GitHostKind) -> HostApi {
    match kind {
        GitHostKind::Github => HostApi::Github,
        GitHostKind::AzureDevops => HostApi::AzureDevops,
        GitHostKind::Gitlab => HostApi::Gitlab,
        GitHostKind::Bitbucket => HostApi::Bitbucket,
        GitHostKind::Gitea => HostApi::Gitea,
    }
}
