//! `/search`: finds commits, runs, versions, fleets and packages, and shows where they are deployed.

use maud::{Html, html};
use oast_proto::v1;
use oast_proto::v1::insights_server::Insights;
use serde::Deserialize;
use tonic::{Code, Status};

use super::page::PageContent;
use super::teams::visitor::PageVisitor;
use super::words;
use crate::api::ApiService;

/// The text to search for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(super) struct SearchQuery {
    q: String,
}

/// Results are not updated live, because a search for packages reads the store.
pub(super) async fn load_page(
    api: &ApiService,
    visitor: &PageVisitor,
    query: &SearchQuery,
    whole: bool,
) -> Result<PageContent, Status> {
    let query = query.q.trim().to_owned();
    let form = html! {
        h1 { "Search" }
        form.filters action="/search" {
            label { span { "Commit, run, version, fleet or package" } input name="q" value=(query) maxlength="255" autocomplete="off" spellcheck="false"; }
            button { "Search" }
        }
    };
    let page = PageContent::new("Search", "/search").with_still("filters", form);
    if !whole || query.is_empty() {
        return Ok(page);
    }
    let request = visitor.api_request(v1::SearchRequest { query });
    let body = match api.insights.search(request).await {
        Ok(results) => result_tables(results.get_ref()),
        Err(status) if status.code() == Code::InvalidArgument => {
            html! { p.problem role="alert" { "✖ " (words::render_message(status.message())) } }
        }
        Err(status) => return Err(status),
    };
    Ok(page.with_still("results", body))
}

fn result_tables(results: &v1::SearchResults) -> Html {
    html! {
        @for warning in &results.warnings { p.note { "Warning: " (words::render_message(warning)) "." } }
        @if results.hits.is_empty() && results.packages.is_empty() {
            p.empty { "Nothing was found. To find a commit, enter at least 7 characters of its ID. \
                A commit without a run is found only in recent versions from hosted repositories. \
                To find a package, enter its full name or a pattern such as "
                code { "libssl*" } "." }
        }
        @if !results.deployments.is_empty() { table.rows {
            caption { "Where it is deployed" }
            thead { tr { th { "Fleet" } th { "State" } th { "Stable version" } } }
            tbody { @for deployment in &results.deployments { tr {
                th scope="row" { a.row href={ "/fleets/" (deployment.fleet) } { (deployment.fleet) } }
                td { (deployment_state(&deployment.state)) }
                td.wide { (words::version_link(&deployment.version)) }
            } } }
        } }
        @if !results.hits.is_empty() { table.rows {
            caption { "Matches" }
            thead { tr { th { "Type" } th { "Name" } th { "Team" } th { "Details" } } }
            tbody { @for hit in &results.hits { tr {
                td { (hit.kind) }
                th scope="row" {
                    @if hit.kind == "version" { (words::version_link(&hit.name)) } @else { a.row href=(hit_url(hit)) { (hit.name) } }
                }
                td { (hit.team) }
                // A version's label already says that it is revoked.
                td.wide { @if let Some(status) = hit.status.as_ref().filter(|_| hit.kind != "version") { (words::status_label(status)) " " } (hit.detail) }
            } } }
        } }
        @if !results.packages.is_empty() { (package_table(&results.packages)) }
    }
}

fn deployment_state(state: &str) -> Html {
    let (sign, class, text) = match state {
        "deployed" => ("✔", "good", "deployed"),
        "deploying" => ("●", "busy", "being deployed"),
        "superseded" => ("✔", "good", "included in another version"),
        _ => ("–", "quiet", "not deployed"),
    };
    html! { span.state.(class) { i aria-hidden="true" { (sign) } " " (text) } }
}

fn hit_url(hit: &v1::SearchHit) -> String {
    match hit.kind.as_str() {
        "pipeline" => format!("/pipelines/{}/{}", hit.team, hit.name),
        kind => format!("/{kind}s/{}", hit.name),
    }
}

fn package_table(uses: &[v1::PackageUse]) -> Html {
    html! {
        table.rows {
            caption { "Packages in fleets" }
            thead { tr { th { "Package" } th { "Fleet" } th { "Image" } th.number { "Instances" } } }
            tbody { @for one in uses { @if let Some(package) = &one.package { tr {
                td.wide {
                    (package.name) " " code { (package.version) }
                    @if !package.locations.is_empty() { p.reason { (package.locations.join(", ")) } }
                }
                td { a.row href={ "/fleets/" (one.fleet) } { (one.fleet) } }
                td { (words::version_link(&one.version)) }
                td.number data-label="Instances" { (one.instances.len()) }
            } } } }
        }
    }
}
