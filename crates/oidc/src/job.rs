//! The identity that a CI system issues to the current job.
//!
//! - GitHub Actions, with `permissions: { id-token: write }`: a token URL and a secret for it.
//! - Azure Pipelines, with `env: { SYSTEM_ACCESSTOKEN: $(System.AccessToken) }`: the same, in other
//!   variables. The token is the pipeline's own, or that of a service connection.
//! - GitLab and all others: the token itself in `OAST_ID_TOKEN`.

use std::time::Duration;

use oast_daemon::secret::{Secret, redact_urls};
use oast_http::{BlockingHttpClient, HttpError, HttpOptions, HttpRequest};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::IdentityError;

/// Timeout for the CI system's response.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum response size.
const ANSWER_MAX: usize = 1 << 20;

/// Looks up environment variables.
pub type JobEnvLookup<'a> = &'a dyn Fn(&str) -> Option<String>;

/// The audience that a job asks for, unless it names another.
const DEFAULT_AUDIENCE: &str = "oast";

/// Which of its identities a job asks for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct JobIdentityChoice {
    /// The token's audience. Only GitHub Actions lets a job choose it.
    pub audience: Option<String>,
    /// The id of an Azure Pipelines service connection. It excludes every other source.
    pub service_connection: Option<String>,
}

/// Whether this process runs in a CI job, where no user can sign in.
pub fn is_ci(env: JobEnvLookup<'_>) -> bool {
    let is_true = |name: &str| env(name).is_some_and(|value| value.eq_ignore_ascii_case("true"));
    is_true("CI") || is_true("TF_BUILD") || env("SYSTEM_OIDCREQUESTURI").is_some()
}

/// The request for a job's token.
#[derive(Debug, PartialEq, Eq)]
struct TokenRequest {
    place: String,
    secret: String,
    posts: bool,
    /// The response field that holds the token.
    field: &'static str,
}

fn token_request(env: JobEnvLookup<'_>, choice: &JobIdentityChoice) -> Option<TokenRequest> {
    let audience = choice.audience.as_deref().unwrap_or(DEFAULT_AUDIENCE);
    let encode = |text: &str| form_urlencoded::byte_serialize(text.as_bytes()).collect::<String>();
    let github = (
        env("ACTIONS_ID_TOKEN_REQUEST_URL"),
        env("ACTIONS_ID_TOKEN_REQUEST_TOKEN"),
    );
    if let (Some(place), Some(secret)) = github
        && choice.service_connection.is_none()
    {
        let joint = if place.contains('?') { '&' } else { '?' };
        return Some(TokenRequest {
            place: format!("{place}{joint}audience={}", encode(audience)),
            secret,
            posts: false,
            field: "value",
        });
    }
    let azure = (env("SYSTEM_OIDCREQUESTURI"), env("SYSTEM_ACCESSTOKEN"));
    let (Some(place), Some(secret)) = azure else {
        return None;
    };
    let connection = choice.service_connection.clone();
    let connection = connection.or_else(|| env("AZURESUBSCRIPTION_SERVICE_CONNECTION_ID"));
    let connection = connection.map(|id| format!("&serviceConnectionId={}", encode(&id)));
    Some(TokenRequest {
        place: format!("{place}?api-version=7.1{}", connection.unwrap_or_default()),
        secret,
        posts: true,
        field: "oidcToken",
    })
}

/// The token of the CI job that this process runs in, or `None` if it has no such identity.
///
/// # Errors
/// [`IdentityError::Unreachable`].
pub fn fetch_job_token(
    env: JobEnvLookup<'_>,
    choice: &JobIdentityChoice,
) -> Result<Option<Secret<String>>, IdentityError> {
    let env_token = env("OAST_ID_TOKEN").filter(|_| choice.service_connection.is_none());
    if let Some(token) = env_token.filter(|token| !token.trim().is_empty()) {
        return Ok(Some(Secret::new(token.trim().to_owned())));
    }
    let Some(question) = token_request(env, choice) else {
        return Ok(None);
    };
    let failed = |why: String| IdentityError::Unreachable {
        issuer: redact_urls(question.place.split('?').next().unwrap_or_default()).into(),
        why,
    };
    let http_error = |error: HttpError| failed(error.to_string());
    let request = match question.posts {
        true => HttpRequest::post(&question.place, "application/json", ""),
        false => HttpRequest::get(&question.place),
    };
    let bearer = format!("Bearer {}", question.secret);
    let request = request.and_then(|request| request.header("authorization", &bearer));
    let client = BlockingHttpClient::without_cancellation(HttpOptions {
        follow_redirects: true,
        retry_after_budget: ANSWER_TIMEOUT,
        ..HttpOptions::within(ANSWER_TIMEOUT)
    });
    let response = client
        .send(&request.map_err(http_error)?)
        .map_err(http_error)?;
    let status = response.status();
    if !status.is_success() {
        return Err(failed(format!("it responded with {}", response.describe())));
    }
    let body = response.into_bytes(ANSWER_MAX).map_err(http_error)?;
    let body = serde_json::from_slice::<Value>(&body).unwrap_or_default();
    let token = body.get(question.field).and_then(Value::as_str);
    match token {
        Some(token) => Ok(Some(Secret::new(token.to_owned()))),
        None => Err(failed(format!("it responded with {status} and no token"))),
    }
}

/// Whether a job's token names this audience.
pub fn has_audience(token: &Secret<String>, audience: &str) -> bool {
    crate::claims::names_audience(token.expose(), audience)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn for_audience(audience: &str) -> JobIdentityChoice {
        JobIdentityChoice {
            audience: Some(audience.to_owned()),
            service_connection: None,
        }
    }

    #[test]
    fn a_named_service_connection_wins_over_every_other_source() {
        let server =
            oast_http::testing::ScriptedServer::start(&[("200 OK", r#"{"oidcToken":"t"}"#)]);
        let env = |name: &str| match name {
            "SYSTEM_OIDCREQUESTURI" => Some(server.url("/azure")),
            "ACTIONS_ID_TOKEN_REQUEST_URL" => Some(server.url("/github")),
            _ => Some("other".to_owned()),
        };
        let choice = JobIdentityChoice {
            audience: None,
            service_connection: Some("17".to_owned()),
        };
        assert_eq!(
            fetch_job_token(&env, &choice).unwrap().unwrap().expose(),
            "t"
        );
        let requests = server.requests();
        assert!(requests[0].contains("/azure?api-version=7.1&serviceconnectionid=17"));
        let elsewhere = |name: &str| (name == "OAST_ID_TOKEN").then(|| "a.b.c".to_owned());
        assert!(fetch_job_token(&elsewhere, &choice).unwrap().is_none());
    }

    #[test]
    fn a_refusal_quotes_the_ci_system_without_the_secret() {
        let body = r#"{"message":"s3cret lacks id-token: write"}"#;
        let server = oast_http::testing::ScriptedServer::start(&[("403 Forbidden", body)]);
        let env = |name: &str| match name {
            "ACTIONS_ID_TOKEN_REQUEST_URL" => Some(server.url("/token")),
            "ACTIONS_ID_TOKEN_REQUEST_TOKEN" => Some("s3cret".to_owned()),
            _ => None,
        };
        let error = fetch_job_token(&env, &for_audience("farm"))
            .unwrap_err()
            .to_string();
        assert!(
            error.ends_with("403 Forbidden: *** lacks id-token: write"),
            "{error}"
        );
    }

    #[test]
    fn each_ci_system_is_asked_in_its_own_way() {
        let asked = |pairs: &[(&str, &str)]| {
            let find = |name: &str| {
                let mut pairs = pairs.iter();
                pairs.find_map(|(of, value)| (*of == name).then(|| (*value).to_owned()))
            };
            token_request(&find, &for_audience("my farm"))
        };
        assert_eq!(asked(&[]), None);
        let github = asked(&[
            ("ACTIONS_ID_TOKEN_REQUEST_URL", "https://run.example/t?v=2"),
            ("ACTIONS_ID_TOKEN_REQUEST_TOKEN", "s"),
        ]);
        let github = github.expect("a job of GitHub's");
        assert_eq!(github.place, "https://run.example/t?v=2&audience=my+farm");
        assert!(!github.posts && github.field == "value");
        let azure = asked(&[
            ("SYSTEM_OIDCREQUESTURI", "https://dev.example/oidc"),
            ("SYSTEM_ACCESSTOKEN", "s"),
            ("AZURESUBSCRIPTION_SERVICE_CONNECTION_ID", "17"),
        ]);
        let azure = azure.expect("a job of Azure Pipelines");
        assert_eq!(
            azure.place,
            "https://dev.example/oidc?api-version=7.1&serviceConnectionId=17"
        );
        assert!(azure.posts);
        let own = |name: &str| (name == "OAST_ID_TOKEN").then(|| " a.b.c\n".to_owned());
        let token = fetch_job_token(&own, &for_audience("x"))
            .expect("no question")
            .expect("a token");
        assert_eq!(token.expose(), "a.b.c");
    }
}
