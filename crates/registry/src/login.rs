//! Answers a registry's challenge: with the password itself, or with a token that it buys.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use oast_daemon::secret::Secret;
use oast_http::{BlockingHttpClient, HeaderMap, HttpRequest, Method, header};
use serde::Deserialize;
use url::Url;

use crate::error::RegistryError;

/// The maximum size of a token service's response.
const TOKEN_BYTES_MAX: usize = 1 << 20;

/// A login at a registry.
#[derive(Clone, Debug)]
pub struct RegistryCredentials {
    /// The user name.
    pub user: String,
    /// The password, or an access token that the registry accepts as one.
    pub password: Secret<String>,
}

impl RegistryCredentials {
    /// Reads `USER:PASSWORD`, or only a password if `user` is given. A final line break is ignored.
    /// `None` if either part is empty.
    pub fn parse(user: Option<&str>, text: &str) -> Option<Self> {
        let text = text.trim_end_matches(['\r', '\n']);
        let (user, password) = match user {
            Some(user) => (user, text),
            None => text.split_once(':')?,
        };
        (!user.is_empty() && !password.is_empty()).then(|| Self {
            user: user.to_owned(),
            password: Secret::new(password.to_owned()),
        })
    }

    fn basic(&self) -> Secret<String> {
        let pair = Secret::new(format!("{}:{}", self.user, self.password.expose()));
        Secret::new(format!("Basic {}", BASE64.encode(pair.expose())))
    }

    /// Masks the password in a server's explanation.
    fn mask(&self, error: RegistryError) -> RegistryError {
        match error {
            RegistryError::Denied { response } => RegistryError::Denied {
                response: response.replace(self.password.expose(), "***"),
            },
            other => other,
        }
    }
}

/// What `WWW-Authenticate` asks for.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum LoginChallenge {
    Basic,
    Bearer {
        realm: String,
        service: Option<String>,
        /// The repository in its scope. A proxy names the one behind it.
        scope: Option<String>,
    },
}

#[derive(Deserialize)]
struct TokenResponse {
    token: Option<String>,
    access_token: Option<String>,
}

impl LoginChallenge {
    /// The challenge among a response's headers. A token is preferred.
    pub(crate) fn find(headers: &HeaderMap) -> Option<Self> {
        let values = headers.get_all(header::WWW_AUTHENTICATE).iter();
        let challenges = values.filter_map(|value| Self::parse(value.to_str().ok()?));
        challenges.min_by_key(|challenge| *challenge == Self::Basic)
    }

    fn parse(text: &str) -> Option<Self> {
        let text = text.trim();
        let (scheme, rest) = text.split_once(' ').unwrap_or((text, ""));
        let mut parameters = parse_parameters(rest);
        match scheme.to_ascii_lowercase().as_str() {
            "basic" => Some(Self::Basic),
            "bearer" => Some(Self::Bearer {
                realm: parameters.remove("realm")?,
                service: parameters.remove("service"),
                scope: parameters.get("scope").and_then(|scope| {
                    let (name, _) = scope.strip_prefix("repository:")?.split_once(':')?;
                    (!name.contains([' ', ',', '*'])).then(|| name.to_owned())
                }),
            }),
            _ => None,
        }
    }

    /// The value of `Authorization` for pulling from `repository`. `None` if the registry wants a
    /// password and there is none.
    pub(crate) fn answer(
        &self,
        http: &BlockingHttpClient,
        origin: &Url,
        repository: &str,
        credentials: Option<&RegistryCredentials>,
    ) -> Result<Option<Secret<String>>, RegistryError> {
        let Self::Bearer {
            realm,
            service,
            scope,
        } = self
        else {
            return Ok(credentials.map(RegistryCredentials::basic));
        };
        let url = Url::parse(realm).ok();
        let url = url.filter(|url| ["https", origin.scheme()].contains(&url.scheme()));
        let mut url = url.ok_or_else(|| {
            RegistryError::invalid(format!(
                "the registry's token service `{realm}` is not an HTTPS URL"
            ))
        })?;
        // The action is ours, so that a registry cannot obtain a token for pushing with the password.
        let names = [repository]
            .into_iter()
            .chain(scope.as_deref().filter(|name| *name != repository));
        url.query_pairs_mut()
            .extend_pairs(service.iter().map(|service| ("service", service)))
            .extend_pairs(names.map(|name| ("scope", format!("repository:{name}:pull"))));
        let mut request = HttpRequest::new(Method::GET, url);
        if let Some(credentials) = credentials {
            request.authorize(credentials.basic().expose());
        }
        let response = http.send(&request)?;
        if !response.status().is_success() {
            let error = RegistryError::of_response(response);
            return Err(match credentials {
                Some(credentials) => credentials.mask(error),
                None => error,
            });
        }
        // A parser's error could quote the token.
        let body = serde_json::from_slice::<TokenResponse>(&response.into_bytes(TOKEN_BYTES_MAX)?);
        let tokens = body
            .into_iter()
            .flat_map(|body| [body.token, body.access_token]);
        match tokens.flatten().find(|token| !token.is_empty()) {
            Some(token) => Ok(Some(Secret::new(format!("Bearer {token}")))),
            None => Err(RegistryError::invalid(
                "the registry's token service sent no token",
            )),
        }
    }
}

/// Reads `name=value, name="value"`. Names are in lowercase.
fn parse_parameters(mut text: &str) -> BTreeMap<String, String> {
    let mut parameters = BTreeMap::new();
    while let Some((name, rest)) = text.split_once('=') {
        let rest = rest.trim_start();
        let (value, rest) = match rest.strip_prefix('"') {
            Some(quoted) => take_quoted(quoted),
            None => {
                let (value, rest) = rest.split_once(',').unwrap_or((rest, ""));
                (value.trim().to_owned(), rest)
            }
        };
        let name = name.trim_matches([',', ' ', '\t']).to_ascii_lowercase();
        parameters.entry(name).or_insert(value);
        text = rest;
    }
    parameters
}

/// The text up to the closing quote, and what follows it.
fn take_quoted(text: &str) -> (String, &str) {
    let (mut value, mut characters) = (String::new(), text.chars());
    while let Some(c) = characters.next() {
        match c {
            '"' => break,
            '\\' => value.extend(characters.next()),
            _ => value.push(c),
        }
    }
    (value, characters.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn challenges_are_read_in_every_spelling() {
        let bearer = Some(LoginChallenge::Bearer {
            realm: "https://auth.test/token?a=b".to_owned(),
            service: Some("hub".to_owned()),
            scope: None,
        });
        for text in [
            r#"Bearer realm="https://auth.test/token?a=b",service="hub""#,
            r#"bearer scope="registry:a:pull,push", Service=hub, realm = "https://auth.test/token?a=b""#,
            r#"Bearer error="say \"realm=x\"",realm="https://auth.test/token?a=b",service=hub"#,
        ] {
            assert_eq!(LoginChallenge::parse(text), bearer, "{text}");
        }
        assert_eq!(LoginChallenge::parse("Basic"), Some(LoginChallenge::Basic));
        assert_eq!(LoginChallenge::parse("Bearer service=hub"), None);
        assert_eq!(LoginChallenge::parse("Negotiate"), None);
    }

    #[test]
    fn a_secret_holds_a_pair_or_only_the_password() {
        let parts = |user, text| {
            let login = RegistryCredentials::parse(user, text)?;
            Some(format!("{} {}", login.user, login.password.expose()))
        };
        assert_eq!(parts(None, "ada:a:b\r\n").as_deref(), Some("ada a:b"));
        assert_eq!(parts(Some("bot"), "a:b\n").as_deref(), Some("bot a:b"));
        assert_eq!(parts(None, "token"), None);
        assert_eq!(parts(None, "ada:"), None);
    }

    #[test]
    fn a_password_never_goes_from_https_to_a_plain_token_service() {
        let challenge = LoginChallenge::parse("Bearer realm=http://127.0.0.1:9/token").unwrap();
        let http = BlockingHttpClient::without_cancellation(oast_http::HttpOptions::default());
        let origin = Url::parse("https://127.0.0.1:9").unwrap();
        let login = RegistryCredentials::parse(None, "ada:secret");
        let error = challenge.answer(&http, &origin, "web", login.as_ref());
        assert!(error.unwrap_err().to_string().contains("not an HTTPS URL"));
    }
}
