//! The parts of the image pages that show what expires, and what is still in a gallery.

use maud::{Html, html};
use oast_proto::v1;
use oast_proto::v1::images_server::Images;

use crate::api::ApiService;
use crate::web::teams::visitor::PageVisitor;
use crate::web::words;

/// One image's expiry, or all unfinished deletions if the name is empty. The pages work without a
/// leader, so an error only leaves this part empty.
pub(super) async fn load_expiry(
    api: &ApiService,
    visitor: &PageVisitor,
    image: &str,
) -> v1::Expiry {
    let request = v1::GetExpiryRequest {
        image: image.to_owned(),
        keep: 0,
    };
    let response = api.images.get_expiry(visitor.api_request(request)).await;
    response
        .map(tonic::Response::into_inner)
        .unwrap_or_default()
}

pub(super) fn expiry_section(expiry: &v1::Expiry) -> Html {
    html! {
        @if expiry.keep > 0 {
            h2 { "Expiry" }
            p.quiet { code { "publish.keep: " (expiry.keep) } ", from " (expiry.set_by) }
            table.rows {
                thead { tr { th { "Version" } th { "Kept because" } } }
                tbody { @for one in &expiry.versions { tr {
                    th scope="row" { (words::version_link(&one.version)) }
                    td.wide { @if one.expires { span.state.quiet { "○ expires" } } @else { (one.reason) } }
                } } }
            }
        } @else if !expiry.image.is_empty() {
            p.quiet {
                "All versions are kept. Set " code { "publish.keep" }
                " in the pipeline to limit them."
            }
        }
        @if !expiry.removals.is_empty() {
            h2 { "Deleted, but still in the gallery" }
            table.rows {
                thead { tr { th { "Version" } th { "Deleted" } th { "State" } th { "Reason" } } }
                tbody { @for one in &expiry.removals { tr {
                    th scope="row" { (one.version) }
                    td data-label="Deleted" { (words::past_time(one.since_ms)) }
                    td {
                        @if one.state == "failing" { span.state.bad { "✖ failing" } }
                        @else { span.state.busy { "● " (one.state) } }
                    }
                    td.wide { (one.reason) }
                } } }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reasons_and_errors_are_shown_as_text() {
        let expiry = v1::Expiry {
            image: "web".into(),
            keep: 2,
            set_by: "branch main of web".into(),
            versions: vec![v1::VersionExpiry {
                version: "web:2".into(),
                reason: "channel stable points to it".into(),
                ..v1::VersionExpiry::default()
            }],
            removals: vec![v1::GalleryRemoval {
                version: "web:1".into(),
                state: "failing".into(),
                reason: "<b>locked".into(),
                ..v1::GalleryRemoval::default()
            }],
        };
        let text = expiry_section(&expiry).into_string();
        for part in ["channel stable points", "✖ failing", "&lt;b&gt;locked"] {
            assert!(text.contains(part), "{part} in {text}");
        }
        assert_eq!(expiry_section(&v1::Expiry::default()).into_string(), "");
    }
}
