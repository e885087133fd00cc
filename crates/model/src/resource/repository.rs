//! `kind: Repository`: a Git repository that the farm watches.

use serde::{Deserialize, Serialize};

use super::document_name;
use super::git_host::{
    GitHostAddress, GitHostSpec, GithubAppSpec, check_host, check_host_is_known, is_http,
};
use super::remote::{LfsLogin, RemoteAccess, read_host_key};
use super::statuses::{StatusSettings, check_statuses};
use crate::format::*;
use crate::names::scoped::check_scoped;
use crate::names::{RepositoryName, TeamName};
use crate::pipeline::rules::{PatternSubject, glob_matches};
use crate::pipeline::{GlobList, PIPELINE_PATH, SecretRef};
use crate::units::TimeSpan;

/// The shortest polling interval.
const POLL_MIN: TimeSpan = TimeSpan::from_millis(500);
/// The longest polling interval.
const POLL_MAX: TimeSpan = TimeSpan::from_secs(24 * 60 * 60);
/// The URL prefix of a repository that the farm hosts.
const HOSTED: &str = "farm:";
/// The default branches to assume if a remote names none, in order.
pub const USUAL_BRANCHES: [&str; 2] = ["main", "master"];
/// The characters that make a branch's name a glob. Git allows none of them in a name.
const GLOB_CHARACTERS: [char; 4] = ['*', '?', '[', '\\'];

/// A Git repository that the farm watches.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(
    what = "a repository",
    check = check_default_is_watched(branches, default_branch),
    check = check_pull_requests(pull_requests, url, host),
    hint("tag", "use `tags` instead, which takes a list"),
    hint("mergeRequests pulls prs", "use `pullRequests: true` instead"),
    check = check_host(url, host),
    check = check_statuses(url, host, statuses),
    hint("branch", "use `branches` instead, which takes a list"),
    hint("pipeline file", "use `path` instead"),
    hint(
        "token password sshKey",
        "use `credentials: { secret: NAME }` instead; set the value with \
         `oast secret set NAME --team TEAM`"
    )
)]
pub struct RepositorySpec {
    /// The repository's name.
    #[key(skip, read = document_name)]
    pub name: RepositoryName,
    /// Team that owns the repository. Its pipelines must belong to this team.
    #[key(TEAM_NAME)]
    pub team: TeamName,
    /// Clone URL without credentials, or `farm:NAME` for a repository that the farm hosts.
    #[key(FixedText(read_url))]
    pub url: String,
    /// Globs of the branches to watch. Default: all branches.
    #[serde(default)]
    #[key(GlobList(PatternSubject::Branches))]
    pub branches: Vec<String>,
    /// Branch whose schedules and base triggers run. Default: the remote's default branch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[key(FixedText(read_branch))]
    #[since(Feature::DefaultBranches)]
    pub default_branch: Option<String>,
    /// Globs of the tags that start runs, such as `v*`. Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[key(GlobList(PatternSubject::Branches))]
    #[since(Feature::Tags)]
    pub tags: Vec<String>,
    /// Whether to bake and test the pull requests into watched branches.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[key(omit)]
    #[since(Feature::PullRequests)]
    pub pull_requests: bool,
    /// Path of the pipeline file.
    #[key(TextRule::Source, default = PIPELINE_PATH.to_owned())]
    pub path: String,
    /// Polling interval. Without it, only webhooks and pushes to the farm announce new commits.
    #[serde(default)]
    #[key(DurationIn("the polling interval", POLL_MIN, POLL_MAX))]
    pub poll: Option<TimeSpan>,
    /// Secret that authenticates webhook deliveries.
    #[serde(default)]
    pub webhook_secret: Option<SecretRef>,
    /// Secret with the credentials for fetching.
    #[serde(default)]
    pub credentials: Option<SecretRef>,
    /// The Git host's API, for statuses, pull requests and `oast repository connect`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[since(Feature::GitHosts)]
    pub host: Option<GitHostSpec>,
    /// Reports runs to the Git host as commit statuses, and on GitHub as checks and deployments.
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[since(Feature::CommitStatuses)]
    pub statuses: Option<StatusSettings>,
    /// Logins for Git LFS servers that `credentials` does not open.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[key(ListOf(LfsLogin::FORMAT).at_most(16, "a repository can have at most $MAX LFS servers"))]
    #[since(Feature::RemoteAccess)]
    pub lfs: Vec<LfsLogin>,
    /// Public keys of the SSH server, as `ssh-keyscan` prints them. Default: each member and worker
    /// trusts the first key that it sees.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[key(ListOf(FixedText(read_host_key)).at_most(16, "a repository can have at most $MAX host keys"))]
    #[since(Feature::RemoteAccess)]
    pub host_keys: Vec<String>,
}

/// What follows a Repository's name in that of the secret which `oast repository connect` creates for
/// its webhook.
pub const WEBHOOK_SECRET_SUFFIX: &str = "-git-webhook";
/// Characters of a Repository's name that those secrets' names start with.
pub const SECRET_PREFIX_MAX: usize = 50;

impl RepositorySpec {
    /// Whether both are one team's view of one repository on one Git host, so that a webhook and a
    /// scan serve both.
    pub fn has_same_remote(&self, other: &RepositorySpec) -> bool {
        self.team == other.team && self.url == other.url && self.git_host() == other.git_host()
    }

    /// Whether the branch patterns include this branch.
    pub fn watches(&self, branch: &str) -> bool {
        is_watched(&self.branches, branch)
    }

    /// Whether the tag patterns include this tag.
    pub fn watches_tag(&self, tag: &str) -> bool {
        self.tags.iter().any(|glob| glob_matches(glob, tag))
    }

    /// The branch that the resource names: its `defaultBranch`, or the only one that it watches.
    pub fn named_branch(&self) -> Option<&str> {
        match (&self.default_branch, &self.branches[..]) {
            (Some(named), _) => Some(named),
            (None, [only]) if !only.contains(GLOB_CHARACTERS) => Some(only),
            (None, _) => None,
        }
    }

    /// The default branch: the named one, else the remote's, else `main` or `master`.
    pub fn default_among<'a>(
        &'a self,
        remote: Option<&'a str>,
        exists: impl Fn(&str) -> bool,
    ) -> Option<&'a str> {
        let remote = remote.filter(|branch| self.watches(branch));
        let mut usual = USUAL_BRANCHES.into_iter();
        let usual = || usual.find(|branch| self.watches(branch) && exists(branch));
        self.named_branch().or(remote).or_else(usual)
    }

    /// Where the Git host's API has the repository, if that is known.
    pub fn git_host(&self) -> Option<GitHostAddress> {
        GitHostAddress::of(&self.url, self.host.as_ref())
    }

    /// The GitHub App that signs in to the API.
    pub fn github_app(&self) -> Option<&GithubAppSpec> {
        self.host.as_ref()?.app.as_ref()
    }

    /// The secret for the host's API: an App's private key, or a token.
    pub fn host_secret(&self) -> Option<&SecretRef> {
        let key = self.github_app().map(|app| &app.private_key);
        let token = self.host.as_ref().and_then(|host| host.token.as_ref());
        let credentials = self.credentials.as_ref().filter(|_| is_http(&self.url));
        key.or(token).or(credentials)
    }

    /// The secrets with which it is fetched, its host is called and its webhooks are signed.
    pub fn secrets(&self) -> impl Iterator<Item = &crate::names::SecretName> {
        let own = self.credentials.iter().chain(&self.webhook_secret);
        let logins = self.lfs.iter().map(|login| &login.credentials);
        let all = own.chain(self.host_secret()).chain(logins);
        all.map(|named| &named.secret)
    }

    /// Whether fetching uses tokens of the GitHub App.
    pub fn fetches_as_app(&self) -> bool {
        let is_only_login = |app: &GithubAppSpec| {
            let credentials = self.credentials.as_ref();
            credentials.is_none_or(|credentials| *credentials == app.private_key)
        };
        is_http(&self.url) && self.github_app().is_some_and(is_only_login)
    }

    /// The secret for fetching. If it is an App's private key, Git gets a token in its place.
    pub fn fetch_secret(&self) -> Option<SecretRef> {
        match self.fetches_as_app() {
            true => self.host_secret().cloned(),
            false => self.credentials.clone(),
        }
    }

    /// The settings that a source task needs.
    pub fn access(&self) -> RemoteAccess {
        RemoteAccess {
            lfs: self.lfs.clone(),
            host_keys: self.host_keys.clone(),
            ..RemoteAccess::default()
        }
    }

    /// Returns the name under which the farm hosts the repository, if it does.
    pub fn hosted(&self) -> Option<&str> {
        hosted_repository_name(&self.url)
    }
}

/// Returns the repository name in a `farm:NAME` URL.
pub fn hosted_repository_name(url: &str) -> Option<&str> {
    let name = url.strip_prefix(HOSTED)?;
    check_scoped(name).is_ok().then_some(name)
}

/// Returns the URL of a repository that the farm hosts.
pub fn hosted_url(key: &str) -> String {
    format!("{HOSTED}{key}")
}

/// Returns the team that owns a hosted repository: that of the resource with the same name,
/// otherwise that of the first resource that refers to it.
pub fn owner_of_hosted<'a>(
    all: impl Iterator<Item = &'a RepositorySpec>,
    hosted: &str,
) -> Option<&'a TeamName> {
    let mut first = None;
    for repository in all.filter(|repository| repository.hosted() == Some(hosted)) {
        if repository.name.as_str() == hosted {
            return Some(&repository.team);
        }
        first.get_or_insert(&repository.team);
    }
    first
}

fn is_watched(globs: &[String], branch: &str) -> bool {
    globs.is_empty() || globs.iter().any(|glob| glob_matches(glob, branch))
}

fn read_branch(reader: &mut DocumentReader, node: &YamlNode) -> Option<String> {
    let text = reader.fixed(node, "a branch")?;
    let is_forbidden = |c: char| c.is_whitespace() || c.is_control() || "~^:".contains(c);
    let is_name = !text.is_empty()
        && !text.starts_with("refs/")
        && !text.contains(GLOB_CHARACTERS)
        && !text.contains(is_forbidden);
    if !is_name {
        let message = format!("`{}` is not a valid branch name", shorten_for_message(text));
        let hint = "specify a single branch, such as `main`";
        reader.error_hint(DiagnosticCode::Glob, node.place, message, hint);
    }
    is_name.then(|| text.to_owned())
}

fn check_default_is_watched(
    reader: &mut DocumentReader,
    node: &YamlNode,
    branches: &[String],
    default_branch: &Option<String>,
) {
    if let Some(branch) = default_branch
        && !is_watched(branches, branch)
    {
        let message = format!(
            "`branches` does not include `{}`",
            shorten_for_message(branch)
        );
        let place = node.place_of("defaultBranch");
        let hint = "add the default branch to `branches`";
        reader.error_hint(DiagnosticCode::Contradiction, place, message, hint);
    }
}

fn check_pull_requests(
    reader: &mut DocumentReader,
    node: &YamlNode,
    pull_requests: &bool,
    url: &str,
    host: &Option<GitHostSpec>,
) {
    if *pull_requests {
        check_host_is_known(reader, node, "pullRequests", url, host);
    }
}

/// Reads a clone URL and rejects credentials in it.
fn read_url(reader: &mut DocumentReader, node: &YamlNode) -> Option<String> {
    let text = reader.fixed(node, "a repository address")?;
    let wrong = |r: &mut DocumentReader, why: &str, hint: &str| {
        r.error_hint(
            DiagnosticCode::Address,
            node.place,
            format!("`{}` {why}", shorten_for_message(text)),
            hint,
        );
    };
    if text.chars().any(|c| c.is_whitespace() || c.is_control()) {
        wrong(
            reader,
            "contains a space",
            "use the same address as for `git clone`",
        );
        return None;
    }
    let scheme = ["https://", "http://", "ssh://", "file:///"]
        .into_iter()
        .find(|s| text.starts_with(s));
    // `git@host:path`, but not `-option` and not `ext::command`, which git would run.
    let scp = text.split_once(':').is_some_and(|(host, path)| {
        host.contains('@')
            && !host.starts_with('-')
            && !host.contains('/')
            && !path.starts_with(':')
    });
    if let Some(name) = hosted_repository_name(text) {
        return reader.without_team(node, name).map(hosted_url);
    }
    if scheme.is_none() && !scp && !text.starts_with('/') {
        let hint = "https://host/path.git, ssh://git@host/path.git, git@host:path.git, an absolute path, or farm:NAME for a repository that the farm serves itself";
        wrong(reader, "is not a valid repository address", hint);
        return None;
    }
    let authority = scheme
        .map(|s| text[s.len()..].split('/').next().unwrap_or_default())
        .unwrap_or_default();
    // Bitbucket and Azure DevOps include the user name in the clone URLs that they show.
    let (user, host) = authority.split_once('@').unwrap_or(("", authority));
    let is_secret = user.contains(':') || (scheme != Some("ssh://") && looks_secret(user));
    if is_secret {
        // Do not echo the URL: the part before the @ may be secret.
        let message = "the address contains credentials";
        let hint = "remove them, use `credentials: { secret: NAME }` and run `oast secret set NAME --team TEAM`";
        reader.error_hint(DiagnosticCode::Secret, node.place, message, hint);
        return None;
    }
    for page in ["/tree/", "/blob/", "/-/"] {
        if scheme.is_some()
            && ["github.com", "gitlab.com"].contains(&host)
            && let Some((repository, _)) = text.split_once(page)
        {
            let message = format!(
                "`{}` is a repository's web page, not its clone URL",
                shorten_for_message(text)
            );
            let hint = format!("use {}.git", repository.trim_end_matches(".git"));
            reader.warn(DiagnosticCode::NoEffect, node.place, message, hint);
        }
    }
    Some(match user {
        name if !name.is_empty() && scheme != Some("ssh://") => {
            text.replacen(&format!("{name}@"), "", 1)
        }
        _ => text.to_owned(),
    })
}

/// Whether the user part of a URL may be a token, judging by its length and known markers.
fn looks_secret(user: &str) -> bool {
    const NAME_MAX: usize = 39;
    const MARKS: [&str; 6] = ["ghp_", "gho_", "github_pat_", "glpat-", "oauth", "token"];
    let lower = user.to_ascii_lowercase();
    let digits = user.bytes().filter(u8::is_ascii_digit).count();
    user.len() > NAME_MAX
        || MARKS.iter().any(|mark| lower.contains(mark))
        || (user.len() >= 20 && digits >= 3)
}
