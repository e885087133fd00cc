//! An identity provider's endpoints and signing keys.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::jwk::Jwk;
use jsonwebtoken::{DecodingKey, Validation, decode, decode_header};
use oast_http::{BlockingHttpClient, HttpError, HttpOptions, HttpRequest, explain_response};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::IdentityError;
use crate::claims::VerifiedClaims;
use crate::verify::{self, ALGORITHMS};

/// The path of a provider's discovery document.
const DESCRIPTION: &str = "/.well-known/openid-configuration";
/// How long keys are cached. An unknown key triggers an immediate refresh.
const KEYS_FOR: Duration = Duration::from_secs(3600);
/// The minimum interval between key refreshes, whatever tokens are presented.
const ASK_EVERY: Duration = Duration::from_secs(10);
/// Timeout for one request.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for UserInfo. A sign-in often succeeds without it, if the caller is still waiting then.
const USER_INFO_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum response size.
const ANSWER_MAX: usize = 1 << 20;

/// A provider's discovery document.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct DiscoveryDocument {
    issuer: String,
    jwks_uri: String,
    #[serde(default)]
    pub(crate) authorization_endpoint: String,
    #[serde(default)]
    pub(crate) device_authorization_endpoint: String,
    #[serde(default)]
    pub(crate) token_endpoint: String,
    #[serde(default)]
    pub(crate) userinfo_endpoint: String,
    #[serde(default)]
    pub(crate) token_endpoint_auth_methods_supported: Vec<String>,
}

#[derive(Debug, Default)]
struct ProviderCache {
    description: Option<DiscoveryDocument>,
    keys: Vec<Jwk>,
    asked_at: Option<Duration>,
}

#[derive(Debug)]
pub(crate) struct OidcProvider {
    issuer: String,
    client: BlockingHttpClient,
    user_info_client: BlockingHttpClient,
    known: Mutex<ProviderCache>,
}

#[derive(Deserialize)]
struct KeySet {
    keys: Vec<Value>,
}

/// Explains a discovery document that names another issuer than the configured one.
fn issuer_mismatch(place: &str, issuer: &str) -> String {
    // Entra ID's `common` and `organizations` endpoints name a template.
    const TENANT: &str = "{tenantid}";
    match issuer.contains(TENANT) {
        true => format!(
            "{place} serves multiple tenants, but a farm accepts only one: set `issuer` to `{}`, \
             using your directory's ID",
            issuer.replace(TENANT, "TENANT-ID")
        ),
        false => format!("{place} reports the issuer `{issuer}`: set `issuer` to that value"),
    }
}

impl OidcProvider {
    pub(crate) fn new(issuer: &str) -> OidcProvider {
        verify::install_crypto_provider();
        let client = |timeout: Duration| {
            BlockingHttpClient::without_cancellation(HttpOptions {
                follow_redirects: true,
                ..HttpOptions::within(timeout)
            })
        };
        OidcProvider {
            issuer: issuer.to_owned(),
            client: client(ANSWER_TIMEOUT),
            user_info_client: client(USER_INFO_TIMEOUT),
            known: Mutex::default(),
        }
    }

    pub(crate) fn unreachable(&self, why: impl ToString) -> IdentityError {
        IdentityError::Unreachable {
            issuer: self.issuer.clone(),
            why: why.to_string(),
        }
    }

    /// The provider's discovery document, fetched once and cached.
    pub(crate) fn discovery_document(&self) -> Result<DiscoveryDocument, IdentityError> {
        let mut cache = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        self.discover(&mut cache).cloned()
    }

    fn discover<'k>(
        &self,
        cache: &'k mut ProviderCache,
    ) -> Result<&'k DiscoveryDocument, IdentityError> {
        if cache.description.is_none() {
            let place = format!("{}{DESCRIPTION}", self.issuer.trim_end_matches('/'));
            let document: DiscoveryDocument = self.get(&place)?;
            if document.issuer != self.issuer {
                return Err(self.unreachable(issuer_mismatch(&place, &document.issuer)));
            }
            cache.description = Some(document);
        }
        let missing = || self.unreachable("it has no discovery document");
        cache.description.as_ref().ok_or_else(missing)
    }

    /// Verifies that a token comes from this provider, is intended for us and is currently valid.
    /// Returns its claims.
    pub(crate) fn verify(
        &self,
        token: &str,
        audience: &str,
        now: Duration,
    ) -> Result<VerifiedClaims, IdentityError> {
        let refused = |why: String| IdentityError::Refused(why);
        let header = decode_header(token).map_err(|_| refused("this is not an ID token".into()))?;
        if !ALGORITHMS.contains(&header.alg) {
            return Err(refused(format!(
                "tokens signed with {:?} are not accepted",
                header.alg
            )));
        }
        let mut validation = Validation::new(header.alg);
        validation.set_audience(&[audience]);
        validation.set_issuer(&[&self.issuer]);
        validation.set_required_spec_claims(&["exp", "iss", "aud", "sub"]);
        validation.validate_nbf = true;
        let mut problem = ErrorKind::InvalidSignature;
        for key in self.keys(header.kid.as_deref(), now)? {
            let Ok(key) = DecodingKey::from_jwk(&key) else {
                continue;
            };
            match decode::<VerifiedClaims>(token, &key, &validation) {
                Ok(found) => return Ok(found.claims),
                Err(err) => problem = err.into_kind(),
            }
        }
        Err(refused(match problem {
            ErrorKind::ExpiredSignature => "this token has expired: get a new one".into(),
            ErrorKind::ImmatureSignature => "this token is not valid yet: check that the system \
                clocks are synchronized"
                .into(),
            ErrorKind::InvalidAudience => {
                format!(
                    "this token was issued for another service: its audience must be `{audience}`"
                )
            }
            ErrorKind::MissingRequiredClaim(claim) => format!("this token has no `{claim}` claim"),
            _ => format!("{} did not sign this token", self.issuer),
        }))
    }

    /// The provider's keys with this key ID, or all keys if the token has no key ID.
    fn keys(&self, name: Option<&str>, now: Duration) -> Result<Vec<Jwk>, IdentityError> {
        let mut cache = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        let matching_keys = |keys: &[Jwk]| {
            let fits = |key: &&Jwk| name.is_none() || key.common.key_id.as_deref() == name;
            keys.iter().filter(fits).cloned().collect::<Vec<Jwk>>()
        };
        let cached_keys = matching_keys(&cache.keys);
        let age = cache.asked_at.map(|then| now.saturating_sub(then));
        let enough = if cached_keys.is_empty() {
            ASK_EVERY
        } else {
            KEYS_FOR
        };
        if age.is_some_and(|age| age < enough) {
            return Ok(cached_keys);
        }
        cache.asked_at = Some(now);
        let fetch_result = self.discover(&mut cache).map(|of| of.jwks_uri.clone());
        let fetch_result = fetch_result.and_then(|place| self.get::<KeySet>(&place));
        match fetch_result {
            Ok(set) => {
                // Skip keys of unknown types.
                let keys = set.keys.into_iter();
                cache.keys = keys
                    .filter_map(|key| serde_json::from_value(key).ok())
                    .collect();
                Ok(matching_keys(&cache.keys))
            }
            // Stale keys are better than rejecting every sign-in.
            Err(_) if !cached_keys.is_empty() => Ok(cached_keys),
            Err(err) => {
                cache.asked_at = None;
                Err(err)
            }
        }
    }

    fn get<T: DeserializeOwned>(&self, place: &str) -> Result<T, IdentityError> {
        Ok(self
            .exchange(&self.client, place, HttpRequest::get(place))?
            .1)
    }

    /// The provider's user info beyond the ID token.
    pub(crate) fn user_info(
        &self,
        place: &str,
        access: &str,
    ) -> Result<VerifiedClaims, IdentityError> {
        let bearer = format!("Bearer {access}");
        let request = HttpRequest::get(place).and_then(|get| get.header("authorization", &bearer));
        match self.exchange(&self.user_info_client, place, request)? {
            (200, claims) => Ok(claims),
            (status, _) => Err(self.unreachable(format!("{place} responded with {status}"))),
        }
    }

    /// Posts a form and returns the response with its status.
    pub(crate) fn post(
        &self,
        place: &str,
        form: &[(&str, &str)],
        authorization: Option<&str>,
    ) -> Result<(u16, Value), IdentityError> {
        let body = form_urlencoded::Serializer::new(String::new())
            .extend_pairs(form)
            .finish();
        let mut request = HttpRequest::post(place, "application/x-www-form-urlencoded", body)
            .and_then(|post| post.header("accept", "application/json"));
        if let Some(authorization) = authorization {
            request = request.and_then(|post| post.header("authorization", authorization));
        }
        self.exchange(&self.client, place, request)
    }

    /// Returns the status and the document of a response. OAuth errors are documents too.
    fn exchange<T: DeserializeOwned>(
        &self,
        client: &BlockingHttpClient,
        place: &str,
        request: Result<HttpRequest, HttpError>,
    ) -> Result<(u16, T), IdentityError> {
        let response = request.and_then(|request| client.send(&request));
        let response = response.map_err(|err| self.unreachable(err))?;
        let status = response.status();
        let body = response
            .into_bytes(ANSWER_MAX)
            .map_err(|err| self.unreachable(err))?;
        let document = serde_json::from_slice(&body).map_err(|err| {
            // The body of a success may hold tokens.
            let explanation = explain_response(status, &body).filter(|_| !status.is_success());
            let reason = explanation.unwrap_or_else(|| format!("unexpected response body ({err})"));
            self.unreachable(format!(
                "{place} responded with {}: {reason}",
                status.as_u16()
            ))
        })?;
        Ok((status.as_u16(), document))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_multi_tenant_issuer_is_answered_with_the_form_for_one_tenant() {
        let why = issuer_mismatch("PLACE", "https://login.example/{tenantid}/v2.0");
        assert!(
            why.contains("https://login.example/TENANT-ID/v2.0"),
            "{why}"
        );
        assert!(!why.contains("{tenantid}"), "{why}");
    }
}
