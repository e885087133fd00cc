//! The layout shared by all pages.

use axum::http::header::{CACHE_CONTROL, VARY};
use axum::http::uri::PathAndQuery;
use axum::http::{StatusCode, Uri};
use axum::response::{self, IntoResponse, Response};
use maud::{DOCTYPE, Html, html};
use oast_replication::consensus::replica::ReplicaStatus;
use tonic::{Code, Status};

use super::asset::asset_url;
use super::filters::without_controls;
use super::teams::session::encode_return_path;
use super::teams::visitor::PageVisitor;
use crate::api::ApiService;

/// A page's path, its name, and the shortcut key that follows `g`.
type NavigationEntry = (&'static str, &'static str, &'static str);

/// The sections of the navigation. Each leads to its first page.
const WAYS: [(&str, &[NavigationEntry]); 4] = [
    (
        "Services",
        &[
            ("/", "Board", "o"),
            ("/fleets", "Fleets", "f"),
            ("/rollouts", "Rollouts", "l"),
        ],
    ),
    (
        "Builds",
        &[
            ("/pipelines", "Pipelines", "p"),
            ("/runs", "Runs", "r"),
            ("/images", "Images", "i"),
        ],
    ),
    ("Activity", &[("/activity", "Activity", "a")]),
    (
        "Admin",
        &[
            ("/teams", "Teams", "t"),
            ("/workers", "Workers", "w"),
            ("/usage", "Usage", "u"),
            ("/cluster", "Cluster", "c"),
        ],
    ),
];

/// A part of a page that is resent when it changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PageFragment {
    pub(super) id: &'static str,
    pub(super) html: String,
    /// Never resent, because the script has taken it over.
    pub(super) still: bool,
}

/// The content placed in the layout.
#[derive(Clone, Debug, Default)]
pub(super) struct PageContent {
    pub(super) title: String,
    /// The entry of [`WAYS`] that it belongs to.
    pub(super) way: &'static str,
    /// Its own URL, to return to after signing in.
    pub(super) address: String,
    pub(super) parts: Vec<PageFragment>,
}

impl PageContent {
    pub(super) fn new(title: impl Into<String>, way: &'static str) -> PageContent {
        PageContent {
            title: without_controls(&title.into()),
            way,
            address: String::new(),
            parts: Vec::new(),
        }
    }

    /// Sets the page's URL.
    pub(super) fn at(mut self, uri: &Uri) -> PageContent {
        let path = uri.path_and_query().map(PathAndQuery::as_str);
        path.unwrap_or_default().clone_into(&mut self.address);
        self
    }

    /// Adds a part that is updated live.
    pub(super) fn with(mut self, id: &'static str, body: Html) -> PageContent {
        let html = without_controls(&html! { section id=(id) { (body) } }.into_string());
        self.parts.push(PageFragment {
            id,
            html,
            still: false,
        });
        self
    }

    /// Adds a live part directly after the part `earlier`.
    pub(super) fn with_after(self, earlier: &str, id: &'static str, body: Html) -> PageContent {
        let mut page = self.with(id, body);
        if let Some(place) = page.parts.iter().position(|part| part.id == earlier) {
            page.parts[place + 1..].rotate_right(1);
        }
        page
    }

    /// Adds a part that is never updated.
    pub(super) fn with_still(self, id: &'static str, body: Html) -> PageContent {
        let mut page = self.with(id, body);
        if let Some(part) = page.parts.last_mut() {
            part.still = true;
        }
        page
    }
}

/// The fragment that shows the serving member and its leader.
pub(super) fn member_fragment(status: &ReplicaStatus) -> PageFragment {
    let html = html! {
        p id="member" {
            "member " (status.member)
            @match status.leader {
                Some(leader) if leader == status.member => { ", leader" }
                Some(leader) => { ", leader: " (leader) }
                None => { " " strong.bad { "✖ no leader" } }
            }
        }
    };
    PageFragment {
        id: "member",
        html: html.into_string(),
        still: false,
    }
}

fn html_head(title: &str) -> Html {
    html! {
        meta charset="utf-8";
        meta name="viewport" content="width=device-width, initial-scale=1";
        meta name="color-scheme" content="light dark";
        title { (title) " · oast" }
        link rel="icon" href=(asset_url("oast.svg")) type="image/svg+xml";
        link rel="stylesheet" href=(asset_url("oast.css"));
    }
}

/// The whole page.
pub(super) fn full_page(
    farm: &str,
    status: &ReplicaStatus,
    visitor: &PageVisitor,
    page: &PageContent,
) -> Html {
    let has_page = |pages: &[NavigationEntry]| pages.iter().any(|(path, ..)| *path == page.way);
    let siblings = WAYS
        .iter()
        .find(|(_, pages)| pages.len() > 1 && has_page(pages));
    html! {
        (DOCTYPE)
        html lang="en" {
            head { (html_head(&page.title)) script src=(asset_url("oast.js")) type="module" {} }
            body {
                a.skip href="#main" { "Skip to content" }
                header.bar {
                    a.brand href="/" {
                        img src=(asset_url("oast.svg")) alt="" width="26" height="26"; span { "oast" }
                    }
                    nav aria-label="Sections" {
                        @for (name, pages) in WAYS {
                            a href=(pages[0].0) aria-current=[has_page(pages).then_some(if siblings.is_some() { "true" } else { "page" })] { (name) }
                        }
                    }
                    form.search-box role="search" aria-label="Farm" action="/search" {
                        input name="q" aria-label="Search for a commit, run, version, fleet or package" placeholder="Search"
                            maxlength="255" autocomplete="off" spellcheck="false";
                    }
                    div.who {
                        p.farm { (farm) }
                        (Html::from_already_escaped(member_fragment(status).html))
                        @match visitor.name() {
                            Some((name, role)) => {
                                form action="/sign-out" method="post" {
                                    span { (name) ", " (role) } " "
                                    button.link { "Sign out" }
                                }
                            }
                            None => { p { a href={ "/sign-in?to=" (encode_return_path(&page.address)) } { "Sign in" } } }
                        }
                    }
                }
                @if let Some((_, pages)) = siblings {
                    nav.siblings aria-label="Pages" {
                        @for (path, name, _) in *pages {
                            a href=(path) aria-current=[(*path == page.way).then_some("page")] { (name) }
                        }
                    }
                }
                // Content without a navigation entry is not a regular page and has no live updates.
                main id="main" class={ "of-" (page.way.trim_start_matches('/')) } tabindex="-1"
                    data-live[!page.way.is_empty()] {
                    @for part in &page.parts { (Html::from_already_escaped(part.html.clone())) }
                }
                p id="offline" role="status" hidden { "This member is not responding. Retrying …" }
                dialog id="panel" aria-label="Instance" {
                    form.acts method="dialog" { a href="/fleets" { "Open as a page" } button { "Close" } }
                    div {}
                }
                dialog id="keys" aria-label="Keys" {
                    h2 { "Keys" }
                    dl {
                        @for (path, name, key) in WAYS.into_iter().flat_map(|(_, pages)| pages) {
                            dt { kbd { "g" } " " kbd { (key) } } dd { a href=(path) data-key=(key) { (name) } }
                        }
                        dt { kbd { "j" } " " kbd { "k" } } dd { "next, previous row" }
                        dt { kbd { "/" } } dd { "search" }
                        dt { kbd { "n" } " " kbd { "N" } } dd { "next, previous match in a log" }
                        dt { kbd { "f" } } dd { "follow a log" }
                        dt { kbd { "?" } } dd { "show this help" }
                    }
                    form method="dialog" { button { "Close" } }
                }
            }
        }
    }
}

/// A page without navigation, for visitors who have not signed in.
pub(super) fn bare_page(title: &str, body: &Html) -> Html {
    html! {
        (DOCTYPE)
        html lang="en" {
            head { (html_head(title)) }
            body.bare {
                main id="main" {
                    p.brand { img src=(asset_url("oast.svg")) alt="" width="40" height="40"; span { "oast" } }
                    (body)
                }
            }
        }
    }
}

/// A page that requests `path` again, this time as a same-site navigation.
pub(super) fn reload_page(path: &str) -> Html {
    html! {
        (DOCTYPE)
        html lang="en" {
            head { (html_head("One moment")) meta http-equiv="refresh" content={ "0;url=" (path) }; }
            body.bare { main { p { a href=(path) { "Continue" } } } }
        }
    }
}

/// Renders the page as a response.
pub(super) fn page_response(
    api: &ApiService,
    visitor: &PageVisitor,
    code: StatusCode,
    page: &PageContent,
) -> Response {
    let view = api.farm.view();
    let farm = match view.farm().name.as_str() {
        "" => "new farm",
        name => name,
    };
    let status = api.farm.status().borrow().clone();
    let whole = full_page(farm, &status, visitor, page).into_string();
    // Different visitors see different content at the same URL.
    let about = [(CACHE_CONTROL, "private, no-cache"), (VARY, "cookie")];
    (code, about, response::Html(whole)).into_response()
}

/// The error page.
pub(super) fn error_page(api: &ApiService, visitor: &PageVisitor, status: &Status) -> Response {
    let (code, title) = match status.code() {
        Code::NotFound | Code::InvalidArgument => (StatusCode::NOT_FOUND, "Page not found"),
        Code::Unavailable | Code::DeadlineExceeded => {
            (StatusCode::SERVICE_UNAVAILABLE, "No response from the farm")
        }
        Code::PermissionDenied => (StatusCode::FORBIDDEN, "Not allowed"),
        Code::FailedPrecondition | Code::Aborted | Code::AlreadyExists => {
            (StatusCode::CONFLICT, "Not possible right now")
        }
        _ => (StatusCode::INTERNAL_SERVER_ERROR, "Something went wrong"),
    };
    let body = html! {
        h1 { (title) }
        p.problem role="alert" { "✖ " (status.message()) }
        p { a href="/" { "Go to the board" } }
    };
    page_response(
        api,
        visitor,
        code,
        &PageContent::new(title, "").with("failure", body),
    )
}
