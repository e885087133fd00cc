//! Reads the logins of the host's apt: `auth.conf` and `auth.conf.d` (apt_auth.conf(5)).

use std::io::ErrorKind;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use camino::Utf8Path;

use super::apt_conf;

/// The logins for archives, in the order in which apt tries them.
#[derive(Clone, Default)]
pub struct AptLogins(Vec<AptLogin>);

#[derive(Clone, Default)]
struct AptLogin {
    /// `[SCHEME://]HOST[:PORT][/PATH]`.
    machine: String,
    user: String,
    password: String,
}

impl std::fmt::Debug for AptLogins {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} logins", self.0.len())
    }
}

/// The parts of a URL that apt's settings refer to.
pub(crate) struct UrlParts<'a> {
    pub(crate) scheme: Option<&'a str>,
    pub(crate) host: &'a str,
    port: Option<&'a str>,
    path: &'a str,
    has_login: bool,
}

impl UrlParts<'_> {
    pub(crate) fn of(url: &str) -> UrlParts<'_> {
        let (scheme, rest) = url.split_once("://").unzip();
        let rest = rest.unwrap_or(url);
        let (authority, path) =
            rest.split_at(rest.find(['/', '?', '#', '\\']).unwrap_or(rest.len()));
        let address = authority.rsplit('@').next().unwrap_or(authority);
        let (host, port) = match address.rsplit_once(':') {
            Some((host, port)) if !port.contains(']') => (host, Some(port)),
            _ => (address, None),
        };
        UrlParts {
            scheme,
            host,
            port,
            path,
            has_login: authority.contains('@'),
        }
    }
}

impl AptLogins {
    /// Reads the machine's files. One that the worker may not read is skipped with a warning.
    pub fn read(apt_root: &Utf8Path) -> AptLogins {
        let parts = apt_conf::config_part_files(&apt_root.join("auth.conf.d")).into_iter();
        let parts = parts.filter(|path| path.extension() == Some("conf"));
        let mut logins = AptLogins::default();
        for path in std::iter::once(apt_root.join("auth.conf")).chain(parts) {
            match std::fs::read_to_string(&path) {
                Ok(text) => logins.add(&text),
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                Err(error) => {
                    tracing::warn!(%path, %error, "Cannot use apt's credentials; give the \
                        worker's user read access to this file.");
                }
            }
        }
        logins
    }

    pub(crate) fn add(&mut self, text: &str) {
        let lines = text
            .lines()
            .filter(|line| !line.trim_start().starts_with('#'));
        let mut words = lines.flat_map(str::split_whitespace);
        let mut logins: Vec<AptLogin> = Vec::new();
        while let Some(word) = words.next() {
            if word == "machine" {
                logins.push(AptLogin::default());
            }
            let field = match (word, logins.last_mut()) {
                ("machine", Some(login)) => &mut login.machine,
                ("login", Some(login)) => &mut login.user,
                ("password", Some(login)) => &mut login.password,
                _ => continue,
            };
            words.next().unwrap_or_default().clone_into(field);
        }
        self.0.extend(logins);
    }

    /// The `Authorization` header for a URL that has no login of its own.
    pub fn authorization(&self, url: &str) -> Option<String> {
        let url = Some(UrlParts::of(url)).filter(|url| !url.has_login)?;
        let login = self.0.iter().find(|login| {
            let machine = UrlParts::of(&login.machine);
            // A password travels unencrypted only if its entry says `http://`.
            url.scheme == Some(machine.scheme.unwrap_or("https"))
                && url.host.eq_ignore_ascii_case(machine.host)
                && machine.port.is_none_or(|port| url.port == Some(port))
                && url.path.starts_with(machine.path)
        })?;
        let pair = format!("{}:{}", login.user, login.password);
        Some(format!("Basic {}", STANDARD.encode(pair)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_goes_only_to_its_scheme_host_port_and_path() {
        let folder = tempfile::tempdir().unwrap();
        let root = Utf8Path::from_path(folder.path()).unwrap();
        std::fs::create_dir(root.join("auth.conf.d")).unwrap();
        let text = "# machine old.example\nmachine deb.example/paid\n  login a\n  password b\n\
            machine http://lan.example:81 login a password b\n";
        std::fs::write(root.join("auth.conf.d/vendor.conf"), text).unwrap();
        std::fs::write(root.join("auth.conf.d/x.bak"), "machine old.example").unwrap();
        let logins = AptLogins::read(root);
        for (url, is_sent) in [
            ("https://deb.example/paid/dists/x", true),
            ("https://deb.example:8443/paid/x", true),
            ("http://deb.example/paid/x", false),
            ("https://deb.example/free/x", false),
            ("https://deb.example.other.example/paid/x", false),
            ("https://me:mine@deb.example/paid/x", false),
            ("http://lan.example:81/x", true),
            ("http://lan.example/x", false),
            ("https://old.example/x", false),
        ] {
            let expected = is_sent.then(|| "Basic YTpi".to_owned());
            assert_eq!(logins.authorization(url), expected, "{url}");
        }
    }
}
