//! `[[bake.registries]]`: how a worker reaches a container registry.

use camino::Utf8PathBuf;
use oast_daemon::config::ConfigProblems;
use oast_model::names;
use oast_model::pipeline::registry_host;
use serde::Deserialize;
use url::Url;

/// Settings for one container registry. Other registries are reached over HTTPS, with the
/// pipeline's login or without one.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RegistryConfig {
    /// The registry as image names have it, such as `docker.io` or `hub.example.com:5000`. Required.
    pub host: String,
    /// URL of a registry to ask instead. Its path, if it has one, is put before each repository's
    /// name. Default none.
    pub mirror: Option<String>,
    /// Whether `host` itself is asked when `mirror` fails. Default false.
    pub fallback: bool,
    /// Whether `mirror` gets a pipeline's login for `host` when it has no login from the worker.
    /// Default false.
    pub forward_logins: bool,
    /// Whether `host` speaks HTTP without TLS. Default false.
    pub plain_http: bool,
    /// File with `USER:PASSWORD`, for `mirror` if there is one, and otherwise for pipelines without
    /// a login of their own. It is read for each bake. Default none.
    pub credentials_file: Option<Utf8PathBuf>,
    /// Whether the identity of `[azure]` is used like `credentials_file`, at an Azure Container
    /// Registry. Default false.
    pub azure_identity: bool,
    /// The teams that may use `credentials_file` or `azure_identity`. Default: all.
    pub teams: Vec<String>,
}

impl RegistryConfig {
    /// Sends all requests for `host` to `mirror`.
    pub fn mirrored(host: &str, mirror: &str) -> RegistryConfig {
        RegistryConfig {
            host: host.to_owned(),
            mirror: Some(mirror.to_owned()),
            ..RegistryConfig::default()
        }
    }

    /// Whether a team's pipelines may use the worker's login.
    pub(crate) fn lends_login_to(&self, team: &str) -> bool {
        self.teams.is_empty() || self.teams.iter().any(|listed| listed == team)
    }

    /// What is wrong with the entry, as sentences that follow its host.
    fn mistakes(&self, has_azure: bool) -> Vec<&'static str> {
        let is_origin = |url: Url| {
            matches!(url.scheme(), "http" | "https")
                && url.username().is_empty()
                && url.password().is_none()
                && url.query().is_none()
        };
        let has_file = self.credentials_file.is_some();
        let rules = [
            (
                self.mirror
                    .iter()
                    .all(|url| Url::parse(url).is_ok_and(is_origin)),
                "needs a `mirror` such as https://hub.example.com, without credentials or a query",
            ),
            (
                self.mirror.is_some() || !self.fallback,
                "has `fallback`, which has no effect without `mirror`",
            ),
            (
                self.credentials_file.iter().all(|path| path.is_absolute()),
                "needs an absolute path in `credentials_file`",
            ),
            (
                !(has_file && self.azure_identity),
                "has both `credentials_file` and `azure_identity`; keep one",
            ),
            (
                has_azure || !self.azure_identity,
                "has `azure_identity`, which needs an [azure] section",
            ),
            (
                self.teams.is_empty() || has_file || self.azure_identity,
                "has `teams`, which has no effect without `credentials_file` or `azure_identity`",
            ),
            (
                self.teams.iter().all(|team| names::check(team).is_ok()),
                "has an invalid name in `teams`",
            ),
        ];
        let broken = rules.into_iter().filter(|(holds, _)| !holds);
        broken.map(|(_, mistake)| mistake).collect()
    }
}

pub(super) fn validate_registries(
    all: &[RegistryConfig],
    has_azure: bool,
    problems: &mut ConfigProblems,
) {
    let mut report = |text: String| problems.require(false, "bake.registries", text);
    for (index, registry) in all.iter().enumerate() {
        let host = &registry.host;
        match registry_host(host) {
            Some(canonical) if canonical == *host => {}
            Some(canonical) => report(format!("the host {host} must be written as {canonical}")),
            None => {
                report(
                    "each `host` must be a host name with an optional port, such as docker.io"
                        .into(),
                );
                continue;
            }
        }
        if all[..index].iter().any(|earlier| earlier.host == *host) {
            report(format!("{host} is listed twice"));
        }
        for mistake in registry.mistakes(has_azure) {
            report(format!("{host} {mistake}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_contradiction_is_named() {
        for (entry, expected) in [
            (json!({ "mirror": "hub.test" }), "needs a `mirror`"),
            (
                json!({ "mirror": "https://a:b@hub.test" }),
                "without credentials",
            ),
            (json!({ "fallback": true }), "no effect without `mirror`"),
            (json!({ "credentials_file": "login" }), "absolute path"),
            (json!({ "azure_identity": true }), "[azure]"),
            (json!({ "teams": ["shop"] }), "has `teams`"),
        ] {
            let registry: RegistryConfig = serde_json::from_value(entry).unwrap();
            let mistakes = registry.mistakes(false);
            assert!(
                matches!(mistakes[..], [only] if only.contains(expected)),
                "{mistakes:?}"
            );
        }
        let good = RegistryConfig::mirrored("docker.io", "https://hub.test/cache");
        assert!(good.mistakes(false).is_empty());
    }
}
