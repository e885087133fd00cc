//! Browser sign-in with the identity provider (authorization code flow).
//!
//! A separate cookie holds the state that the callback verifies. Unlike the session cookie, it is
//! sent on the provider's redirect, and it can only complete this sign-in.

use std::time::Duration;

use axum::extract::{RawQuery, State};
use axum::http::header::{CACHE_CONTROL, HeaderMap, LOCATION, SET_COOKIE};
use axum::http::{StatusCode, Uri};
use axum::response::{Html, IntoResponse, Response};
use oast_daemon::secret::Secret;
use oast_model::time::Timestamp;
use oast_oidc::loopback::{CALLBACK_PATH, LoopbackTarget};
use serde::{Deserialize, Serialize};
use tonic::{Code, Status};

use super::session::{self, BrowserSession};
use crate::api::{ApiService, auth};
use crate::ports;
use crate::web::page;

/// How long a user may take to sign in at the provider.
const PATIENCE: Duration = Duration::from_secs(600);
/// Maximum length of the stored return path.
const TO_MAX: usize = 300;

/// The state that is kept while the user is at the provider.
#[derive(Debug, Deserialize, Serialize)]
struct PendingSignIn {
    state: String,
    nonce: String,
    verifier: String,
    back: String,
    to: String,
}

#[derive(Deserialize)]
struct ReturnQuery {
    #[serde(default)]
    to: String,
}

#[derive(Deserialize)]
struct CallbackQuery {
    #[serde(default)]
    code: String,
    #[serde(default)]
    state: String,
    #[serde(default)]
    error: String,
    #[serde(default)]
    error_description: String,
}

/// A provider's display name: its host name.
pub(super) fn provider_display_name(issuer: &str) -> String {
    let host = issuer.split_once("://").map_or(issuer, |(_, rest)| rest);
    let host = host.split('/').next().unwrap_or(host);
    match host {
        "login.microsoftonline.com" => "Microsoft".to_owned(),
        "accounts.google.com" => "Google".to_owned(),
        host => host.to_owned(),
    }
}

fn sign_in_state_cookie(api: &ApiService, value: &str, life: Duration) -> String {
    let secure = match api.address.starts_with("https:") {
        true => "; Secure",
        false => "",
    };
    format!(
        "{}-away={value}; Path=/sign-in; Max-Age={}; HttpOnly; SameSite=Lax{secure}",
        session::cookie_name(api),
        life.as_secs()
    )
}

/// Redirects to the provider's sign-in page.
pub(crate) async fn start_sign_in(
    State(api): State<ApiService>,
    uri: Uri,
    headers: HeaderMap,
    RawQuery(query): RawQuery,
) -> Response {
    let to = session::parse_form::<ReturnQuery>(&query.unwrap_or_default());
    let to = to.map_or_else(|_| String::new(), |to| to.to);
    let authority = uri.authority().map(ToString::to_string);
    let Some(own) = ports::reached_at(&api.address, &headers, authority) else {
        return session::sign_in_page(
            &api,
            StatusCode::BAD_REQUEST,
            &to,
            Some("the request has no host name"),
        );
    };
    let back = format!("{own}{CALLBACK_PATH}");
    let way = back.clone();
    let redirect = api
        .sign_in
        .call_provider(move |providers, _| providers.begin_redirect(&way));
    let redirect = match redirect.await {
        Ok(redirect) => redirect,
        Err(status) => return sign_in_error_page(&api, &to, &status),
    };
    let away = PendingSignIn {
        state: redirect.state,
        nonce: redirect.nonce,
        verifier: redirect.verifier.expose().clone(),
        back,
        to: Some(to).filter(|to| to.len() <= TO_MAX).unwrap_or_default(),
    };
    let away = serde_json::to_string(&away).expect("texts are always JSON");
    let until = api.farm.clock().wall() + PATIENCE;
    let sealed = session::encrypt_session(&api.peer_token, &away, until);
    let head = [
        (LOCATION, redirect.page),
        (SET_COOKIE, sign_in_state_cookie(&api, &sealed, PATIENCE)),
    ];
    (StatusCode::SEE_OTHER, head).into_response()
}

fn sign_in_error_page(api: &ApiService, to: &str, status: &Status) -> Response {
    let code = match status.code() {
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::FailedPrecondition => StatusCode::NOT_FOUND,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    };
    session::sign_in_page(api, code, to, Some(status.message()))
}

fn pending_sign_in(api: &ApiService, headers: &HeaderMap) -> Option<PendingSignIn> {
    let name = format!("{}-away", session::cookie_name(api));
    let opened = session::decrypt_named_cookie(api, headers, &name)?;
    serde_json::from_str(opened.token.expose()).ok()
}

/// Handles the provider's callback.
pub(crate) async fn handle_callback(
    State(api): State<ApiService>,
    headers: HeaderMap,
    RawQuery(query): RawQuery,
) -> Response {
    let again = |why: &str| session::sign_in_page(&api, StatusCode::BAD_REQUEST, "", Some(why));
    let Ok(callback) = session::parse_form::<CallbackQuery>(&query.unwrap_or_default()) else {
        return again("the provider's response cannot be read");
    };
    let refusal = format!("{} {}", callback.error, callback.error_description);
    if let Some(target) = LoopbackTarget::of_oauth_state(&callback.state) {
        // Browsers apply the `form-action` policy of the provider's form to a redirect, but not to
        // a page that moves on.
        let page = page::reload_page(&target.url(&callback.code, refusal.trim()));
        return ([(CACHE_CONTROL, "no-store")], Html(page.into_string())).into_response();
    }
    let Some(away) = pending_sign_in(&api, &headers).filter(|away| away.state == callback.state)
    else {
        return again("this sign-in was started elsewhere or took too long: sign in again");
    };
    if callback.code.is_empty() {
        let why = format!("the provider rejected your sign-in: {}", refusal.trim());
        return session::sign_in_page(&api, StatusCode::UNAUTHORIZED, &away.to, Some(&why));
    }
    let to = away.to.clone();
    let redeemed = api.sign_in.call_provider(move |providers, now| {
        let verifier = Secret::new(away.verifier);
        providers.finish_redirect(&callback.code, &away.back, (&away.nonce, &verifier), now)
    });
    let signed_in = async { api.sign_in.admit(redeemed.await?).await };
    match signed_in.await {
        Ok(signed_in) => {
            let until = Timestamp::from_millis(signed_in.expires_at_ms);
            let mut response = session::start_session(&api, &signed_in.token, until, &to);
            let over = sign_in_state_cookie(&api, "", Duration::ZERO);
            let over = over.parse().expect("names are fit for a header");
            response.headers_mut().append(SET_COOKIE, over);
            response
        }
        Err(status) => sign_in_error_page(&api, &to, &status),
    }
}

/// Revokes the token if it was created for this session. Other tokens are left for their holders to
/// revoke.
pub(super) async fn revoke_session_token(api: &ApiService, session: &BrowserSession) {
    let token = session.token.expose();
    let view = api.farm.view();
    let token_record = view.token(&auth::hash_token(token));
    let by_sign_in =
        token_record.is_some_and(|token_record| token_record.created_by.as_deref() == Some("farm"));
    if by_sign_in && let Err(status) = api.sign_in.revoke_own_token(token).await {
        // The token will expire anyway.
        tracing::warn!(
            error = status.message(),
            "Failed to revoke a session's token."
        );
    }
}
