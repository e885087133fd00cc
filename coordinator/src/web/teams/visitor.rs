//! Identifies the visitor of a page.

use std::net::IpAddr;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::header::{ACCEPT, CONTENT_TYPE, HOST, HeaderMap};
use axum::http::{Method, StatusCode};
use axum::middleware::Next;
use axum::response::{Html, IntoResponse, Response};
use constant_time_eq::constant_time_eq;
use maud::html;
use oast_daemon::secret::Secret;
use oast_model::names::TeamName;
use oast_model::principal::{AccessVerb, Principal, TeamRole};
use tonic::{Code, Status};

use super::session;
use crate::api::ApiService;
use crate::api::auth::ApiCaller;
use crate::status;
use crate::web::page;

/// Headers that mark a request as forwarded by a proxy.
const PASSED_ON: [&str; 3] = ["forwarded", "x-forwarded-for", "via"];

/// A page's visitor, and their CSRF token.
#[derive(Clone, Debug)]
pub(crate) struct PageVisitor {
    pub(crate) caller: ApiCaller,
    /// The CSRF token; none for a visitor who has not signed in.
    pub(crate) form: Option<String>,
    /// Decides which actions the visitor is offered.
    pub(crate) api: ApiService,
}

impl PageVisitor {
    /// The anonymous visitor: a farm-wide viewer that authenticates to the leader as a member.
    fn anonymous(api: &ApiService) -> PageVisitor {
        let principal = Principal::user("page", TeamRole::Viewer, None);
        let token = Secret::new(api.peer_token.expose().clone());
        PageVisitor {
            caller: ApiCaller::of(principal, token),
            form: None,
            api: api.clone(),
        }
    }

    /// Name and role, once signed in.
    pub(crate) fn name(&self) -> Option<(&str, &'static str)> {
        let principal = &self.caller.principal;
        self.form
            .as_ref()
            .map(|_| (principal.name.as_str(), principal.role.as_str()))
    }

    /// Whether to show the buttons for this action. The ledger authorizes it again when one is
    /// pressed.
    pub(crate) fn may(&self, verb: AccessVerb, team: &str) -> bool {
        let team = team.parse::<TeamName>().ok();
        self.form.is_some() && self.caller.may(verb, team.as_ref()).is_ok()
    }

    /// Refuses a form that lacks this session's CSRF token or comes from another origin.
    pub(crate) fn check_form(&self, token: &str, is_foreign: bool) -> Result<(), Status> {
        let own = self.form.as_deref().unwrap_or_default();
        if !own.is_empty() && constant_time_eq(token.as_bytes(), own.as_bytes()) && !is_foreign {
            return Ok(());
        }
        let message =
            "this form belongs to another session: reload the previous page and try again";
        Err(Status::new(Code::PermissionDenied, message))
    }

    /// Builds an API request on behalf of this visitor.
    pub(crate) fn api_request<T>(&self, message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        request.extensions_mut().insert(self.caller.clone());
        request
    }
}

/// Adds the [`PageVisitor`] to the request, or redirects to sign-in.
pub(crate) async fn require_sign_in(
    State(api): State<ApiService>,
    mut request: Request,
    next: Next,
) -> Response {
    match identify_visitor(&api, request.headers()).await {
        Ok(Some(visitor)) => {
            request.extensions_mut().insert(visitor);
            next.run(request).await
        }
        Ok(None) if request.method() != Method::GET => {
            let why = "sign in first: this action requires a token\n";
            (StatusCode::UNAUTHORIZED, why).into_response()
        }
        Ok(None) => {
            // Browsers omit the cookie when following a link from another site. Repeating the
            // request from one of our own pages includes it.
            let from = request.headers().get("sec-fetch-site");
            let path = request.uri().path_and_query();
            let path = path.map_or("/", |path| path.as_str());
            if from.is_some_and(|from| from == "cross-site") {
                return Html(page::reload_page(path).into_string()).into_response();
            }
            session::redirect_to_sign_in(path)
        }
        Err(status) => page::error_page(&api, &PageVisitor::anonymous(&api), &status),
    }
}

const WRONG_PORT: &str = "this is the API port; members and workers use the internal port: \
     `tls.listen` in the member's configuration, 7444 by default";

/// Handles unknown URLs, with a page for browsers and plain text for programs.
pub(crate) async fn handle_unknown_url(
    State(api): State<ApiService>,
    request: Request,
) -> Response {
    let headers = request.headers();
    let kind = headers
        .get(CONTENT_TYPE)
        .and_then(|kind| kind.to_str().ok());
    if kind.is_some_and(|kind| kind.starts_with("application/grpc")) {
        // Either a newer CLI called a method that this member does not have, or a member or worker
        // used the wrong port.
        let path = request.uri().path();
        let own = ["/oast.worker.v1.", "/oast.peer.v1."];
        let status = match own.iter().any(|service| path.starts_with(service)) {
            true => status::with_reason(Code::FailedPrecondition, "WRONG_PORT", WRONG_PORT),
            false => Status::unimplemented(format!("this member does not serve {path}")),
        };
        return status.into_http::<Body>().into_response();
    }
    let accepts = headers
        .get(ACCEPT)
        .and_then(|accepts| accepts.to_str().ok());
    let reads = accepts.is_some_and(|accepts| accepts.contains("text/html"));
    let message = format!("there is no page {}", request.uri().path());
    if request.method() != Method::GET || !reads {
        return (StatusCode::NOT_FOUND, message + "\n").into_response();
    }
    match identify_visitor(&api, headers).await {
        Ok(Some(visitor)) => {
            page::error_page(&api, &visitor, &Status::new(Code::NotFound, message))
        }
        // Reveal nothing about the farm to unauthenticated clients.
        _ => {
            let body = html! { h1 { "Page not found" } p { a href="/" { "Go to the board" } } };
            let page = page::bare_page("Page not found", &body).into_string();
            (StatusCode::NOT_FOUND, Html(page)).into_response()
        }
    }
}

async fn identify_visitor(
    api: &ApiService,
    headers: &HeaderMap,
) -> Result<Option<PageVisitor>, Status> {
    if let Some(session) = session::session_from_headers(api, headers) {
        match api.identify(session.token.expose()).await {
            Ok(principal) => {
                return Ok(Some(PageVisitor {
                    caller: ApiCaller::of(principal, session.token),
                    form: Some(session.form),
                    api: api.clone(),
                }));
            }
            // The token was revoked, so treat the visitor as anonymous.
            Err(status) if status.code() == Code::Unauthenticated => {}
            Err(status) => return Err(status),
        }
    }
    let plain = api.open_pages && !api.address.starts_with("https:");
    Ok((plain && is_local_request(headers)).then(|| PageVisitor::anonymous(api)))
}

/// Whether the request comes directly from this machine.
fn is_local_request(headers: &HeaderMap) -> bool {
    let host = headers.get(HOST).and_then(|host| host.to_str().ok());
    let direct = PASSED_ON.iter().all(|name| !headers.contains_key(*name));
    direct && is_loopback(host.unwrap_or_default())
}

/// Whether a `Host` header names this machine itself.
fn is_loopback(host: &str) -> bool {
    let name = match host.strip_prefix('[') {
        Some(rest) => rest.split(']').next().unwrap_or_default(),
        None => host.rsplit_once(':').map_or(host, |(name, _)| name),
    };
    let address = name.parse::<IpAddr>();
    name.eq_ignore_ascii_case("localhost") || address.is_ok_and(|ip| ip.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_of_this_machine_are_loopback() {
        for good in [
            "127.0.0.1:7443",
            "localhost",
            "LOCALHOST:1",
            "[::1]:7443",
            "127.0.0.9",
        ] {
            assert!(is_loopback(good), "{good}");
        }
        for bad in [
            "",
            "rebind.example:7443",
            "127.0.0.1.example",
            "10.0.0.1:7443",
            "[::2]:1",
        ] {
            assert!(!is_loopback(bad), "{bad}");
        }
    }

    #[test]
    fn a_proxied_request_is_never_local() {
        let mut headers = HeaderMap::new();
        headers.insert(HOST, "localhost:7443".parse().unwrap());
        assert!(is_local_request(&headers));
        headers.insert("x-forwarded-for", "10.0.0.9".parse().unwrap());
        assert!(!is_local_request(&headers));
    }
}
