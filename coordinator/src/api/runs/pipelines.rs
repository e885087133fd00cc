//! Lists pipelines with the status of their branches.

use oast_ledger::status::{BranchStatus, PipelineStatus};
use oast_model::names::TeamName;
use oast_model::principal::AccessVerb;
use oast_proto::v1;
use tonic::Status;

use crate::api::auth::ApiCaller;
use crate::api::{ApiCore, convert};

/// Maximum number of branches listed for one pipeline.
const BRANCHES_MAX: usize = 20;

impl ApiCore {
    pub(crate) async fn pipelines(
        &self,
        caller: ApiCaller,
        request: &v1::ListPipelinesRequest,
    ) -> Result<v1::ListPipelinesResponse, Status> {
        let team = self.optional_team(&caller, &request.team)?;
        if let Some(team) = &team {
            caller.may(AccessVerb::View, Some(team))?;
        }
        let view = self.read_ledger(&caller).await?.view;
        let api = self.clone();
        let listing = self.archive.read("list-pipelines", move |archive| {
            let reader = api.status_reader(&view);
            let is_wanted =
                |of: &TeamName| team.as_ref().is_none_or(|team| team == of) && caller.can_view(of);
            archive.pipelines(&view, is_wanted, |run| reader.run(run))
        });
        let pipelines = listing.await?.into_iter();
        Ok(v1::ListPipelinesResponse {
            pipelines: pipelines.map(pipeline_to_proto).collect(),
        })
    }
}

fn pipeline_to_proto(pipeline: PipelineStatus) -> v1::Pipeline {
    let branch = |branch: BranchStatus| v1::PipelineBranch {
        branch: branch.branch,
        is_default: branch.is_default,
        run: branch.run.to_string(),
        status: Some(convert::status_to_proto(branch.summary)),
    };
    v1::Pipeline {
        name: pipeline.name,
        team: pipeline.team.to_string(),
        repository: pipeline.repository,
        status: Some(convert::status_to_proto(pipeline.summary)),
        branches: pipeline
            .branches
            .into_iter()
            .take(BRANCHES_MAX)
            .map(branch)
            .collect(),
    }
}
