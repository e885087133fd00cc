//! Renames teams, moves objects between them, and reads the former names of teams in requests.

use oast_daemon::metrics::{Counter, Metric, MetricsRegistry};
use oast_ledger::state::{Command, Ledger, Reorganization, ScopedKind};
use oast_model::names::{TeamName, scoped};
use oast_model::principal::AccessVerb;
use oast_model::resource::Resource;
use oast_proto::v1;
use tonic::Status;

use crate::api::auth::ApiCaller;
use crate::api::runs::service::{parse_required_field, request_id};
use crate::api::{ApiCore, ResourcesApi, status};
use crate::ledger_client::WriteError;

/// The kinds that a request can move.
const MOVABLE: [ScopedKind; 3] = [ScopedKind::Repository, ScopedKind::Image, ScopedKind::Fleet];

/// Counts renames and moves.
#[derive(Clone)]
pub(crate) struct ReorganizationCounts {
    renames: Counter,
    moves: Counter,
}

impl ReorganizationCounts {
    pub(crate) fn new(metrics: &MetricsRegistry) -> ReorganizationCounts {
        let counters = metrics.counters(Metric::Reorganizations);
        ReorganizationCounts {
            renames: counters.with(&["rename"]),
            moves: counters.with(&["move"]),
        }
    }

    fn of(&self, change: &Reorganization) -> &Counter {
        match change {
            Reorganization::Rename { .. } => &self.renames,
            Reorganization::Move { .. } => &self.moves,
        }
    }
}

impl ApiCaller {
    /// The present name of a renamed team, if the caller can see the team or one of its images.
    /// Others would learn from a refusal that the team exists, and what it is called.
    fn present_name<'v>(&self, view: &'v Ledger, former: &str) -> Option<&'v TeamName> {
        let team = view.renamed_to(former)?;
        let mut images = view.images().iter().map(|(_, image)| image);
        let is_known = self.can_view(team)
            || images.any(|image| image.team == *team && self.is_guest_of(image));
        is_known.then_some(team)
    }
}

impl ApiCore {
    /// Replaces a team's former name in a request by its present one, if the caller may know that.
    pub(crate) fn follow_rename(&self, caller: &ApiCaller, team: &mut String) {
        let view = self.farm.view();
        if let Some(current) = caller.present_name(&view, team) {
            *team = current.to_string();
        }
    }

    /// The team that a request's field names, by its present name.
    pub(crate) fn named_team(&self, caller: &ApiCaller, text: &str) -> Result<TeamName, Status> {
        let mut name = text.to_owned();
        self.follow_rename(caller, &mut name);
        parse_required_field("team", &name)
    }

    /// As [`ApiCore::named_team`]. None if the field is empty.
    pub(crate) fn optional_team(
        &self,
        caller: &ApiCaller,
        text: &str,
    ) -> Result<Option<TeamName>, Status> {
        match text {
            "" => Ok(None),
            text => self.named_team(caller, text).map(Some),
        }
    }
}

impl ResourcesApi {
    pub(crate) async fn give_team_name(
        &self,
        caller: &ApiCaller,
        request: &v1::RenameTeamRequest,
    ) -> Result<v1::Reorganized, Status> {
        caller.may(AccessVerb::Manage, None)?;
        let id = request_id(&request.request_id)?;
        let change = Reorganization::Rename {
            team: parse_required_field("team", &request.team)?,
            to: parse_required_field("new_name", &request.new_name)?,
        };
        self.reorganize(caller, id, change, request.validate_only)
            .await
    }

    pub(crate) async fn move_to_team(
        &self,
        caller: &ApiCaller,
        request: &v1::MoveResourceRequest,
    ) -> Result<v1::Reorganized, Status> {
        caller.may(AccessVerb::Manage, None)?;
        let id = request_id(&request.request_id)?;
        let mut kinds = MOVABLE.into_iter();
        let kind = kinds.find(|kind| kind.as_str().eq_ignore_ascii_case(&request.kind));
        let kind = kind.ok_or_else(|| {
            status::invalid_field("kind", "the kind must be Repository, Image or Fleet")
        })?;
        scoped::check_scoped(&request.name)
            .map_err(|why| status::invalid_field("name", why.to_string()))?;
        let to = parse_required_field("to_team", &request.to_team)?;
        let view = self.farm.read().await?;
        let name = caller.qualify(&view, kind, &request.name);
        let key = view.resolve_name(kind, &caller.principal, None, &name);
        let key = key.map_err(WriteError::Rejected)?;
        drop(view);
        let change = Reorganization::Move { kind, key, to };
        self.reorganize(caller, id, change, request.validate_only)
            .await
    }

    async fn reorganize(
        &self,
        caller: &ApiCaller,
        id: Option<String>,
        change: Reorganization,
        validate_only: bool,
    ) -> Result<v1::Reorganized, Status> {
        let view = self.farm.read().await?;
        let plan = view.plan_reorganization(&caller.principal, &change);
        drop(view);
        let counter = self.reorganizations.of(&change);
        let command = Command::Reorganize(change);
        let allowed = self.farm.check_cluster_version(command.since());
        allowed.map_err(WriteError::TooNew)?;
        let plan = match validate_only {
            true => plan.map_err(WriteError::Rejected)?,
            false => {
                // The ledger decides, because it may have stored the result of an earlier attempt.
                self.write(caller, id, command).await?;
                let plan = plan.unwrap_or_default();
                if !plan.changes.is_empty() {
                    counter.inc();
                }
                plan
            }
        };
        Ok(v1::Reorganized {
            changes: plan.changes,
            notes: plan.notes,
        })
    }
}

/// Gives a Fleet or Repository the present name of its team, and returns a note if that differs.
pub(crate) fn follow_in_file(
    view: &Ledger,
    caller: &ApiCaller,
    resource: &mut Resource,
) -> Option<String> {
    let team = match resource {
        Resource::Fleet(spec) => &mut spec.team,
        Resource::Repository(spec) => &mut spec.team,
        Resource::Team(_) => return None,
    };
    let current = caller.present_name(view, team.as_str())?;
    let former = std::mem::replace(team, current.clone());
    Some(format!(
        "Team {former} is now called {current}: use `team: {current}`."
    ))
}
