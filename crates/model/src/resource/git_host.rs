//! The service that hosts a Repository, and how the farm signs in to its API.

#[cfg(test)]
mod tests;

use serde::{Deserialize, Serialize};

use crate::format::*;
use crate::pipeline::SecretRef;

/// The API of the service that hosts a repository.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(
    what = "a Git host",
    schema = "GitHost",
    check = check_one_login(token, app),
    hint("type provider", "use `kind` instead"),
    hint("url apiUrl", "use `api` instead"),
    hint("secret credentials", "use `token: { secret: NAME }` instead")
)]
pub struct GitHostSpec {
    /// The product. Default: recognized from the URL of a public service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[since(Feature::GitHosts)]
    pub kind: Option<GitHostKind>,
    /// Base URL of the API, such as `https://git.example.com/api/v1`. Default: derived from the
    /// repository's URL.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[key(FixedText(read_api))]
    #[since(Feature::GitHosts)]
    pub api: Option<String>,
    /// Secret with a token for the API. Default: the repository's `credentials`, if its URL is
    /// HTTP or HTTPS.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[since(Feature::GitHosts)]
    pub token: Option<SecretRef>,
    /// GitHub App for the API. It also fetches, unless the repository has `credentials`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[since(Feature::GitHosts)]
    pub app: Option<GithubAppSpec>,
}

/// A GitHub App that is installed on the repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(
    what = "a GitHub App",
    schema = "GithubApp",
    hint("key secret", "use `privateKey: { secret: NAME }` instead"),
    hint(
        "installation installationId",
        "the farm finds the installation automatically; remove this key"
    )
)]
pub struct GithubAppSpec {
    /// The App ID on the App's settings page.
    #[key(NumberIn("an App ID", 1, u32::MAX))]
    #[since(Feature::GitHosts)]
    pub id: u32,
    /// Secret with the App's private key in PEM format.
    #[since(Feature::GitHosts, unless = |_: &SecretRef| false)]
    pub private_key: SecretRef,
}

/// A product that hosts Git repositories.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, FileKeyword,
)]
#[serde(rename_all = "snake_case")]
#[keys(what = "a Git host's kind")]
pub enum GitHostKind {
    /// GitHub or GitHub Enterprise.
    #[since(Feature::GitHosts)]
    Github,
    /// Azure DevOps Services or Server.
    #[since(Feature::GitHosts)]
    AzureDevops,
    /// GitLab.
    #[since(Feature::GitHosts)]
    Gitlab,
    /// Bitbucket Cloud.
    #[since(Feature::GitHosts)]
    Bitbucket,
    /// Gitea or Forgejo.
    #[since(Feature::GitHosts)]
    Gitea,
}

impl GitHostKind {
    /// Every kind.
    pub const ALL: [GitHostKind; 5] = [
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

/// Where a host's API has a repository.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct GitHostAddress {
    /// The product.
    pub kind: GitHostKind,
    /// The API's base URL without a final slash. On Azure DevOps it ends with the organization.
    pub api: String,
    /// `OWNER/NAME` as the URL spells it, with subgroups on GitLab. On Azure DevOps it is
    /// `PROJECT/NAME`.
    pub path: String,
}

impl GitHostAddress {
    /// Finds the API for a clone URL. `None` if the kind is unknown or the URL names no repository.
    pub fn of(url: &str, host: Option<&GitHostSpec>) -> Option<GitHostAddress> {
        let url = CloneUrl::parse(url)?;
        let declared = host.and_then(|host| host.kind);
        let has_app = host.is_some_and(|host| host.app.is_some());
        let kind = declared.or_else(|| url.kind());
        let kind = kind.or_else(|| has_app.then_some(GitHostKind::Github))?;
        let api = host.and_then(|host| host.api.as_deref());
        let (derived, path) = match kind {
            GitHostKind::AzureDevops => url.on_azure_devops()?,
            GitHostKind::Gitlab => url.on_gitlab(api)?,
            _ => url.with_owner(kind)?,
        };
        let api = match api {
            Some(api) => api.to_owned(),
            None if url.host.is_empty() => return None,
            None => derived,
        };
        Some(GitHostAddress { kind, api, path })
    }
}

/// The parts of a clone URL.
struct CloneUrl<'a> {
    /// The host's name in lower case, without a port. Empty for a local path.
    host: String,
    /// The web server. For SSH, that is assumed to be HTTPS on the same host.
    origin: String,
    is_http: bool,
    /// The path's segments, without `.git`.
    segments: Vec<&'a str>,
}

impl<'a> CloneUrl<'a> {
    fn parse(url: &'a str) -> Option<CloneUrl<'a>> {
        let (scheme, (authority, path)) = match url.split_once("://") {
            Some((scheme, rest)) => (scheme, rest.split_once('/')?),
            None if url.starts_with('/') => ("file", ("", url)),
            None if url.contains('@') => ("ssh", url.split_once(':')?),
            None => return None,
        };
        let authority = authority.rsplit('@').next()?.to_ascii_lowercase();
        let host = match authority.rsplit_once(':') {
            Some((host, port)) if !port.contains(']') => host.to_owned(),
            _ => authority.clone(),
        };
        let is_http = matches!(scheme, "http" | "https");
        let origin = match is_http {
            true => format!("{scheme}://{authority}"),
            false => format!("https://{host}"),
        };
        let path = path.split(['?', '#']).next()?.trim_end_matches('/');
        let path = path.strip_suffix(".git").unwrap_or(path);
        let segments: Vec<&str> = path.split('/').filter(|it| !it.is_empty()).collect();
        let is_relative = segments.iter().any(|it| matches!(*it, "." | ".."));
        (!is_relative).then_some(CloneUrl {
            host,
            origin,
            is_http,
            segments,
        })
    }

    fn kind(&self) -> Option<GitHostKind> {
        Some(match self.host.as_str() {
            "github.com" | "www.github.com" | "ssh.github.com" => GitHostKind::Github,
            "gitlab.com" | "altssh.gitlab.com" => GitHostKind::Gitlab,
            "bitbucket.org" | "altssh.bitbucket.org" => GitHostKind::Bitbucket,
            "codeberg.org" | "gitea.com" => GitHostKind::Gitea,
            "dev.azure.com" | "ssh.dev.azure.com" => GitHostKind::AzureDevops,
            host if host.ends_with(".ghe.com") => GitHostKind::Github,
            host if host.ends_with(".visualstudio.com") => GitHostKind::AzureDevops,
            _ if self.segments.contains(&"_git") => GitHostKind::AzureDevops,
            _ => return None,
        })
    }

    /// The origin, followed by `segments`.
    fn below(&self, segments: &[&str]) -> String {
        [&[self.origin.as_str()][..], segments].concat().join("/")
    }

    /// The API and path on a host whose repositories are `OWNER/NAME`.
    fn with_owner(&self, kind: GitHostKind) -> Option<(String, String)> {
        let (prefix, path) = self.segments.split_last_chunk::<2>()?;
        let api = match kind {
            GitHostKind::Gitea if self.is_http => format!("{}/api/v1", self.below(prefix)),
            GitHostKind::Gitea => format!("{}/api/v1", self.origin),
            // Another server must not get Bitbucket Cloud's address by default, nor its token.
            GitHostKind::Bitbucket if self.kind() != Some(kind) => format!("{}/2.0", self.origin),
            GitHostKind::Bitbucket => "https://api.bitbucket.org/2.0".to_owned(),
            _ if self.host.ends_with(".ghe.com") => format!("https://api.{}", self.host),
            _ if self.kind() == Some(kind) => "https://api.github.com".to_owned(),
            _ => format!("{}/api/v3", self.origin),
        };
        Some((api, path.join("/")))
    }

    /// Groups nest, so only `api` can tell that the server is installed below a path.
    fn on_gitlab(&self, api: Option<&str>) -> Option<(String, String)> {
        let root = api.and_then(|api| api.strip_suffix("/api/v4"));
        let depth = root.map_or(0, |root| root.split('/').skip(3).count());
        let skipped = match (self.is_http, self.host.is_empty()) {
            (true, _) => depth,
            (false, true) => self.segments.len().checked_sub(2)?,
            (false, false) => 0,
        };
        let path = self.segments.get(skipped..).filter(|it| it.len() >= 2)?;
        let origin = self.origin.replacen("://altssh.", "://", 1);
        Some((format!("{origin}/api/v4"), path.join("/")))
    }

    fn on_azure_devops(&self) -> Option<(String, String)> {
        // The old host names contain the organization.
        let is_old = self.is_http && self.host.ends_with(".visualstudio.com");
        let (api, project, name) = match self.segments[..] {
            ["v3", organization, project, name] if !self.is_http => (
                format!("https://dev.azure.com/{organization}"),
                project,
                name,
            ),
            // A repository that is named like its project can leave the project out.
            ["_git", name] | ["DefaultCollection", "_git", name] if is_old => {
                (self.origin.clone(), name, name)
            }
            [organization, "_git", name] if !is_old => (self.below(&[organization]), name, name),
            [ref collection @ .., project, "_git", name] => (self.below(collection), project, name),
            _ => return None,
        };
        Some((api, format!("{project}/{name}")))
    }
}

/// Whether Git sends a token or password to this URL.
pub(super) fn is_http(url: &str) -> bool {
    url.starts_with("https://") || url.starts_with("http://")
}

/// Reports an error at `key`, which needs the host's API, unless that is known.
pub(super) fn check_host_is_known(
    reader: &mut DocumentReader,
    node: &YamlNode,
    key: &str,
    url: &str,
    host: &Option<GitHostSpec>,
) {
    if GitHostAddress::of(url, host.as_ref()).is_some() {
        return;
    }
    let has_kind = host.as_ref().is_some_and(|host| host.kind.is_some());
    let (cause, hint) = match (url.starts_with("farm:"), has_kind) {
        (true, _) => (
            "the farm itself hosts this repository",
            "remove the key, or use a repository on a Git host",
        ),
        (false, true) => (
            "`url` does not refer to a repository on that host",
            "use the clone URL shown by the host; for a local path, also set `host.api`",
        ),
        (false, false) => (
            "the kind of host cannot be determined from `url`",
            "add `host: { kind: KIND }` with github, azure-devops, gitlab, bitbucket or gitea",
        ),
    };
    let message = format!("`{key}` requires a Git host's API, but {cause}");
    let place = node.place_of(key);
    reader.error_hint(DiagnosticCode::Contradiction, place, message, hint);
}

/// Checks a Repository's `host` against its URL.
pub(super) fn check_host(
    reader: &mut DocumentReader,
    node: &YamlNode,
    url: &str,
    host: &Option<GitHostSpec>,
) {
    let Some(spec) = host else {
        return;
    };
    check_host_is_known(reader, node, "host", url, host);
    if let Some(address) = GitHostAddress::of(url, Some(spec))
        && address.kind != GitHostKind::Github
        && spec.app.is_some()
    {
        let message = format!("{} does not support GitHub Apps", address.kind.title());
        let hint = "replace `app` with `token: { secret: NAME }`";
        let place = node.place_of("host");
        reader.error_hint(DiagnosticCode::Contradiction, place, message, hint);
    }
}

fn check_one_login(
    reader: &mut DocumentReader,
    node: &YamlNode,
    token: &Option<SecretRef>,
    app: &Option<GithubAppSpec>,
) {
    if token.is_some() && app.is_some() {
        let message = "a Git host cannot have both `token` and `app`";
        let hint = "remove `token`: the App creates its own tokens";
        let place = node.place_of("token");
        reader.error_hint(DiagnosticCode::Contradiction, place, message, hint);
    }
}

fn read_api(reader: &mut DocumentReader, node: &YamlNode) -> Option<String> {
    let api = reader.fixed(node, "an API address")?.trim_end_matches('/');
    let is_plain = |c: char| c.is_ascii_graphic() && !"@?#\\".contains(c);
    if is_http(api) && api.chars().all(is_plain) {
        return Some(api.to_owned());
    }
    // Do not echo the URL: it may contain a token.
    let message = "an API address must be an HTTP or HTTPS URL without credentials or a query";
    let hint = "use a URL such as https://git.example.com/api/v1, and put the token in `token`";
    reader.error_hint(DiagnosticCode::Address, node.place, message, hint);
    None
}

/// The branch to which connecting limits its secrets. Git allows no such name, so steps get none of
/// them even after their Repository is deleted.
pub const NO_STEP_BRANCH: &str = "no-step.lock";
