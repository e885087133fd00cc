//! The parts of an image's page that show who may use it, and which fleets do.

use maud::{Html, html};
use oast_proto::v1;
use oast_proto::v1::images_server::Images;

use crate::api::ApiService;
use crate::web::teams::visitor::PageVisitor;
use crate::web::words;

/// Says how an image is shared; empty if it is not.
pub(super) fn sharing_tag(image: &v1::Image) -> Html {
    html! {
        @if image.read_only { span.tag { "shared, read-only" } }
        @else if image.shared_with_all { span.tag { "shared with all teams" } }
        @else if !image.shared_with.is_empty() { span.tag { "shared with " (image.shared_with.join(", ")) } }
    }
}

/// The fleets that use an image. The pages work without a leader, so an error only leaves this part
/// empty.
pub(super) async fn load_image_usage(
    api: &ApiService,
    visitor: &PageVisitor,
    image: &str,
) -> v1::ImageUsage {
    let image = image.to_owned();
    let request = visitor.api_request(v1::GetImageUsageRequest { image });
    let response = api.images.get_image_usage(request).await;
    response
        .map(tonic::Response::into_inner)
        .unwrap_or_default()
}

/// Only the fleets in `visible` have a page that the visitor can open.
pub(super) fn image_usage_section(usage: &v1::ImageUsage, visible: &[v1::Fleet]) -> Html {
    html! {
    @if !usage.fleets.is_empty() || !usage.unseen.is_empty() { h2 { "Fleets that use it" } }
    @if !usage.unseen.is_empty() {
        p.note { "Instance state or image contents unknown: " (usage.unseen.join(", ")) }
    }
    @if !usage.fleets.is_empty() {
        table.rows {
            thead { tr { th { "Fleet" } th { "Team" } th { "Built on" } th { "State" } th.number { "Instances" } } }
            tbody { @for one in &usage.fleets { tr {
                th scope="row" {
                    @if visible.iter().any(|fleet| fleet.name == one.fleet) {
                        a href={ "/fleets/" (one.fleet) } { (one.fleet) }
                    } @else { (one.fleet) }
                }
                td { (one.team) }
                td data-label="Built on" { (words::version_link(&one.version)) }
                td { @match one.state.as_str() {
                    "current" => { span.state.good { "✔ current" } }
                    "revoked" => { span.state.bad { "✖ revoked" } }
                    state => { span.state.busy { "● " (state) } }
                } }
                td.number data-label="Instances" { @if one.observed { (one.instances) } @else { "unknown" } }
            } } }
        }
    } }
}
