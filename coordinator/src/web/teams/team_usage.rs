//! `/usage`: what the visitor's teams have used in recent months, and their quotas.

use maud::{Html, html};
use oast_proto::v1;
use oast_proto::v1::resources_server::Resources;
use tonic::{Code, Status};

use super::visitor::PageVisitor;
use crate::api::ApiService;
use crate::web::list::ListQuery;
use crate::web::page::PageContent;
use crate::web::words;

/// The number of months on the page.
const MONTHS: u32 = 3;
/// Teams on one page. Each has a row for every month and quota.
const TEAMS: usize = 12;

pub(crate) async fn load_page(
    api: &ApiService,
    visitor: &PageVisitor,
    list: &ListQuery,
) -> Result<PageContent, Status> {
    let request = v1::ListUsageRequest {
        months: MONTHS,
        ..v1::ListUsageRequest::default()
    };
    let content = match api.resources.list_usage(visitor.api_request(request)).await {
        Ok(found) => usage_report(found.get_ref(), list),
        Err(status) if status.code() == Code::FailedPrecondition => {
            html! { h1 { "Usage" } p.quiet { "Usage tracking requires cluster version 4." } }
        }
        Err(status) => return Err(status),
    };
    Ok(PageContent::new("Usage", "/usage").with("usage", content))
}

fn usage_report(response: &v1::ListUsageResponse, list: &ListQuery) -> Html {
    let mut teams: Vec<&str> = response.usage.iter().map(|row| &*row.team).collect();
    teams.extend(response.quotas.iter().map(|quota| &*quota.team));
    teams.sort_unstable();
    teams.dedup();
    let page = list.select(&teams, TEAMS, |team| (*team).to_owned());
    let is_listed = |team: &str| page.items.contains(&&team);
    let usage = response.usage.iter().filter(|row| is_listed(&row.team));
    let quotas = response.quotas.iter().filter(|one| is_listed(&one.team));
    let quotas: Vec<_> = quotas.collect();
    html! {
        div.title { h1 { "Usage" } (page.controls("Team")) }
        p.quiet { "Usage by month (UTC). Storage and gallery versions show each month's peak. "
            code { "oast team usage --csv" } " exports them." }
        table.rows {
            thead { tr {
                th { "Team" } th { "Month" } th.number { "Slot hours" } th.number { "Stored" }
                th.number { "Gallery versions" } th.number { "Bake VM hours" } th.number { "Instance hours" }
            } }
            tbody { @for row in usage { tr {
                th scope="row" { (row.team) @if row.deleted { " " span.tag { "deleted" } } }
                td { (row.month) }
                td.number data-label="Slot hours" { (format_hours(row.slot_ms)) }
                td.number data-label="Stored" { (words::format_bytes(row.stored_bytes)) }
                td.number data-label="Gallery versions" { (row.gallery_versions) }
                td.number data-label="Bake VM hours" { (format_hours(row.bake_vm_ms)) }
                td.number data-label="Instance hours" { (format_hours(row.instance_ms)) }
            } } }
        }
        @if !quotas.is_empty() {
            h2 { "Quotas" }
            table.rows {
                thead { tr { th { "Team" } th { "Quota" } th.number { "Used" } th.number { "Limit" } } }
                tbody { @for quota in quotas { tr {
                    th scope="row" { (quota.team) }
                    td { (quota.resource) }
                    td.number.bad[quota.used >= quota.limit] data-label="Used" { (format_quota_amount(quota, quota.used)) }
                    td.number data-label="Limit" { (format_quota_amount(quota, quota.limit)) }
                } } }
            }
        }
        (page.footer())
    }
}

fn format_hours(ms: u64) -> String {
    format!("{:.2}", ms as f64 / 3_600_000.0)
}

fn format_quota_amount(quota: &v1::QuotaUse, amount: u64) -> String {
    match quota.resource.as_str() {
        "storage" => words::format_bytes(amount),
        _ => amount.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_shown_in_hours_and_a_full_quota_is_marked() {
        let found = v1::ListUsageResponse {
            usage: vec![v1::MonthlyUsage {
                instance_ms: 5_400_000,
                ..v1::MonthlyUsage::default()
            }],
            quotas: vec![v1::QuotaUse {
                resource: "instances".into(),
                used: 4,
                limit: 4,
                ..v1::QuotaUse::default()
            }],
        };
        let page = usage_report(&found, &ListQuery::default()).into_string();
        assert!(
            page.contains(">1.50<") && page.contains("bad\" data-label=\"Used\">4<"),
            "{page}"
        );
    }
}
