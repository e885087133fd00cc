//! Reads the proxy settings from the host's apt configuration.
//!
//! apt's configuration is a tree written either as `Acquire::http::Proxy "…";` or with braces.
//! Only what is needed to follow both spellings is understood; `#include` and `#clear` are not.

use std::collections::BTreeMap;

use camino::{Utf8Path, Utf8PathBuf};

/// The files of a `.d` directory in the order in which apt reads them. Empty if the directory does
/// not exist.
pub fn config_part_files(folder: &Utf8Path) -> Vec<Utf8PathBuf> {
    let mut files: Vec<Utf8PathBuf> = folder
        .read_dir_utf8()
        .into_iter()
        .flatten()
        .filter_map(Result::ok)
        .map(|entry| entry.path().to_owned())
        .collect();
    files.sort();
    files
}

/// The proxies of apt's configuration.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct AptProxies {
    /// Values by lower-case key, such as `acquire::https::proxy::deb.example`.
    settings: BTreeMap<String, String>,
}

impl std::fmt::Debug for AptProxies {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // The values may contain passwords.
        f.debug_set().entries(self.settings.keys()).finish()
    }
}

/// The value that turns the proxy off.
pub const DIRECT: &str = "DIRECT";
const GENERAL: &str = "acquire::http::proxy";

impl AptProxies {
    /// The proxy for every URL without a more specific setting, if the machine has one.
    pub fn general(&self) -> Option<&str> {
        let proxy = self.settings.get(GENERAL).map(String::as_str);
        proxy.filter(|value| !value.eq_ignore_ascii_case(DIRECT))
    }

    /// The setting for a host or for HTTPS, if there is one: a proxy or [`DIRECT`].
    pub fn specific(&self, is_tls: bool, host: &str) -> Option<&str> {
        let host = host.to_ascii_lowercase();
        // As in apt, HTTPS inherits each setting of HTTP, and a host's comes first.
        let keys = [
            is_tls.then(|| format!("acquire::https::proxy::{host}")),
            Some(format!("{GENERAL}::{host}")),
            is_tls.then(|| "acquire::https::proxy".to_owned()),
        ];
        let mut keys = keys.into_iter().flatten();
        keys.find_map(|key| self.settings.get(&key).map(String::as_str))
    }
}

/// Reads the proxies that the machine's apt uses.
pub fn read_proxies(apt_root: &Utf8Path) -> AptProxies {
    let mut files: Vec<_> = config_part_files(&apt_root.join("apt.conf.d"))
        .into_iter()
        .filter(|path| matches!(path.extension(), None | Some("conf")))
        .collect();
    files.push(apt_root.join("apt.conf"));
    let mut proxies = AptProxies::default();
    for file in files {
        let Ok(text) = std::fs::read_to_string(&file) else {
            continue;
        };
        for (key, value) in parse_settings(&text) {
            let key = key.to_ascii_lowercase();
            if key.starts_with(GENERAL) || key.starts_with("acquire::https::proxy") {
                proxies.settings.insert(key, value);
            }
        }
    }
    proxies.settings.retain(|_, value| !value.is_empty());
    proxies
}

/// Reads `key "value";` pairs, with the enclosing scopes joined by `::`.
fn parse_settings(text: &str) -> Vec<(String, String)> {
    let mut settings = Vec::new();
    let mut scopes: Vec<String> = Vec::new();
    let mut words: Vec<String> = Vec::new();
    let text = without_comments(text);
    let mut rest = text.as_str();
    loop {
        let trimmed = rest.trim_start();
        let Some(first) = trimmed.chars().next() else {
            break;
        };
        let token_length = match first {
            '"' => {
                let inner = trimmed[1..].split('"').next().unwrap_or_default();
                words.push(inner.to_owned());
                (inner.len() + 2).min(trimmed.len())
            }
            '{' => {
                scopes.push(std::mem::take(&mut words).join("::"));
                1
            }
            '}' => {
                scopes.pop();
                words.clear();
                1
            }
            ';' => {
                if let [key, value] = words.as_slice() {
                    let mut path = scopes.clone();
                    path.push(key.clone());
                    settings.push((path.join("::"), value.clone()));
                }
                words.clear();
                1
            }
            _ => {
                let end = trimmed
                    .find(|c: char| c.is_whitespace() || matches!(c, '"' | '{' | '}' | ';'))
                    .unwrap_or(trimmed.len());
                words.push(trimmed[..end].to_owned());
                end
            }
        };
        rest = &trimmed[token_length..];
    }
    settings
}

/// Cuts `//` and `#` comments at the start of a line and `/* … */` anywhere.
fn without_comments(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some((before, after)) = rest.split_once("/*") {
        out.push_str(before);
        rest = after.split_once("*/").map_or("", |(_, after)| after);
    }
    out.push_str(rest);
    out.lines()
        .filter(|line| {
            let line = line.trim_start();
            !line.starts_with("//") && !line.starts_with('#')
        })
        .collect::<Vec<_>>()
        .join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn proxy_of(text: &str) -> Option<String> {
        proxies_of(text).general().map(str::to_owned)
    }

    fn proxies_of(text: &str) -> AptProxies {
        let folder = tempfile::tempdir().unwrap();
        let root = Utf8Path::from_path(folder.path()).unwrap();
        std::fs::create_dir(root.join("apt.conf.d")).unwrap();
        std::fs::write(root.join("apt.conf.d/80proxy"), text).unwrap();
        read_proxies(root)
    }

    #[test]
    fn https_and_single_hosts_have_settings_of_their_own() {
        let proxies = proxies_of(
            "Acquire::https::Proxy \"http://tls.example\";\nAcquire::http::Proxy::Near.example \"DIRECT\";",
        );
        assert_eq!(
            proxies.specific(true, "far.example"),
            Some("http://tls.example")
        );
        assert_eq!(proxies.specific(false, "far.example"), None);
        assert_eq!(proxies.specific(true, "near.example"), Some(DIRECT));
    }

    #[test]
    fn both_spellings_of_the_proxy_are_read() {
        let expected = Some("http://cache.example:3142/".to_owned());
        assert_eq!(
            proxy_of("Acquire::http::Proxy \"http://cache.example:3142/\";"),
            expected
        );
        assert_eq!(
            proxy_of("/* x */ Acquire {\n http { Proxy \"http://cache.example:3142/\"; };\n};"),
            expected
        );
    }

    #[test]
    fn other_settings_and_comments_are_not_a_proxy() {
        assert_eq!(
            proxy_of("// Acquire::http::Proxy \"http://x/\";\nAcquire::Retries 3;"),
            None
        );
        assert_eq!(proxy_of("Acquire::http::Proxy \"DIRECT\";"), None);
        assert_eq!(
            proxy_of("Acquire::http::Proxy::a.example \"http://x/\";"),
            None
        );
    }
}
