//! Asks the farm what it would refuse of the changes and deletions, taken together.

use oast_model::resource::{Resource, file};
use oast_proto::v1;

use super::prune;
use crate::client::FarmClient;
use crate::json;

/// One text for each resource that the farm would refuse. An older farm cannot tell, and names none.
pub(super) async fn predict_refusals(
    client: &FarmClient,
    changed: &[&Resource],
    undeclared: &[json::Resource],
    hold: bool,
) -> Result<Vec<String>, tonic::Status> {
    let request = v1::TryResourcesRequest {
        documents: changed.iter().copied().map(file::to_yaml).collect(),
        hold,
        deletions: undeclared.iter().map(prune::request_for).collect(),
    };
    let answer = client.call(|member| {
        let request = request.clone();
        async move { member.resources().try_resources(request).await }
    });
    match answer.await {
        Ok(answer) => Ok(answer.refusals),
        Err(status) if status.code() == tonic::Code::Unimplemented => Ok(Vec::new()),
        Err(status) => Err(status),
    }
}
