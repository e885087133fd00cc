//! The delivery metrics of fleets, from the index of finished rollouts.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use oast_ledger::insights::{DeliveryFigures, FinishedRollout};
use oast_ledger::state::FleetRecord;
use oast_ledger::status::RolloutOutcome;
use oast_model::ids::{RolloutId, RunId, Seq};
use oast_model::names::{FleetName, TeamName};
use oast_model::principal::AccessVerb;
use oast_model::time::Timestamp;
use oast_proto::v1;
use tonic::Status;

use super::to_millis;
use crate::api::InsightsApi;
use crate::api::auth::ApiCaller;
use crate::api::fleets::service::find_fleet;
use crate::api::runs::service::optional_name;
use crate::archive::{
    ArchiveError, ArchiveQuery, HistoryArchive, IndexSelector, RolloutSummary, RunSummary,
};
use crate::ledger_client::FarmView;
use crate::status;

/// The default period.
const DAYS: u32 = 30;
/// The longest period.
const DAYS_MAX: u32 = 365;
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// A fleet's rollouts in the period.
#[derive(Debug, Default)]
struct PeriodRollouts {
    /// Oldest first.
    finished: Vec<FinishedRollout>,
    /// The start of the oldest one, if the fleet has no rollout before the period.
    first_began: Option<Timestamp>,
}

type RolloutsByFleet = BTreeMap<FleetName, PeriodRollouts>;

impl InsightsApi {
    pub(super) async fn delivery_metrics(
        &self,
        caller: ApiCaller,
        request: &v1::GetDeliveryMetricsRequest,
    ) -> Result<v1::DeliveryMetrics, Status> {
        let team = self.optional_team(&caller, &request.team)?;
        if let Some(team) = &team {
            caller.may(AccessVerb::View, Some(team))?;
        }
        let days = match request.days {
            0 => DAYS,
            days @ 1..=DAYS_MAX => days,
            _ => {
                return Err(status::invalid_field(
                    "days",
                    format!("the period can be at most {DAYS_MAX} days"),
                ));
            }
        };
        let view = self.read_ledger(&caller).await?.view;
        let only = match optional_name::<FleetName>("fleet", &request.fleet)? {
            Some(name) => Some(find_fleet(&view, &name, &caller)?.spec.name.clone()),
            None => None,
        };
        let is_wanted = |fleet: &&FleetRecord| {
            only.as_ref().is_none_or(|only| *only == fleet.spec.name)
                && team.as_ref().is_none_or(|team| *team == fleet.spec.team)
                && caller.can_view(&fleet.spec.team)
        };
        let fleets = view.fleets().iter().map(|(_, fleet)| fleet);
        let fleets: Vec<(FleetName, TeamName)> = fleets
            .filter(is_wanted)
            .map(|fleet| (fleet.spec.name.clone(), fleet.spec.team.clone()))
            .collect();
        let now = self.farm.clock().wall().as_millis();
        let query = ArchiveQuery {
            by: match (only, team) {
                (Some(fleet), _) => IndexSelector::Fleet(fleet.to_string()),
                (None, Some(team)) => IndexSelector::Team(team.to_string()),
                (None, None) => IndexSelector::All,
            },
            before: None,
            since: Some(Timestamp(now.saturating_sub(to_millis(DAY * days)))),
            until: None,
            limit: usize::MAX,
        };
        let reading = self.archive.read("read-deliveries", move |archive| {
            rollouts_by_fleet(archive, &view, &caller, &query)
        });
        let (mut rollouts, truncated) = reading.await?;
        let fleets = fleets.into_iter().map(|(fleet, team)| {
            let period = rollouts.remove(&fleet).unwrap_or_default();
            let figures = DeliveryFigures::of(&period.finished);
            let age = period.first_began.map(|at| Timestamp(now).since(at));
            v1::FleetDelivery {
                fleet: fleet.to_string(),
                team: team.to_string(),
                deployments: figures.deployments,
                changes: figures.changes,
                failed_changes: figures.failed_changes,
                lead_time_ms: figures.lead_time.map(to_millis),
                time_to_restore_ms: figures.time_to_restore.map(to_millis),
                age_days: age.map_or(0, |age| {
                    u32::try_from(age.as_secs() / DAY.as_secs() + 1).unwrap_or(days)
                }),
            }
        });
        Ok(v1::DeliveryMetrics {
            days,
            fleets: fleets.collect(),
            truncated,
        })
    }
}

/// The rollouts that the caller may see, and whether the scan stopped early. Blocks.
fn rollouts_by_fleet(
    archive: &HistoryArchive,
    view: &FarmView,
    caller: &ApiCaller,
    query: &ArchiveQuery,
) -> Result<(RolloutsByFleet, bool), ArchiveError> {
    // The filter sees every summary, which saves reading them again by id.
    let summaries = RefCell::new(Vec::new());
    let collect = |id: Seq, rollout: &RolloutSummary| {
        if caller.can_view_record(view, &rollout.team, id) {
            summaries.borrow_mut().push((id, rollout.clone()));
        }
        false
    };
    let page = archive.list_by_id(query, caller.listed_teams(None), collect)?;
    let summaries: Vec<(Seq, RolloutSummary)> = summaries.into_inner();
    let runs = summaries
        .iter()
        .filter_map(|(_, one)| building_run(view, one));
    let finished_runs = archive.summaries::<RunSummary>(runs.map(|id| id.0))?;
    let start_of = |id: RunId| match view.runs().get(&id) {
        Some(open) => Some(open.started_at),
        None => finished_runs.get(&id.0).map(|run| run.began),
    };
    let mut by_fleet = RolloutsByFleet::new();
    for (id, summary) in summaries.into_iter().rev() {
        let Some(outcome) = summary.outcome else {
            continue;
        };
        // A summary does not say whether the settings changed.
        let record = match (outcome, &summary.new_version) {
            (RolloutOutcome::Deployed, None) => archive.rollout(RolloutId(id))?,
            _ => None,
        };
        let rollout = FinishedRollout {
            outcome,
            is_repair: record.is_some_and(|record| record.rollout.is_repeat()),
            began: summary.began,
            ended: summary.ended,
            run_started: building_run(view, &summary).and_then(start_of),
        };
        let period = by_fleet.entry(summary.fleet.clone()).or_default();
        if period.finished.is_empty()
            && !has_rollout_before(archive, view, caller, &summary.fleet, id)?
        {
            period.first_began = Some(rollout.began);
        }
        period.finished.push(rollout);
    }
    Ok((by_fleet, page.stopped.is_some()))
}

/// Whether the history has an earlier rollout of a fleet. Blocks.
fn has_rollout_before(
    archive: &HistoryArchive,
    view: &FarmView,
    caller: &ApiCaller,
    fleet: &FleetName,
    before: Seq,
) -> Result<bool, ArchiveError> {
    let query = ArchiveQuery {
        by: IndexSelector::Fleet(fleet.to_string()),
        before: Some(before),
        since: None,
        until: None,
        limit: 1,
    };
    let is_visible =
        |id: Seq, rollout: &RolloutSummary| caller.can_view_record(view, &rollout.team, id);
    let page = archive.list_by_id(&query, None, is_visible)?;
    Ok(!page.ids.is_empty())
}

/// The run that built a rollout's new version. A rollout that a user started has no run of its own.
fn building_run(view: &FarmView, rollout: &RolloutSummary) -> Option<RunId> {
    let version = view.versions().get(rollout.new_version.as_ref()?);
    version.map(|version| version.run).or(rollout.run)
}
