//! Web sessions: wraps a token in a cookie that only members can decrypt.
//!
//! The cookie contains the token and the session's expiry, encrypted with a key derived from the
//! peer secret. Members therefore keep no session state. A stolen cookie cannot be used with the
//! API and expires automatically, and revoking the token ends the session immediately.

use std::time::Duration;

use axum::extract::{Query, RawQuery, State};
use axum::http::header::{COOKIE, HOST, HeaderMap, LOCATION, ORIGIN, SET_COOKIE};
use axum::http::{StatusCode, Uri};
use axum::response::{Html, IntoResponse, Response};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use maud::html;
use oast_daemon::random;
use oast_daemon::secret::Secret;
use oast_model::time::Timestamp;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tonic::{Code, Status};

use super::provider;
use crate::api::ApiService;
use crate::web::{page, redirect_local};

/// The lifetime of a session.
const LIFE: Duration = Duration::from_secs(12 * 3600);
/// Maximum length of a cookie.
const COOKIE_MAX: usize = 2048;
/// The key derivation context for cookies.
const SEAL: &str = "oast.dev 2026 page sessions: cookie";
/// The key derivation context for CSRF tokens.
const FORM: &str = "oast.dev 2026 page sessions: form";

/// An open session.
pub(crate) struct BrowserSession {
    pub(crate) token: Secret<String>,
    /// The CSRF token in its forms.
    pub(crate) form: String,
}

/// Browsers send a host's cookies to all of its ports, so each farm uses its own cookie name.
pub(super) fn cookie_name(api: &ApiService) -> String {
    format!("oast-{}", api.farm.view().farm().name)
}

fn derive_cookie_key(secret: &Secret<String>) -> LessSafeKey {
    let key = blake3::derive_key(SEAL, secret.expose().as_bytes());
    let key = UnboundKey::new(&CHACHA20_POLY1305, &key).expect("32 bytes are a key");
    LessSafeKey::new(key)
}

pub(super) fn encrypt_session(secret: &Secret<String>, token: &str, until: Timestamp) -> String {
    let nonce = random::bytes::<NONCE_LEN>();
    let mut sealed = until.as_millis().to_be_bytes().to_vec();
    sealed.extend_from_slice(token.as_bytes());
    derive_cookie_key(secret)
        .seal_in_place_append_tag(
            Nonce::assume_unique_for_key(nonce),
            Aad::empty(),
            &mut sealed,
        )
        .expect("a token is far below the cipher's limit");
    let mut whole = nonce.to_vec();
    whole.append(&mut sealed);
    URL_SAFE_NO_PAD.encode(whole)
}

pub(crate) fn decrypt_session(
    secret: &Secret<String>,
    sealed: &str,
    now: Timestamp,
) -> Option<BrowserSession> {
    if sealed.len() > COOKIE_MAX {
        return None;
    }
    let mut whole = URL_SAFE_NO_PAD.decode(sealed).ok()?;
    let (nonce, rest) = whole.split_at_mut_checked(NONCE_LEN)?;
    let nonce = Nonce::try_assume_unique_for_key(nonce).ok()?;
    let plain = derive_cookie_key(secret)
        .open_in_place(nonce, Aad::empty(), rest)
        .ok()?;
    let (until, token) = plain.split_first_chunk::<8>()?;
    if u64::from_be_bytes(*until) <= now.as_millis() {
        return None;
    }
    let form = blake3::derive_key(FORM, secret.expose().as_bytes());
    let form = blake3::keyed_hash(&form, sealed.as_bytes());
    Some(BrowserSession {
        token: Secret::new(String::from_utf8(token.to_vec()).ok()?),
        form: form.to_hex().to_string(),
    })
}

/// The session from a request's cookie.
pub(super) fn session_from_headers(
    api: &ApiService,
    headers: &HeaderMap,
) -> Option<BrowserSession> {
    decrypt_named_cookie(api, headers, &cookie_name(api))
}

/// Decrypts the farm's cookie with this name from a request.
pub(super) fn decrypt_named_cookie(
    api: &ApiService,
    headers: &HeaderMap,
    name: &str,
) -> Option<BrowserSession> {
    let cookies = headers.get_all(COOKIE).iter();
    let cookies = cookies.filter_map(|line| line.to_str().ok());
    let mut pairs = cookies.flat_map(|line| line.split(';'));
    let cookie_value = pairs.find_map(|pair| {
        let (of, value) = pair.trim().split_once('=')?;
        (of == name).then_some(value)
    })?;
    decrypt_session(&api.peer_token, cookie_value, api.farm.clock().wall())
}

/// Parses a form's fields, which are encoded like a query string.
pub(crate) fn parse_form<T: DeserializeOwned>(body: &str) -> Result<T, Status> {
    let wrong = |_| {
        Status::new(
            Code::InvalidArgument,
            "the form data is invalid; reload the page and try again",
        )
    };
    let uri: Uri = format!("/?{body}").parse().map_err(|_| wrong(()))?;
    let fields = Query::try_from_uri(&uri).map_err(|_| wrong(()))?;
    Ok(fields.0)
}

/// Whether a browser reports that another site sent this. Old browsers, and all on plain HTTP, send
/// only `Origin`.
pub(crate) fn is_foreign(uri: &Uri, headers: &HeaderMap) -> bool {
    if let Some(from) = headers.get("sec-fetch-site") {
        return from != "same-origin" && from != "none";
    }
    let Some(origin) = headers.get(ORIGIN) else {
        return false;
    };
    let origin = origin.to_str().ok().and_then(|text| text.split_once("://"));
    let hosts = [headers.get(HOST), headers.get("x-forwarded-host")];
    let hosts = hosts.into_iter().filter_map(|host| host?.to_str().ok());
    // HTTP/2 has the host in the URI.
    let mut hosts = hosts.chain(uri.authority().map(|host| host.as_str()));
    !origin.is_some_and(|(_, origin)| hosts.any(|host| host.eq_ignore_ascii_case(origin)))
}

/// Encodes a return path for the sign-in form.
pub(crate) fn encode_return_path(path: &str) -> String {
    URL_SAFE_NO_PAD.encode(path)
}

/// Redirects to the sign-in form, which then returns to `path`.
pub(super) fn redirect_to_sign_in(path: &str) -> Response {
    let place = format!("/sign-in?to={}", encode_return_path(path));
    (StatusCode::SEE_OTHER, [(LOCATION, place)]).into_response()
}

#[derive(Deserialize)]
struct ReturnQuery {
    #[serde(default)]
    to: String,
}

#[derive(Deserialize)]
struct SignInForm {
    #[serde(default)]
    to: String,
    token: Secret<String>,
}

pub(crate) async fn serve_sign_in_form(
    State(api): State<ApiService>,
    RawQuery(query): RawQuery,
) -> Response {
    let to = parse_form::<ReturnQuery>(&query.unwrap_or_default())
        .map_or_else(|_| String::new(), |to| to.to);
    sign_in_page(&api, StatusCode::OK, &to, None)
}

pub(super) fn sign_in_page(
    api: &ApiService,
    code: StatusCode,
    to: &str,
    wrong: Option<&str>,
) -> Response {
    let farm = api.farm.view().farm().name.clone();
    let provider = api
        .sign_in
        .providers
        .issuer()
        .map(provider::provider_display_name);
    let body = html! {
        form.card.signin action="/sign-in" method="post" {
            h1 { "Sign in" @if !farm.is_empty() { " to " (farm) } }
            @if let Some(provider) = &provider {
                a.main href={ "/sign-in/provider?to=" (to) } { "Sign in with " (provider) }
                p.quiet { "Or with an access token:" }
            } @else {
                p.quiet { "Use the same access token as on the command line." }
            }
            @if let Some(wrong) = wrong { p.problem role="alert" { "✖ " (wrong) } }
            label for="token" { "Token" }
            input id="token" name="token" type="password" autocomplete="current-password"
                required autofocus spellcheck="false" placeholder="oast_…";
            input type="hidden" name="to" value=(to);
            button.main[provider.is_none()] { "Sign in" }
            p.quiet { "No token? An administrator can create one: " code { "oast operator token create NAME --role operator" } }
        }
        script type="module" src="/assets/sign-in.js" {}
    };
    (code, Html(page::bare_page("Sign in", &body).into_string())).into_response()
}

pub(crate) async fn sign_in(
    State(api): State<ApiService>,
    uri: Uri,
    headers: HeaderMap,
    body: String,
) -> Response {
    if is_foreign(&uri, &headers) {
        return (
            StatusCode::FORBIDDEN,
            "request rejected: the form was submitted from another site\n",
        )
            .into_response();
    }
    let Ok(form) = parse_form::<SignInForm>(&body) else {
        return sign_in_page(&api, StatusCode::BAD_REQUEST, "", Some("enter a token"));
    };
    let token = form.token.expose().trim();
    if let Err(status) = api.identify(token).await {
        api.note_denied_entry(None, "signed in to", &status);
        let code = match status.code() {
            Code::Unauthenticated => StatusCode::UNAUTHORIZED,
            _ => StatusCode::SERVICE_UNAVAILABLE,
        };
        return sign_in_page(&api, code, &form.to, Some(status.message()));
    }
    let until = api.farm.clock().wall() + LIFE;
    start_session(&api, token, until, &form.to)
}

/// Starts a session and redirects to the requested page.
pub(super) fn start_session(api: &ApiService, token: &str, until: Timestamp, to: &str) -> Response {
    let value = encrypt_session(&api.peer_token, token, until);
    let back = URL_SAFE_NO_PAD.decode(to).unwrap_or_default();
    let mut response = redirect_local(&String::from_utf8(back).unwrap_or_default());
    let life = until.since(api.farm.clock().wall());
    set_session_cookie(api, &mut response, &value, life);
    response
}

pub(crate) async fn sign_out(
    State(api): State<ApiService>,
    uri: Uri,
    headers: HeaderMap,
) -> Response {
    if is_foreign(&uri, &headers) {
        return (
            StatusCode::FORBIDDEN,
            "request rejected: the form was submitted from another site\n",
        )
            .into_response();
    }
    if let Some(session) = session_from_headers(&api, &headers) {
        provider::revoke_session_token(&api, &session).await;
    }
    let mut response = redirect_local("/");
    set_session_cookie(&api, &mut response, "", Duration::ZERO);
    response
}

fn set_session_cookie(api: &ApiService, response: &mut Response, value: &str, life: Duration) {
    let secure = if api.address.starts_with("https:") {
        "; Secure"
    } else {
        ""
    };
    let cookie = format!(
        "{}={value}; Path=/; Max-Age={}; HttpOnly; SameSite=Strict{secure}",
        cookie_name(api),
        life.as_secs()
    );
    let cookie = cookie
        .parse()
        .expect("names and base64 are fit for a header");
    response.headers_mut().insert(SET_COOKIE, cookie);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_session_cookie_is_rejected_if_expired_modified_or_from_another_farm() {
        let secret = Secret::new("peers".to_owned());
        let (now, until) = (Timestamp::from_millis(1000), Timestamp::from_millis(2000));
        let sealed = encrypt_session(&secret, "oast_x", until);
        let session = decrypt_session(&secret, &sealed, now).expect("as it was sealed");
        assert_eq!(session.token.expose(), "oast_x");
        assert_eq!(session.form.len(), 64);
        assert!(
            decrypt_session(&secret, &sealed, until).is_none(),
            "it has expired"
        );
        let other = Secret::new("another farm's".to_owned());
        assert!(decrypt_session(&other, &sealed, now).is_none());
        for place in 0..sealed.len() {
            let mut torn = sealed.clone();
            let letter = if torn.as_bytes()[place] == b'A' {
                "B"
            } else {
                "A"
            };
            torn.replace_range(place..=place, letter);
            assert!(
                decrypt_session(&secret, &torn, now).is_none(),
                "letter {place}"
            );
            assert!(decrypt_session(&secret, &sealed[..place], now).is_none());
        }
    }

    #[test]
    fn forms_are_read_as_browsers_encode_them() {
        let shown: SignInForm = parse_form("to=&token=a%2Bb+c").unwrap();
        assert_eq!(shown.token.expose(), "a+b c");
        assert!(parse_form::<SignInForm>("to=x").is_err());
    }
}
