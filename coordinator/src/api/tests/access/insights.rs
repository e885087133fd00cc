//! The rows of the `Insights` service.

use oast_proto::v1;

use super::{Table, letter};

pub(super) async fn add_rows(table: &mut Table) {
    let history = || v1::GetPipelineHistoryRequest {
        pipeline: "payments/web".into(),
        ..v1::GetPipelineHistoryRequest::default()
    };
    row!(
        table,
        "Insights.GetPipelineHistory",
        "-nnyyyy",
        insights.get_pipeline_history,
        history()
    );
    let compare = || v1::CompareReleasesRequest {
        from: "web:1".into(),
        to: "web:1".into(),
        fleet: String::new(),
    };
    row!(
        table,
        "Insights.CompareReleases",
        "-nnyyyy",
        insights.compare_releases,
        compare()
    );
    // Each caller searches their own teams.
    let search = || v1::SearchRequest {
        query: "web".into(),
    };
    row!(
        table,
        "Insights.Search",
        "-dyyyyy",
        insights.search,
        search()
    );
    let delivery = || v1::GetDeliveryMetricsRequest {
        team: "payments".into(),
        ..v1::GetDeliveryMetricsRequest::default()
    };
    row!(
        table,
        "Insights.GetDeliveryMetrics",
        "-ddyyyy",
        insights.get_delivery_metrics,
        delivery()
    );
}
