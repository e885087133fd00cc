//! Serves the embedded style sheet and scripts.

use axum::extract::Path;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE, ETAG, IF_NONE_MATCH};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use oast_model::digest::Digest;

const STYLE: &str = include_str!("assets/oast.css");
const INSIGHTS_STYLE: &str = include_str!("assets/insights.css");
const SCRIPT: &str = include_str!("assets/oast.js");
const LOG: &str = include_str!("assets/log.js");
const SIGN_IN: &str = include_str!("assets/sign-in.js");
const ICON: &str = include_str!("assets/oast.svg");

pub(super) async fn serve_asset(Path(name): Path<String>, headers: HeaderMap) -> Response {
    let (kind, content) = match name.as_str() {
        "oast.css" => ("text/css; charset=utf-8", STYLE),
        "insights.css" => ("text/css; charset=utf-8", INSIGHTS_STYLE),
        "oast.js" => ("text/javascript; charset=utf-8", SCRIPT),
        "log.js" => ("text/javascript; charset=utf-8", LOG),
        "sign-in.js" => ("text/javascript; charset=utf-8", SIGN_IN),
        "oast.svg" => ("image/svg+xml", ICON),
        _ => return (StatusCode::NOT_FOUND, "no such file\n").into_response(),
    };
    // Another version of the binary may serve the next request, so browsers must revalidate.
    let tag = format!("\"{}\"", Digest::of(content.as_bytes()).short());
    let known = headers.get(IF_NONE_MATCH);
    let known = known.is_some_and(|known| known.as_bytes() == tag.as_bytes());
    let about = [(ETAG, tag), (CACHE_CONTROL, "no-cache".to_owned())];
    if known {
        return (StatusCode::NOT_MODIFIED, about).into_response();
    }
    (about, [(CONTENT_TYPE, kind)], content).into_response()
}
