//! `/images` and `/images/<name>`: versions, the channels that point at them, where they run.

use std::collections::BTreeMap;

use maud::{Html, html};
use oast_proto::v1;
use oast_proto::v1::images_server::Images;
use tonic::{Code, Status};

use super::{expiry, sharing};
use crate::api::ApiService;
use crate::web::fleets::fleet;
use crate::web::list::{ListQuery, TABLE_ROWS};
use crate::web::page::PageContent;
use crate::web::teams::visitor::PageVisitor;
use crate::web::words;

/// Versions of one image on its page.
const VERSIONS: u32 = 100;
/// Number of each image's newest versions that are searched for parent and child images.
const RECENT: u32 = 20;

/// Images with their newest versions.
pub(crate) async fn load_images(
    api: &ApiService,
    visitor: &PageVisitor,
) -> Result<Vec<v1::Image>, Status> {
    let mut images = Vec::new();
    let mut page_token = String::new();
    loop {
        let request = visitor.api_request(v1::ListImagesRequest {
            page_size: 500,
            page_token,
            versions: RECENT,
            ..v1::ListImagesRequest::default()
        });
        let response = api.images.list_images(request).await?.into_inner();
        images.extend(response.images);
        page_token = response.next_page_token;
        if page_token.is_empty() {
            return Ok(images);
        }
    }
}

/// How many instances of which fleet run each version.
pub(super) type RunningCounts = BTreeMap<String, BTreeMap<String, usize>>;

pub(super) fn count_running_instances(fleets: &[v1::Fleet]) -> RunningCounts {
    let mut running = RunningCounts::new();
    for fleet in fleets {
        for instance in fleet.instances.iter().filter(|one| !one.version.is_empty()) {
            let fleets = running.entry(instance.version.clone()).or_default();
            *fleets.entry(fleet.name.clone()).or_default() += 1;
        }
    }
    running
}

/// The fleets that run a version, as links.
pub(super) fn runs_on(running: &RunningCounts, version: &str) -> Html {
    html! {
        @for (place, (fleet, count)) in running.get(version).into_iter().flatten().enumerate() {
            @if place > 0 { ", " }
            a href={ "/fleets/" (fleet) } { (count) " in " (fleet) }
        }
    }
}

pub(crate) async fn load_all(
    api: &ApiService,
    visitor: &PageVisitor,
    list: &ListQuery,
) -> Result<PageContent, Status> {
    let images = load_images(api, visitor).await?;
    let running = count_running_instances(&fleet::load_visible_fleets(api, visitor).await?);
    let removals = expiry::load_expiry(api, visitor, "").await;
    Ok(PageContent::new("Images", "/images")
        .with("images", image_table(&images, &running, list))
        .with("expiry", expiry::expiry_section(&removals)))
}

fn image_table(images: &[v1::Image], running: &RunningCounts, list: &ListQuery) -> Html {
    let page = list.select(images, TABLE_ROWS, |image| {
        format!("{} {}", image.team, image.name)
    });
    html! {
        div.title { h1 { "Images" } (page.controls("Image or team")) }
        @if images.is_empty() { p.empty { "No images yet. The first successful run publishes one." } }
        @else { table.rows {
            thead { tr {
                th { "Image" } th { "Newest" } th { "Base" } th { "Channels" } th { "Runs in" }
                th { "Published" } th.number { "Versions" }
            } }
            tbody { @for image in &page.items { @if let Some(newest) = image.versions.first() { tr {
                th scope="row" { a.row href={ "/images/" (image.name) } { (image.name) } " " span.quiet { (image.team) } " " (sharing::sharing_tag(image)) }
                td data-label="Newest" { (words::version_link(&newest.version)) }
                td data-label="Base" { (base_image_label(&newest.base)) }
                td { (channel_tags(image)) }
                td { @for version in image.versions.iter().filter(|one| running.contains_key(&one.version)) {
                    p { (words::version_link(&version.version)) " " (runs_on(running, &version.version)) }
                } }
                td data-label="Published" { (words::past_time(newest.published_at_ms)) }
                td.number data-label="Versions" { (image.version_count) }
            } } } }
        } }
        (page.footer())
    }
}

fn channel_tags(image: &v1::Image) -> Html {
    let mut channels: Vec<_> = image.channels.iter().collect();
    channels.sort();
    html! { @for (channel, number) in channels {
        a.tag href={ "/images/" (image.name) "/" (number) } { (channel) " → " (number) } " "
    } }
}

/// An image's base: another of the farm's images, or an external one.
pub(super) fn base_image_label(base: &str) -> Html {
    html! { @if base.contains(':') && !base.contains('/') { (words::version_link(base)) } @else { (base) } }
}

pub(crate) async fn load_page(
    api: &ApiService,
    visitor: &PageVisitor,
    name: &str,
) -> Result<PageContent, Status> {
    let request = v1::ListImagesRequest {
        name: name.to_owned(),
        versions: VERSIONS,
        ..v1::ListImagesRequest::default()
    };
    let response = api
        .images
        .list_images(visitor.api_request(request))
        .await?
        .into_inner();
    let Some(image) = response.images.into_iter().next() else {
        let message = format!("there is no image `{name}`");
        return Err(Status::new(Code::NotFound, message));
    };
    let images = load_images(api, visitor).await?;
    let fleets = fleet::load_visible_fleets(api, visitor).await?;
    let expiry_report = expiry::load_expiry(api, visitor, name).await;
    let usage = sharing::load_image_usage(api, visitor, name).await;
    Ok(image_page(&image, &images, &fleets)
        .with("usage", sharing::image_usage_section(&usage, &fleets))
        .with("expiry", expiry::expiry_section(&expiry_report)))
}

/// Fleets that rolled this version back and now block it.
fn fleets_blocking_version<'f>(fleets: &'f [v1::Fleet], version: &str) -> Vec<&'f str> {
    let bars = |fleet: &&v1::Fleet| fleet.barred.iter().any(|barred| barred == version);
    let fleets = fleets.iter().filter(bars);
    fleets.map(|fleet| fleet.name.as_str()).collect()
}

/// Images whose newest version is built on this image, each with its base version.
fn child_images<'i>(of: &str, images: &'i [v1::Image]) -> Vec<(&'i str, &'i str)> {
    let newest = images.iter().filter_map(|image| image.versions.first());
    let is_of = |name: &&String| name.split_once(':').is_some_and(|(image, _)| image == of);
    let on = newest.filter_map(|version| {
        let mut parents = version.parents.iter().chain([&version.base]);
        Some((version.version.as_str(), parents.find(is_of)?.as_str()))
    });
    on.collect()
}

fn image_page(image: &v1::Image, images: &[v1::Image], fleets: &[v1::Fleet]) -> PageContent {
    let running = count_running_instances(fleets);
    let children = child_images(&image.name, images);
    let parent = image.versions.first().map(|newest| newest.base.as_str());
    let about = html! {
        p.crumb { a href="/images" { "Images" } " / " (image.name) }
        h1 { (image.name) }
        p.facts { span { "team " (image.team) } (sharing::sharing_tag(image)) " " (channel_tags(image)) }
        ol.lineage aria-label="Base images and derived images" {
            @if let Some(parent) = parent { li { (base_image_label(parent)) } }
            li { strong { (image.name) } }
            @if !children.is_empty() {
                li { ul { @for (child, on) in &children { li { (words::version_link(child)) " " span.quiet { "on " (on) } } } } }
            }
        }
    };
    let versions = html! {
        h2 { "Versions" }
        table.rows {
            thead { tr {
                th { "Version" } th { "Channels" } th { "Runs in" } th { "Run" } th { "Commit" }
                th { "Published" } th.number { "Packages" } th.number { "Disk" }
            } }
            tbody { @for version in &image.versions { tr {
                th scope="row" { (words::version_link(&version.version))
                    @for fleet in fleets_blocking_version(fleets, &version.version) {
                        " " span.state.bad { "✖ blocked on " (fleet) }
                    } }
                td { @for channel in &version.channels { span.tag { (channel) } " " } }
                td { (runs_on(&running, &version.version)) }
                td { @if !version.read_only { a.row href={ "/runs/" (version.run) } { (version.run) } } }
                td { code title=(version.commit) { (words::short_hash(&version.commit)) } }
                td data-label="Published" { (words::past_time(version.published_at_ms)) }
                td.number data-label="Packages" { (version.package_count) }
                td.number data-label="Disk" { (words::format_bytes(version.disk_size)) }
            } } }
        }
        @if image.versions.len() < usize::try_from(image.version_count).unwrap_or(0) {
            p.quiet { "and older ones: " code { "oast image list " (image.name) } }
        }
    };
    PageContent::new(&image.name, "/images")
        .with("about", about)
        .with("versions", versions)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn child_images_are_found_by_the_base_of_their_newest_version() {
        let image = |name: &str, base: &str| v1::Image {
            name: name.into(),
            versions: vec![v1::ImageVersion {
                version: format!("{name}:2"),
                base: base.into(),
                ..v1::ImageVersion::default()
            }],
            ..v1::Image::default()
        };
        let images = [image("web", "golden:7"), image("db", "debian-12")];
        assert_eq!(child_images("golden", &images), [("web:2", "golden:7")]);
        assert!(child_images("web", &images).is_empty());
    }

    #[test]
    fn a_version_that_was_rolled_back_says_where() {
        let fleet = v1::Fleet {
            name: "prod".into(),
            barred: vec!["web:2".into()],
            ..v1::Fleet::default()
        };
        let image = v1::Image {
            name: "web".into(),
            versions: ["web:2", "web:1"]
                .map(|version| v1::ImageVersion {
                    version: version.into(),
                    ..v1::ImageVersion::default()
                })
                .into(),
            ..v1::Image::default()
        };
        let fleets = [fleet];
        assert_eq!(fleets_blocking_version(&fleets, "web:2"), ["prod"]);
        assert!(fleets_blocking_version(&fleets, "web:1").is_empty());
        let parts = image_page(&image, &[], &fleets).parts;
        let text: String = parts.into_iter().map(|part| part.html).collect();
        assert_eq!(text.matches("blocked on prod").count(), 1, "{text}");
    }

    #[test]
    fn instances_are_counted_by_version_and_fleet() {
        let instance = |version: &str| v1::Instance {
            version: version.into(),
            ..v1::Instance::default()
        };
        let fleet = v1::Fleet {
            name: "prod".into(),
            instances: vec![instance("web:1"), instance("web:1"), instance("")],
            ..v1::Fleet::default()
        };
        let text = runs_on(&count_running_instances(&[fleet]), "web:1").into_string();
        assert!(text.contains("2 in prod"), "{text}");
    }

    #[test]
    fn the_list_names_the_version_that_instances_run() {
        let version = |version: &str| v1::ImageVersion {
            version: version.into(),
            ..v1::ImageVersion::default()
        };
        let image = v1::Image {
            versions: vec![version("web:3"), version("web:1")],
            ..v1::Image::default()
        };
        let running = RunningCounts::from([("web:1".into(), [("prod".into(), 2)].into())]);
        let text = image_table(&[image], &running, &ListQuery::default()).into_string();
        assert!(
            text.contains("web:1</a> <a href=\"/fleets/prod\">2 in prod"),
            "{text}"
        );
    }
}
