//! The web UI: deployment board, runs and logs, rollouts, fleets, images, workers and cluster.
//!
//! ```text
//! request -> visitor (session cookie, or anyone on loopback) -> view -> API calls -> parts -> HTML
//!                                                                ^                    |
//!      ?live: after every change, once for all viewers ----------'    changed parts -> events
//! ```
//!
//! Pages work without JavaScript. With it, the same URL with `?live` streams the changed parts. All
//! reads and actions go through the API services as the visitor, so a page permits exactly what the
//! visitor's token does.
//!
//! Anonymous reads require a plain HTTP port, which is loopback only, and a loopback host name.
//! Without the name check, any website could read the pages through DNS rebinding.

mod actions;
mod asset;
mod commits;
mod farm;
mod filters;
mod fleets;
mod frame;
mod images;
mod list;
mod live;
mod offers;
mod overview;
mod page;
mod rollouts;
mod runs;
mod search;
mod teams;
#[cfg(test)]
pub(crate) mod tests;
mod timing;
mod view;
mod words;

use axum::http::header::{HeaderName, LOCATION};
use axum::http::{HeaderValue, StatusCode, Uri};
use axum::middleware::{from_fn, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Extension, Router};

use crate::api::ApiService;
use runs::log;
use runs::pipeline;
use teams::provider;
use teams::session;
use teams::visitor;
pub(crate) use view::PATHS;

/// The Content Security Policy: only same-origin files and form targets, and no inline scripts or
/// styles.
const POLICY: &str =
    "default-src 'self'; base-uri 'none'; form-action 'self'; frame-ancestors 'none'";

/// The routes of the web UI.
pub fn routes(api: ApiService) -> Router {
    let mut pages = Router::new();
    for timer in timing::PageTimer::for_routes(&api.metrics, api.farm.clock(), &PATHS) {
        let path = timer.route;
        let timed = from_fn_with_state(timer, timing::time_page);
        pages = pages.route(path, get(view::serve_view).layer(timed));
    }
    let pages = pages
        .route("/runs/{id}/log", get(log::serve_log))
        .route("/rollouts/{id}/log", get(log::serve_log))
        .route("/commands/{id}/log", get(log::serve_log))
        // Also matches a version as `/images/{team}/{name}/{number}`.
        .route("/images/{name}/{number}/{document}", get(view::serve_view))
        .route(
            "/images/{team}/{name}/{number}/{document}",
            get(view::serve_view),
        )
        .route("/act/run", post(pipeline::start::start_run))
        .route("/act/{what}", post(actions::handle_action))
        .layer(Extension(live::LiveViews::new()))
        .layer(from_fn_with_state(api.clone(), visitor::require_sign_in));
    Router::new()
        .merge(pages)
        .route(
            "/sign-in",
            get(session::serve_sign_in_form).post(session::sign_in),
        )
        .route("/sign-in/provider", get(provider::start_sign_in))
        .route("/sign-in/callback", get(provider::handle_callback))
        .route("/sign-out", post(session::sign_out))
        .route("/assets/{name}", get(asset::serve_asset))
        .fallback(visitor::handle_unknown_url)
        .with_state(api)
        .layer(from_fn(add_common_headers))
}

/// Adds the headers that every response has.
async fn add_common_headers(
    request: axum::extract::Request,
    next: axum::middleware::Next,
) -> Response {
    let mut response = next.run(request).await;
    let headers = response.headers_mut();
    for (name, value) in [
        ("content-security-policy", POLICY),
        ("x-content-type-options", "nosniff"),
        ("referrer-policy", "same-origin"),
        ("cross-origin-opener-policy", "same-origin"),
    ] {
        let (name, value) = (
            HeaderName::from_static(name),
            HeaderValue::from_static(value),
        );
        headers.insert(name, value);
    }
    response
}

/// Redirects to a local path, or to the home page for any other target.
fn redirect_local(path: &str) -> Response {
    let ours = path.starts_with('/') && !path.starts_with("//") && !path.contains('\\');
    let path = if ours && path.parse::<Uri>().is_ok() {
        path
    } else {
        "/"
    };
    (StatusCode::SEE_OTHER, [(LOCATION, path.as_bytes())]).into_response()
}
