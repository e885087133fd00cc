//! `/delivery`: how often, how fast and how safely changes reach each fleet.

use maud::{Html, html};
use oast_proto::v1;
use oast_proto::v1::insights_server::Insights;
use serde::Deserialize;
use tonic::Status;

use crate::api::ApiService;
use crate::web::list::{ListQuery, TABLE_ROWS};
use crate::web::page::PageContent;
use crate::web::teams::visitor::PageVisitor;
use crate::web::words;

/// The periods that the page offers, in days.
const PERIODS: [u32; 4] = [7, 30, 90, 365];

/// The period. The default is the API's.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(crate) struct PeriodQuery {
    days: u32,
}

pub(crate) async fn load_page(
    api: &ApiService,
    visitor: &PageVisitor,
    period: &PeriodQuery,
    list: &ListQuery,
) -> Result<PageContent, Status> {
    let request = visitor.api_request(v1::GetDeliveryMetricsRequest {
        days: period.days,
        ..v1::GetDeliveryMetricsRequest::default()
    });
    let metrics = api
        .insights
        .get_delivery_metrics(request)
        .await?
        .into_inner();
    let table = metrics_table(
        visitor,
        &metrics,
        &list.preserving("days", metrics.days.to_string()),
    );
    Ok(PageContent::new("Delivery metrics", "/fleets").with("delivery", table))
}

fn metrics_table(visitor: &PageVisitor, metrics: &v1::DeliveryMetrics, list: &ListQuery) -> Html {
    let page = list.select(&metrics.fleets, TABLE_ROWS, |fleet| {
        format!("{} {}", fleet.team, fleet.fleet)
    });
    html! {
        p.crumb { a href="/fleets" { "Fleets" } " / Delivery metrics" }
        div.title { h1 { "Delivery metrics" } (page.controls("Fleet or team")) }
        ul.branch-tabs aria-label="Period" { @for days in PERIODS { li {
            a href={ "/delivery?days=" (days) } aria-current=[(days == metrics.days).then_some("true")] { (days) " days" }
        } } }
        @if metrics.truncated { p.note { "This period has too many rollouts, so only the newest are counted." } }
        @if metrics.fleets.is_empty() { (crate::web::fleets::fleet::no_fleets_note(visitor)) } @else {
            table.rows {
                thead { tr {
                    th { "Fleet" } th.number { "Deployments" } th.number { "Frequency" } th.number { "Lead time" }
                    th.number { "Failure rate" } th.number { "Time to restore" }
                } }
                tbody { @for fleet in &page.items { tr {
                    th scope="row" { a.row href={ "/fleets/" (fleet.fleet) } { (fleet.fleet) } " " span.quiet { (fleet.team) } }
                    td.number data-label="Deployments" { (fleet.deployments) }
                    td.number data-label="Frequency" { (fleet.frequency(metrics.days)) }
                    td.number data-label="Lead time" { (words::span_or_dash(fleet.lead_time_ms)) }
                    td.number data-label="Failure rate" { (fleet.failure_rate().as_deref().unwrap_or("–")) }
                    td.number data-label="Time to restore" { (words::span_or_dash(fleet.time_to_restore_ms)) }
                } "\n" } }
            }
        }
        (page.footer())
        dl.facts {
            dt { "Lead time" } dd { "The median time from the start of a run until the whole fleet is running its version." }
            dt { "Failure rate" } dd { "The share of changes that failed or were rolled back." }
            dt { "Time to restore" } dd { "The median time from the start of a failed change's rollout until the fleet is running a good release." }
        }
    }
}
