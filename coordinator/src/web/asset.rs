//! Serves the embedded style sheet, scripts and icon.
//!
//! Pages link to an asset with the digest of its content, so browsers can draw them without first
//! asking whether it has changed.

use std::sync::LazyLock;

use axum::extract::{Path, RawQuery};
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE, ETAG, IF_NONE_MATCH};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use oast_model::digest::Digest;

const JAVASCRIPT: &str = "text/javascript; charset=utf-8";
const STYLE: &str = concat!(
    include_str!("assets/oast.css"),
    include_str!("assets/insights.css")
);

#[derive(Debug)]
struct Asset {
    name: &'static str,
    content_type: &'static str,
    content: &'static str,
    digest: String,
}

static ASSETS: LazyLock<[Asset; 5]> = LazyLock::new(|| {
    let files = [
        ("oast.css", "text/css; charset=utf-8", STYLE),
        ("oast.js", JAVASCRIPT, include_str!("assets/oast.js")),
        ("log.js", JAVASCRIPT, include_str!("assets/log.js")),
        ("sign-in.js", JAVASCRIPT, include_str!("assets/sign-in.js")),
        ("oast.svg", "image/svg+xml", include_str!("assets/oast.svg")),
    ];
    files.map(|(name, content_type, content)| Asset {
        name,
        content_type,
        content,
        digest: Digest::of(content.as_bytes()).short(),
    })
});

fn find_asset(name: &str) -> Option<&'static Asset> {
    ASSETS.iter().find(|asset| asset.name == name)
}

/// The URL of an asset's current content.
pub(super) fn asset_url(name: &str) -> String {
    let digest = find_asset(name).map_or("", |asset| &asset.digest);
    format!("/assets/{name}?{digest}")
}

pub(super) async fn serve_asset(
    Path(name): Path<String>,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
) -> Response {
    let Some(asset) = find_asset(&name) else {
        return (StatusCode::NOT_FOUND, "no such file\n").into_response();
    };
    // During an upgrade, the link may come from a member with another version of the file.
    let caching = match query.as_ref() == Some(&asset.digest) {
        true => "max-age=31536000, immutable",
        false => "no-cache",
    };
    let tag = format!("\"{}\"", asset.digest);
    let cached_tag = headers.get(IF_NONE_MATCH);
    let is_cached = cached_tag.is_some_and(|cached| cached.as_bytes() == tag.as_bytes());
    let cache_headers = [(ETAG, tag), (CACHE_CONTROL, caching.to_owned())];
    if is_cached {
        return (StatusCode::NOT_MODIFIED, cache_headers).into_response();
    }
    let content_type = [(CONTENT_TYPE, asset.content_type)];
    (cache_headers, content_type, asset.content).into_response()
}
