//! `/images/<name>/<number>`: a version's contents, changes and attestations.

use std::collections::{BTreeMap, BTreeSet};

use axum::http::header::{CONTENT_DISPOSITION, CONTENT_TYPE};
use axum::response::{IntoResponse, Response};
use maud::{Html, html};
use oast_proto::v1;
use oast_proto::v1::export_chunk::Content;
use oast_proto::v1::images_server::Images;
use tokio_stream::StreamExt as _;
use tonic::{Code, Status};

use super::image;
use crate::api::ApiService;
use crate::web::fleets::fleet;
use crate::web::page::{PageContent, error_page};
use crate::web::teams::visitor::PageVisitor;
use crate::web::words;

/// A version's documents: file name, name in the API, and label.
const DOCUMENTS: [(&str, &str, &str); 4] = [
    ("cyclonedx.json", "cyclonedx", "SBOM, CycloneDX"),
    ("spdx.json", "spdx", "SBOM, SPDX"),
    ("provenance.json", "provenance", "provenance, SLSA, signed"),
    ("key.pem", "key", "the farm's public key"),
];

async fn fetch_version(
    api: &ApiService,
    visitor: &PageVisitor,
    version: String,
) -> Result<v1::ImageVersion, Status> {
    let request = v1::GetImageVersionRequest {
        version,
        without_packages: false,
    };
    let response = api
        .images
        .get_image_version(visitor.api_request(request))
        .await?;
    Ok(response.into_inner())
}

pub(crate) async fn load_page(
    api: &ApiService,
    visitor: &PageVisitor,
    name: &str,
    number: u32,
    against: Option<u32>,
) -> Result<PageContent, Status> {
    let version = match fetch_version(api, visitor, format!("{name}:{number}")).await {
        Err(status)
            if oast_proto::fault::stable_reason(&status).as_deref()
                == Some("STORE_UNAVAILABLE") =>
        {
            return load_without_store(api, visitor, name, number).await;
        }
        version => version?,
    };
    let other = against.unwrap_or_else(|| number.saturating_sub(1));
    let other = match fetch_version(api, visitor, format!("{name}:{other}")).await {
        Ok(other) => Some(other),
        // There is nothing to compare with: this is the first version, or the previous one was
        // deleted.
        Err(status) if against.is_none() && status.code() != Code::Unavailable => None,
        Err(status) => return Err(status),
    };
    let fleets = fleet::load_visible_fleets(api, visitor).await?;
    Ok(version_page(
        name,
        number,
        &version,
        other.as_ref(),
        &fleets,
    ))
}

/// The part of the page that the ledger alone provides.
async fn load_without_store(
    api: &ApiService,
    visitor: &PageVisitor,
    name: &str,
    number: u32,
) -> Result<PageContent, Status> {
    let request = v1::GetImageVersionRequest {
        version: format!("{name}:{number}"),
        without_packages: true,
    };
    let version = api
        .images
        .get_image_version(visitor.api_request(request))
        .await?;
    let version = version.into_inner();
    let fleets = fleet::load_visible_fleets(api, visitor).await?;
    let note = html! { p.note { "The packages cannot be shown, because the shared store is unavailable." } };
    Ok(PageContent::new(&version.version, "/images")
        .with("about", version_header(name, number, &version, &fleets))
        .with_still("packages", note))
}

fn version_page(
    name: &str,
    number: u32,
    version: &v1::ImageVersion,
    other: Option<&v1::ImageVersion>,
    fleets: &[v1::Fleet],
) -> PageContent {
    PageContent::new(&version.version, "/images")
        .with("about", version_header(name, number, version, fleets))
        .with_still("difference", changes_section(name, number, version, other))
        .with_still("packages", package_table(version))
}

fn version_header(
    name: &str,
    number: u32,
    version: &v1::ImageVersion,
    fleets: &[v1::Fleet],
) -> Html {
    let running = image::count_running_instances(fleets);
    let on = image::runs_on(&running, &version.version).into_string();
    let unobserved = fleets.iter().filter(|it| !it.observed && it.total > 0);
    let unobserved: Vec<&str> = unobserved.map(|it| it.name.as_str()).collect();
    html! {
        p.crumb { a href="/images" { "Images" } " / " a href={ "/images/" (name) } { (name) } " / " (number) }
        h1 { (name) " " (number) }
        @if let Some(revoked) = &version.revoked {
            p.problem { "✖ Revoked by " (revoked.by) ": " (words::render_typed(&revoked.reason)) ". New builds and rollouts that use this version are blocked." }
        }
        @if let Some(scan) = version.scan.as_ref().filter(|scan| scan.result != "passed") {
            p.problem { "✖ Its latest rescan " (scan.result) ": " (scan.reason) }
        }
        @if !version.missing_replica.is_empty() {
            p.problem { (words::render_message(&version.missing_replica)) }
        }
        dl.facts {
            dt { "Runs in" } dd {
                @if on.is_empty() && unobserved.is_empty() { "no fleet" }
                @if !unobserved.is_empty() { "unknown for " (unobserved.join(", ")) @if !on.is_empty() { "; " } }
                (Html::from_already_escaped(on))
            }
            dt { "Channels" } dd { @if version.channels.is_empty() { "none" } @for channel in &version.channels { span.tag { (channel) } " " } }
            dt { "Base image" } dd { (image::base_image_label(&version.base)) }
            @if !version.parents.is_empty() {
                dt { "Built from" } dd { @for parent in &version.parents { (words::version_link(parent)) " " } }
            }
            dt { "Built by" } dd {
                @if version.read_only { "team " (version.team) ", which shares it read-only" }
                @else { a href={ "/runs/" (version.run) } { (version.run) } }
                @if !version.commit.is_empty() { " from " code title=(version.commit) { (words::short_hash(&version.commit)) } } }
            dt { "Published" } dd { (words::past_time(version.published_at_ms)) }
            @if !version.regions.is_empty() { dt { "Regions" } dd { (version.regions.join(", ")) } }
            dt { "Disk" } dd { (words::format_bytes(version.disk_size)) ", " (version.arch) ", " (version.layers.len()) " layers" }
            dt { "Digest" } dd { code { (version.digest) } }
            @if let Some(scan) = &version.scan {
                dt { "Scanned" } dd { (words::past_time(scan.at_ms)) " by " (words::version_link(&scan.scanner))
                    @if scan.open { ", rescan in progress" }
                    ". Report: " code { "oast image scan " (version.version) } }
            }
            dt { "Documents" } dd { ul.plain {
                @for (file, document, about) in DOCUMENTS {
                    @let there = match document { "provenance" | "key" => version.provenance, _ => version.bills };
                    @if there { li { a href={ "/images/" (name) "/" (number) "/" (file) } download { (about) } } }
                }
                @if !version.bills && !version.provenance { li { "none: this version was baked before Oast recorded these documents" } }
            } }
        }
    }
}

/// A changed package: name, old versions, new versions.
type ChangedPackage<'v> = (&'v str, Option<String>, Option<String>);

/// An image can have several versions of one package, such as in nested `node_modules`.
fn changed_packages<'v>(old: &'v [v1::Package], new: &'v [v1::Package]) -> Vec<ChangedPackage<'v>> {
    let mut by_name: BTreeMap<[&str; 2], [BTreeSet<&str>; 2]> = BTreeMap::new();
    for (side, packages) in [old, new].into_iter().enumerate() {
        for package in packages {
            let kind = match package.arch.is_empty() {
                true => &package.ecosystem,
                false => &package.arch,
            };
            let versions = by_name.entry([&package.name, kind]).or_default();
            versions[side].insert(&package.version);
        }
    }
    let text = |versions: BTreeSet<&str>| {
        let versions: Vec<&str> = versions.into_iter().collect();
        (!versions.is_empty()).then(|| versions.join(", "))
    };
    let differ = by_name.into_iter().filter(|(_, [old, new])| old != new);
    differ
        .map(|([name, _], [old, new])| (name, text(old), text(new)))
        .collect()
}

fn changes_section(
    name: &str,
    number: u32,
    version: &v1::ImageVersion,
    other: Option<&v1::ImageVersion>,
) -> Html {
    let Some(other) = other else {
        return html! { h2 { "What changed" } p.empty { "There is no earlier version." } };
    };
    let changed = changed_packages(&other.packages, &version.packages);
    let shared = version.layers.iter().zip(&other.layers);
    let shared = shared.take_while(|(new, old)| new == old).count();
    let before = other.version.rsplit(':').next().unwrap_or_default();
    html! {
        div.title {
            h2 { "What changed since " (other.version) }
            form.filters action={ "/images/" (name) "/" (number) } {
                label { span { "against" } input name="against" type="number" min="1" value=(before); }
                button { "Compare" }
            }
        }
        p.quiet { (shared) " of " (version.layers.len()) " layers are the same. "
            a href=(words::compare_path(&other.version, &version.version)) { "Compare commits and files" } }
        @if changed.is_empty() { p.empty { "No packages changed." } }
        @else { table.rows {
            thead { tr { th { "" } th { "Package" } th { "Before" } th { "Now" } } }
            tbody { @for (name, old, new) in &changed { tr {
                td { @match (old, new) {
                    (None, _) => { span.state.good { "+ added" } }
                    (_, None) => { span.state.bad { "− removed" } }
                    _ => { span.state.busy { "~ changed" } }
                } }
                th scope="row" { (name) }
                td data-label="Before" { code { (old.as_deref().unwrap_or("–")) } }
                td data-label="Now" { code { (new.as_deref().unwrap_or("–")) } }
            } } }
        } }
    }
}

fn package_table(version: &v1::ImageVersion) -> Html {
    html! {
        details {
            summary { h2 { (words::format_count(version.packages.len(), "package")) } }
            table.rows {
                thead { tr { th { "Package" } th { "Version" } th { "Architecture" } th { "Type" } th { "Found in" } } }
                tbody { @for package in &version.packages { tr {
                    th scope="row" { (package.name) } td { code { (package.version) } } td { (package.arch) }
                    td { (package.ecosystem) } td { (package.locations.join(", ")) }
                } } }
            }
        }
    }
}

/// Serves one of a version's documents as a file.
pub(crate) async fn serve_document(
    api: &ApiService,
    visitor: &PageVisitor,
    name: &str,
    number: u32,
    file: &str,
) -> Response {
    let document_entry = DOCUMENTS
        .iter()
        .find(|(document_entry, _, _)| *document_entry == file);
    let content = match document_entry {
        Some((_, document, _)) => {
            fetch_document(api, visitor, format!("{name}:{number}"), document).await
        }
        None => {
            let message = format!("this version has no document `{file}`");
            Err(Status::new(Code::NotFound, message))
        }
    };
    match content {
        Ok(bytes) => {
            let kind = match file.ends_with(".pem") {
                true => "application/x-pem-file",
                false => "application/json",
            };
            let name = oast_model::names::scoped::strip_team(name);
            let saved = format!("attachment; filename=\"{name}-{number}.{file}\"");
            let about = [
                (CONTENT_TYPE, kind.to_owned()),
                (CONTENT_DISPOSITION, saved),
            ];
            (about, bytes).into_response()
        }
        Err(status) => error_page(api, visitor, &status),
    }
}

async fn fetch_document(
    api: &ApiService,
    visitor: &PageVisitor,
    version: String,
    document: &str,
) -> Result<Vec<u8>, Status> {
    let request = v1::ReadDocumentRequest {
        version,
        document: document.to_owned(),
    };
    let mut chunks = api
        .images
        .read_document(visitor.api_request(request))
        .await?
        .into_inner();
    let mut bytes = Vec::new();
    while let Some(chunk) = chunks.next().await {
        if let Some(Content::Data(data)) = chunk?.content {
            bytes.extend_from_slice(&data);
        }
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packages_are_added_removed_and_changed() {
        let package = |name: &str, version: &str| v1::Package {
            name: name.into(),
            version: version.into(),
            arch: "amd64".into(),
            ..v1::Package::default()
        };
        let old = [package("a", "1"), package("b", "1"), package("c", "1")];
        let new = [
            package("a", "1"),
            package("b", "1"),
            package("b", "2"),
            package("d", "1"),
        ];
        assert_eq!(
            changed_packages(&old, &new),
            [
                ("b", Some("1".into()), Some("1, 2".into())),
                ("c", Some("1".into()), None),
                ("d", None, Some("1".into()))
            ]
        );
    }
}
