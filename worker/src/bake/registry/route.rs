//! Decides where an image is pulled from, and what to advise if that fails.

use oast_http::HttpError;
use oast_model::names::SecretName;
use oast_model::pipeline::{DOCKER_HUB, ImageReference};
use oast_registry::RegistryError;
use url::Url;

use crate::config::RegistryConfig;

/// The server behind [`DOCKER_HUB`].
const DOCKER_HUB_SERVER: &str = "registry-1.docker.io";

/// A server that may have an image.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct RegistryRoute {
    pub origin: Url,
    pub repository: String,
    pub is_mirror: bool,
}

/// Whose login a request has.
#[derive(Debug)]
pub(super) enum LoginSource<'a> {
    Anonymous,
    Secret(&'a SecretName),
    Worker,
    /// The pipeline has one, but it is not for this mirror.
    Withheld,
}

/// The servers to ask, in order.
pub(super) fn registry_routes(
    reference: &ImageReference,
    config: Option<&RegistryConfig>,
) -> Result<Vec<RegistryRoute>, url::ParseError> {
    let mut routes = Vec::new();
    if let Some(mirror) = config.and_then(|config| config.mirror.as_deref()) {
        let url = Url::parse(mirror)?;
        // Other tools write the path of the protocol into a mirror's URL.
        let parts = url.path().split('/').filter(|part| !part.is_empty());
        let mut parts: Vec<&str> = parts.skip_while(|part| *part == "v2").collect();
        parts.push(&reference.repository);
        routes.push(RegistryRoute {
            origin: url.join("/")?,
            repository: parts.join("/"),
            is_mirror: true,
        });
    }
    if routes.is_empty() || config.is_some_and(|config| config.fallback) {
        let is_plain = config.is_some_and(|config| config.plain_http);
        let scheme = if is_plain { "http" } else { "https" };
        let server = match reference.host.as_str() {
            DOCKER_HUB => DOCKER_HUB_SERVER,
            host => host,
        };
        routes.push(RegistryRoute {
            origin: Url::parse(&format!("{scheme}://{server}"))?,
            repository: reference.repository.clone(),
            is_mirror: false,
        });
    }
    Ok(routes)
}

/// How to fix an error. Empty if there is nothing to say.
pub(super) fn error_advice(
    error: &RegistryError,
    reference: &ImageReference,
    login: &LoginSource<'_>,
) -> String {
    let host = &reference.host;
    let add_login = format!("add `registries: {{ \"{host}\": {{ secret: NAME }} }}` to `bake`");
    match (error, login) {
        (RegistryError::NotFound { .. }, _) if reference.digest.is_some() => {
            "check the repository and the digest".to_owned()
        }
        (RegistryError::NotFound { .. }, _) => {
            "check the repository and the tag, or push the image first".to_owned()
        }
        (RegistryError::Denied { .. }, LoginSource::Anonymous) => {
            format!("check the name, and if the image is private, {add_login}")
        }
        (RegistryError::Denied { .. }, LoginSource::Secret(name)) => format!(
            "check the name, and store a login with pull access by running `oast secret set {name}`"
        ),
        (RegistryError::Denied { .. }, LoginSource::Worker) => format!(
            "check the name, ask the operator to let the worker's login pull it (on Azure, with \
             the AcrPull role), or {add_login}"
        ),
        (RegistryError::Denied { .. }, LoginSource::Withheld) => format!(
            "a mirror does not get the pipeline's login for {host}: ask the operator to set \
             `credentials_file`, `fallback` or `forward_logins` in [[bake.registries]]"
        ),
        (RegistryError::RateLimited { .. }, LoginSource::Anonymous) => format!(
            "retry later, {add_login} for a higher limit, or ask the operator for a mirror in [[bake.registries]]"
        ),
        (RegistryError::RateLimited { .. }, _) => {
            "retry later, or ask the operator for a mirror in [[bake.registries]]".to_owned()
        }
        (RegistryError::WrongDigest { .. }, _) => {
            "the copy in the registry or its mirror is damaged; delete it there and push the image again".to_owned()
        }
        (RegistryError::Platform { .. }, _) => {
            "use an image for that platform, or change `bake.arch`".to_owned()
        }
        (RegistryError::Http(HttpError::Connect { .. }), _) => {
            "check the host; the operator can add its CA to bake.authorities, or set a mirror or plain_http in [[bake.registries]]".to_owned()
        }
        _ => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn urls(image: &str, config: Option<&RegistryConfig>) -> Vec<String> {
        let routes = registry_routes(&image.parse().unwrap(), config)
            .unwrap()
            .into_iter();
        routes
            .map(|route| format!("{}{}", route.origin, route.repository))
            .collect()
    }

    #[test]
    fn a_mirror_replaces_its_registry_unless_it_has_a_fallback() {
        let hub = "https://registry-1.docker.io/library/node";
        assert_eq!(urls("node:22", None), [hub]);
        let mut config = RegistryConfig::mirrored("docker.io", "http://cache.test:81/v2/hub/");
        let mirror = "http://cache.test:81/hub/library/node";
        assert_eq!(urls("node:22", Some(&config)), [mirror]);
        config.fallback = true;
        assert_eq!(urls("node:22", Some(&config)), [mirror, hub]);
    }

    #[test]
    fn a_rate_limit_suggests_a_login_only_to_those_without_one() {
        let error = RegistryError::RateLimited {
            response: String::new(),
        };
        let image = "node:22".parse().unwrap();
        let anonymous = error_advice(&error, &image, &LoginSource::Anonymous);
        assert!(
            anonymous.contains(r#"{ "docker.io": { secret: NAME } }"#),
            "{anonymous}"
        );
        let known = error_advice(&error, &image, &LoginSource::Worker);
        assert!(
            known.contains("mirror") && !known.contains("secret"),
            "{known}"
        );
    }

    #[test]
    fn only_the_operator_turns_tls_off() {
        assert_eq!(
            urls("localhost:5000/web", None),
            ["https://localhost:5000/web"]
        );
        let config = RegistryConfig {
            plain_http: true,
            ..RegistryConfig::default()
        };
        assert_eq!(
            urls("localhost:5000/web", Some(&config)),
            ["http://localhost:5000/web"]
        );
    }
}
