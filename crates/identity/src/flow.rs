//! The user sign-in flows: a device code, and a browser redirect for the pages or the CLI.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use form_urlencoded::Serializer;
use oast_daemon::secret::Secret;
use oast_oidc::loopback::{LoopbackTarget, challenge_of, random_value};
use serde_json::Value;

use crate::claims::VerifiedClaims;
use crate::config::OidcConfig;
use crate::provider::{DiscoveryDocument, OidcProvider};
use crate::{AdmittedIdentity, IdentityError, SignIn};

/// The polling interval, unless the provider specifies one.
const INTERVAL: u64 = 5;
const DEVICE_GRANT: &str = "urn:ietf:params:oauth:grant-type:device_code";
/// Entra ID's UserInfo endpoint. It has no claim that the ID token lacks, and is on another host.
const ENTRA_USER_INFO: &str = "https://graph.microsoft.com/";

/// The details that a user needs for a device code sign-in.
#[derive(Clone, Debug)]
pub struct DeviceCode {
    /// The page where the user enters the code.
    pub page: String,
    /// The same URL with the code included, if the provider offers it.
    pub whole_page: Option<String>,
    /// The code.
    pub code: String,
    /// The secret used to poll for the result.
    pub ticket: Secret<String>,
    /// How long the code is valid.
    pub life: Duration,
    /// The polling interval.
    pub interval: Duration,
}

/// A browser sign-in that redirects to the provider and back.
#[derive(Clone, Debug)]
pub struct RedirectFlow {
    /// The provider's authorization URL.
    pub page: String,
    /// The state that the callback must present.
    pub state: String,
    /// The nonce that the ID token must contain.
    pub nonce: String,
    /// The verifier that proves that the authorization code is ours.
    pub verifier: Secret<String>,
}

fn string_field(answer: &Value, name: &str) -> Option<String> {
    answer.get(name)?.as_str().map(str::to_owned)
}

fn seconds_field(answer: &Value, name: &str, default: u64) -> Duration {
    let seconds = answer.get(name).and_then(Value::as_u64);
    Duration::from_secs(seconds.unwrap_or(default))
}

/// Formats a provider's error response.
fn describe_error_response(answer: &Value) -> String {
    let error = string_field(answer, "error").unwrap_or_else(|| "an unknown error".to_owned());
    match string_field(answer, "error_description") {
        Some(why) => format!("the sign-in provider returned {error}: {why}"),
        None => format!("the sign-in provider returned {error}"),
    }
}

/// Posts a form as the farm, which is named either in a header or in the form: Okta refuses both.
fn post_as_client(
    people: &OidcConfig,
    secret: Option<&Secret<String>>,
    provider: &OidcProvider,
    of: &DiscoveryDocument,
    endpoint: &str,
    fields: &[(&str, &str)],
) -> Result<Value, IdentityError> {
    let mut named = fields.to_vec();
    named.push(("client_id", &people.client_id));
    let methods = &of.token_endpoint_auth_methods_supported;
    // The default of the protocol.
    let takes_header =
        methods.is_empty() || methods.iter().any(|method| method == "client_secret_basic");
    let Some(secret) = secret.filter(|_| takes_header) else {
        named.extend(secret.map(|secret| ("client_secret", secret.expose().as_str())));
        return Ok(provider.post(endpoint, &named, None)?.1);
    };
    let encode = |text: &str| form_urlencoded::byte_serialize(text.as_bytes()).collect::<String>();
    let pair = format!("{}:{}", encode(&people.client_id), encode(secret.expose()));
    let header = format!("Basic {}", STANDARD.encode(pair));
    let (_, answer) = provider.post(endpoint, fields, Some(&header))?;
    // Entra ID documents the field as required, also beside a header.
    match string_field(&answer, "error").as_deref() {
        Some("invalid_request") => Ok(provider.post(endpoint, &named, Some(&header))?.1),
        _ => Ok(answer),
    }
}

/// Adds the claims that only UserInfo has, since many providers keep the ID token short. Also returns
/// a warning if its failure may have cost the user their groups.
fn complete_claims(
    people: &OidcConfig,
    provider: &OidcProvider,
    place: &str,
    access: Option<String>,
    claims: VerifiedClaims,
) -> Result<(VerifiedClaims, Option<String>), IdentityError> {
    let user_claim = people.user_claim.as_deref();
    let is_useful = !place.is_empty()
        && !place.starts_with(ENTRA_USER_INFO)
        && !claims.is_complete(user_claim, &people.group_claims);
    let Some(access) = access.filter(|_| is_useful) else {
        return Ok((claims, None));
    };
    let why = match provider.user_info(place, &access) {
        Ok(more) => return Ok((claims.merge(more), None)),
        Err(err) => err,
    };
    // Another claim would bind the account to the wrong name for good.
    if let Some(claim) = claims.missing_name(user_claim) {
        return Err(IdentityError::Refused(format!(
            "the ID token has no `{claim}` claim, and the UserInfo request failed: {why}"
        )));
    }
    let (groups, _) = claims.groups(&people.group_claims);
    let warning = format!("the ID token has no groups, and the UserInfo request failed: {why}");
    Ok((claims, groups.is_empty().then_some(warning)))
}

impl SignIn {
    /// Starts a device code sign-in.
    ///
    /// # Errors
    /// [`IdentityError`].
    pub fn begin_device(&self) -> Result<DeviceCode, IdentityError> {
        let (people, secret, provider) = self.user_provider()?;
        let of = provider.discovery_document()?;
        if of.device_authorization_endpoint.is_empty() {
            return Err(IdentityError::Refused(format!(
                "{} does not support sign-in with a code: use `oast login --browser` with version \
                 0.2.0 or later",
                people.issuer
            )));
        }
        let scopes = people.scopes.join(" ");
        let (endpoint, form) = (
            &of.device_authorization_endpoint,
            [("scope", scopes.as_str())],
        );
        let answer = post_as_client(people, secret, provider, &of, endpoint, &form)?;
        let parts = (
            string_field(&answer, "device_code"),
            string_field(&answer, "user_code"),
            string_field(&answer, "verification_uri"),
        );
        let (Some(ticket), Some(code), Some(page)) = parts else {
            return Err(IdentityError::Refused(describe_error_response(&answer)));
        };
        Ok(DeviceCode {
            page,
            whole_page: string_field(&answer, "verification_uri_complete"),
            code,
            ticket: Secret::new(ticket),
            life: seconds_field(&answer, "expires_in", 600),
            interval: seconds_field(&answer, "interval", INTERVAL),
        })
    }

    /// Polls whether the user has entered the code. `now` is monotonic.
    ///
    /// # Errors
    /// [`IdentityError::Pending`] until the code has been entered.
    pub fn finish_device(
        &self,
        ticket: &str,
        now: Duration,
    ) -> Result<AdmittedIdentity, IdentityError> {
        let form = [("grant_type", DEVICE_GRANT), ("device_code", ticket)];
        let (_, secret, _) = self.user_provider()?;
        let is_bad_client =
            |answer: &Value| string_field(answer, "error").as_deref() == Some("invalid_client");
        let mut answer = self.request_token(&form, secret)?;
        // Entra ID treats a client that redeems a device code as public, so it takes no secret.
        if secret.is_some() && is_bad_client(&answer) {
            let public = self.request_token(&form, None)?;
            if !is_bad_client(&public) {
                answer = public;
            }
        }
        self.admit_answer(&answer, None, now)
    }

    /// Starts a browser sign-in that redirects to `back`.
    ///
    /// # Errors
    /// [`IdentityError`].
    pub fn begin_redirect(&self, back: &str) -> Result<RedirectFlow, IdentityError> {
        let (state, nonce, verifier) = (random_value(), random_value(), random_value());
        Ok(RedirectFlow {
            page: self.authorization_page(back, &state, &nonce, &challenge_of(&verifier))?,
            state,
            nonce,
            verifier: Secret::new(verifier),
        })
    }

    /// Starts a CLI's browser sign-in that redirects to `back`, and returns the page to open.
    ///
    /// The challenge is also the nonce. A code is therefore useless without the CLI's verifier, even
    /// at a provider that ignores PKCE.
    ///
    /// # Errors
    /// [`IdentityError`].
    pub fn begin_loopback(
        &self,
        back: &str,
        target: &LoopbackTarget,
        challenge: &str,
    ) -> Result<String, IdentityError> {
        self.authorization_page(back, &target.oauth_state(), challenge, challenge)
    }

    /// Exchanges the code that a CLI received for an identity. `now` is monotonic.
    ///
    /// # Errors
    /// [`IdentityError`].
    pub fn finish_loopback(
        &self,
        code: &str,
        back: &str,
        verifier: &Secret<String>,
        now: Duration,
    ) -> Result<AdmittedIdentity, IdentityError> {
        let nonce = challenge_of(verifier.expose());
        self.finish_redirect(code, back, (&nonce, verifier), now)
    }

    fn authorization_page(
        &self,
        back: &str,
        state: &str,
        nonce: &str,
        challenge: &str,
    ) -> Result<String, IdentityError> {
        let (people, _, provider) = self.user_provider()?;
        let of = provider.discovery_document()?;
        let query = Serializer::new(String::new())
            .append_pair("response_type", "code")
            .append_pair("client_id", &people.client_id)
            .append_pair("scope", &people.scopes.join(" "))
            .append_pair("redirect_uri", back)
            .append_pair("state", state)
            .append_pair("nonce", nonce)
            .append_pair("code_challenge", challenge)
            .append_pair("code_challenge_method", "S256")
            .finish();
        let page = &of.authorization_endpoint;
        let joint = if page.contains('?') { '&' } else { '?' };
        Ok(format!("{page}{joint}{query}"))
    }

    /// Exchanges the authorization code from a browser's callback for an identity. `now` is
    /// monotonic.
    ///
    /// # Errors
    /// [`IdentityError`].
    pub fn finish_redirect(
        &self,
        code: &str,
        back: &str,
        (nonce, verifier): (&str, &Secret<String>),
        now: Duration,
    ) -> Result<AdmittedIdentity, IdentityError> {
        let form = [
            ("grant_type", "authorization_code"),
            ("code", code),
            ("redirect_uri", back),
            ("code_verifier", verifier.expose().as_str()),
        ];
        let (_, secret, _) = self.user_provider()?;
        let answer = self.request_token(&form, secret)?;
        self.admit_answer(&answer, Some(nonce), now)
    }

    /// Calls the token endpoint. Its answer holds tokens or an OAuth error.
    fn request_token(
        &self,
        grant: &[(&str, &str)],
        secret: Option<&Secret<String>>,
    ) -> Result<Value, IdentityError> {
        let (people, _, provider) = self.user_provider()?;
        let of = provider.discovery_document()?;
        post_as_client(people, secret, provider, &of, &of.token_endpoint, grant)
    }

    fn admit_answer(
        &self,
        answer: &Value,
        nonce: Option<&str>,
        now: Duration,
    ) -> Result<AdmittedIdentity, IdentityError> {
        let (people, _, provider) = self.user_provider()?;
        let Some(token) = string_field(answer, "id_token") else {
            return Err(match string_field(answer, "error").as_deref() {
                Some("authorization_pending") => IdentityError::Pending { slow_down: false },
                Some("slow_down") => IdentityError::Pending { slow_down: true },
                _ => IdentityError::Refused(describe_error_response(answer)),
            });
        };
        let claims = provider.verify(&token, &people.client_id, now)?;
        if nonce.is_some_and(|nonce| !claims.claim_equals("nonce", nonce)) {
            let why = "this sign-in was started in another browser: start again";
            return Err(IdentityError::Refused(why.to_owned()));
        }
        let place = provider.discovery_document()?.userinfo_endpoint;
        let access = string_field(answer, "access_token");
        let (claims, warning) = complete_claims(people, provider, &place, access, claims)?;
        let mut admission = people.admit(&claims)?;
        admission.warnings.extend(warning);
        Ok(admission)
    }
}
