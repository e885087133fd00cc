//! Resolves a URL that a commit or a pull request supplies, against the remote that it came from.
//!
//! Anybody who can commit chooses such a URL. The repository's credentials therefore go only to its
//! own host, and any other host is reached like a step would reach it.

use std::collections::BTreeMap;

use oast_model::resource::hosted_repository_name;

/// A remote, and how it is reached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ResolvedRemote {
    pub url: String,
    /// Whether it is on another host than the Repository.
    pub is_foreign: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Transport {
    Http,
    Https,
    Ssh,
    Local,
}

/// The parts of a clone URL.
#[derive(Debug)]
struct CloneUrl<'a> {
    transport: Transport,
    /// Everything before the path, such as `https://host/` or `git@host:`.
    prefix: &'a str,
    /// The host and port, as written.
    server: &'a str,
    path: &'a str,
}

impl<'a> CloneUrl<'a> {
    fn parse(url: &'a str) -> Option<CloneUrl<'a>> {
        let local = url.strip_prefix("file://").unwrap_or(url).strip_prefix('/');
        let (transport, authority, path) = match (local, url.split_once("://")) {
            (Some(path), _) => (Transport::Local, "", path),
            (None, Some((scheme, rest))) => {
                let transport = match scheme {
                    "http" => Transport::Http,
                    "https" => Transport::Https,
                    "ssh" => Transport::Ssh,
                    _ => return None,
                };
                let (authority, path) = rest.split_once('/')?;
                (transport, authority, path)
            }
            (None, None) => {
                let (authority, path) = url.split_once(':')?;
                let is_scp = !authority.contains('/') && !path.starts_with(':');
                is_scp.then_some((Transport::Ssh, authority, path))?
            }
        };
        let server = authority.rsplit('@').next()?;
        let is_plain = |c: char| c.is_ascii_alphanumeric() || ".-_:[]".contains(c);
        let is_valid = server.chars().all(is_plain) && !authority.starts_with('-');
        is_valid.then(|| CloneUrl {
            transport,
            prefix: &url[..url.len() - path.len()],
            server,
            path,
        })
    }

    fn is_web(&self) -> bool {
        matches!(self.transport, Transport::Http | Transport::Https)
    }

    fn host_and_port(&self) -> (String, Option<u16>) {
        let split = self.server.rsplit_once(':');
        let split = split.and_then(|(host, port)| Some((host, port.parse().ok()?)));
        let usual = match self.transport {
            Transport::Http => Some(80),
            Transport::Https => Some(443),
            Transport::Ssh => Some(22),
            Transport::Local => None,
        };
        let (host, port) = split.map_or((self.server, usual), |(host, port)| (host, Some(port)));
        (host.to_ascii_lowercase(), port)
    }

    /// Whether both name one service. A host serves the same repositories over SSH and the web.
    fn is_on_server_of(&self, other: &CloneUrl<'_>) -> bool {
        let (own, theirs) = (self.host_and_port(), other.host_and_port());
        match (self.transport, other.transport) {
            (Transport::Ssh, Transport::Http | Transport::Https)
            | (Transport::Http | Transport::Https, Transport::Ssh) => own.0 == theirs.0,
            (a, b) => a == b && own == theirs,
        }
    }
}

/// The host and port of a web URL, as Git shows them when it asks for a password.
pub(super) fn web_server(url: &str) -> Option<&str> {
    CloneUrl::parse(url)
        .filter(CloneUrl::is_web)
        .map(|url| url.server)
}

/// Applies a relative URL such as `../theme.git` to a repository's path.
fn apply_relative_url(path: &str, relative: &str) -> Result<String, String> {
    let mut parts: Vec<&str> = path.trim_end_matches('/').split('/').collect();
    for part in relative.split('/') {
        match part {
            "" | "." => {}
            ".." if parts.pop().is_some() => {}
            ".." => return Err("points outside its server".to_owned()),
            part => parts.push(part),
        }
    }
    Ok(parts.join("/"))
}

/// Resolves `url`, which a commit of `parent` names. `siblings` are the team's hosted repositories.
/// Without credentials, SSH cannot stand in for a web URL. An error follows "its URL".
pub(super) fn resolve_remote(
    parent: &ResolvedRemote,
    url: &str,
    siblings: &BTreeMap<String, String>,
    has_credentials: bool,
) -> Result<ResolvedRemote, String> {
    if url.contains(|c: char| c.is_whitespace() || c.is_control()) {
        return Err("contains a space".to_owned());
    }
    let beside = |url: String| ResolvedRemote {
        url,
        is_foreign: parent.is_foreign,
    };
    let base =
        CloneUrl::parse(&parent.url).filter(|_| hosted_repository_name(&parent.url).is_none());
    if url.starts_with("./") || url.starts_with("../") {
        if let Some(base) = base {
            return Ok(beside(format!(
                "{}{}",
                base.prefix,
                apply_relative_url(base.path, url)?
            )));
        }
        let name = url.strip_prefix("../").unwrap_or(url);
        let sibling = siblings.get(name.trim_end_matches('/').trim_end_matches(".git"));
        let sibling =
            sibling.ok_or("does not refer to a repository that the farm hosts for this team")?;
        return Ok(beside(sibling.clone()));
    }
    let clone_url =
        CloneUrl::parse(url).ok_or("is neither relative nor an http, https or ssh URL")?;
    let needs_key = |base: &CloneUrl<'_>| base.transport == Transport::Ssh && !has_credentials;
    if let Some(base) = base.filter(|base| clone_url.is_on_server_of(base) && !needs_key(base)) {
        return Ok(beside(format!("{}{}", base.prefix, clone_url.path)));
    }
    match clone_url.transport {
        Transport::Http | Transport::Https => {
            let scheme = url.split_once("://").map_or("", |(scheme, _)| scheme);
            Ok(ResolvedRemote {
                url: format!("{scheme}://{}/{}", clone_url.server, clone_url.path),
                is_foreign: true,
            })
        }
        Transport::Ssh => Err(
            "needs an SSH key, but this run has none for that host; use an https URL".to_owned(),
        ),
        Transport::Local => Err("is a path on the worker; use a relative or https URL".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolved(parent: &str, url: &str, has_credentials: bool) -> Option<(String, bool)> {
        let parent = ResolvedRemote {
            url: parent.to_owned(),
            is_foreign: false,
        };
        let siblings = BTreeMap::from([("lib".to_owned(), "farm:lib".to_owned())]);
        let remote = resolve_remote(&parent, url, &siblings, has_credentials).ok()?;
        Some((remote.url, remote.is_foreign))
    }

    #[test]
    fn only_the_own_server_is_reached_with_the_credentials() {
        let (web, ssh) = ("https://git.test/a/web.git", "git@git.test:a/web.git");
        let own = |url: &str| Some((url.to_owned(), false));
        let foreign = |url: &str| Some((url.to_owned(), true));
        for (parent, url, expected) in [
            (web, "../lib.git", own("https://git.test/a/lib.git")),
            (web, "../../b/lib", own("https://git.test/b/lib")),
            (web, "../../../other.test/lib", None),
            (
                web,
                "https://ann@GIT.test:443/b/lib",
                own("https://git.test/b/lib"),
            ),
            (web, "git@git.test:b/lib", own("https://git.test/b/lib")),
            (ssh, "https://git.test/b/lib", own("git@git.test:b/lib")),
            (ssh, "../lib.git", own("git@git.test:a/lib.git")),
            (
                web,
                "http://git.test/b/lib",
                foreign("http://git.test/b/lib"),
            ),
            (
                web,
                "https://git.test:8443/lib",
                foreign("https://git.test:8443/lib"),
            ),
            (
                web,
                "https://git.test@other.test/lib",
                foreign("https://other.test/lib"),
            ),
            (
                web,
                "https://git.test.other.test/lib",
                foreign("https://git.test.other.test/lib"),
            ),
            (ssh, "git@other.test:lib", None),
            (ssh, "ssh://git@git.test:2222/lib", None),
            (web, "/srv/git/lib", None),
            (web, "file:///srv/git/lib", None),
            (web, "ext::command", None),
            (web, "git://git.test/lib", None),
            (web, "farm:lib", None),
            ("/srv/git/web", "../lib", own("/srv/git/lib")),
            ("farm:web", "../lib.git", own("farm:lib")),
            ("farm:web", "../of-another-team.git", None),
            ("farm:web", "farm:lib", None),
            (
                "farm:web",
                "https://git.test/lib",
                foreign("https://git.test/lib"),
            ),
        ] {
            assert_eq!(resolved(parent, url, true), expected, "{url} of {parent}");
        }
        let public = "https://git.test/b/lib";
        assert_eq!(resolved(ssh, public, false), foreign(public));
    }
}
