//! `GetRolloutOverview`: a rollout's commits, track and gate charts.

use std::time::Duration;

use oast_ledger::rollout::{
    GateChart, TrackInput, TrackStop, approval_effect, gate_charts, rejection_effect,
    remaining_work, track_stops,
};
use oast_ledger::state::{FleetRecord, Rollout, RolloutPhase};
use oast_model::fleet::{GateOutcome, ObservedFleet};
use oast_model::ids::RolloutId;
use oast_model::reason::FleetOutcome;
use oast_model::time::Timestamp;
use oast_proto::v1;
use oast_proto::v1::fleets_client::FleetsClient;
use tonic::Status;

use super::releases::describe_settings;
use crate::api::FleetsApi;
use crate::api::auth::ApiCaller;
use crate::api::runs::service::parse_required_field;
use crate::api::sources::commits::visible_version;
use crate::ledger_client::{FarmView, ReadConsistency};

/// How long the call waits for the commits. Its callers repeat it while they are shown.
const COMMITS_PATIENCE: Duration = Duration::from_millis(50);

impl FleetsApi {
    pub(crate) async fn rollout_overview(
        &self,
        caller: &ApiCaller,
        request: v1::GetRolloutOverviewRequest,
    ) -> Result<v1::RolloutOverview, Status> {
        let id: RolloutId = parse_required_field("rollout", &request.rollout)?;
        let view = self.read_ledger(caller).await?.view;
        let rollout = self.visible_rollout(&view, id, caller).await?.rollout;
        let is_open = rollout.ended_at.is_none();
        // Only the leader observes instances and gates. Without one, the batches ahead are unknown.
        if is_open
            && caller.patience == ReadConsistency::Linearizable
            && let Ok(Some(leader)) = self.leader_channel(caller)
        {
            let passed = self.forwarded_request(request, caller)?;
            if let Ok(answer) = FleetsClient::new(leader).get_rollout_overview(passed).await {
                return Ok(answer.into_inner());
            }
        }
        let fleet = view.fleets().get(&rollout.fleet).filter(|_| is_open);
        let observation = fleet.and_then(|_| self.live_state.observation(&rollout.fleet));
        let remaining = fleet.zip(observation.as_ref());
        let remaining =
            remaining.and_then(|(fleet, observation)| remaining_work(fleet, &rollout, observation));
        let wait = fleet.and_then(|_| self.status_reader(&view).wait(&rollout));
        let new = visible_version(&view, caller, &rollout.to);
        let old = rollout.from.as_ref().filter(|_| !rollout.follows_restore);
        let old = old.and_then(|old| visible_version(&view, caller, old));
        let (earlier, later) = self.other_fleets(&view, caller, &rollout).await;
        let (mut built_by, mut commit) = (None, None);
        if let Some(new) = new {
            built_by = self
                .commits
                .build_facts(&view, caller, new)
                .await
                .map(|_| new.run);
            commit = Some(self.commits.commit_of(&view, caller, new).await);
        }
        let stops = track_stops(TrackInput {
            rollout: &rollout,
            built_by,
            earlier,
            later,
            remaining: remaining.as_ref(),
            wait: wait.as_ref(),
        });
        let changes = match old.zip(new) {
            Some((old, new)) => {
                self.commits
                    .commits_between(&view, caller, old, new, COMMITS_PATIENCE)
                    .await
            }
            None => None,
        };
        let can_return = old.is_none_or(|old| old.revoked.is_none());
        let charts = gate_charts(&rollout, observation.as_ref());
        let content = view.revision(&rollout.fleet, rollout.settings.to);
        let now = self.farm.clock().wall();
        // After its end, the revisions may be gone, or those of another fleet with that name.
        let remembers = |fleet: &&FleetRecord| {
            let old = view.revision(&rollout.fleet, rollout.settings.from);
            let is_same = fleet.changes_between(old, content) == rollout.settings.changes;
            is_open
                || (is_same && fleet.spec.team == rollout.team && caller.can_view(&fleet.spec.team))
        };
        Ok(v1::RolloutOverview {
            settings: view
                .fleets()
                .get(&rollout.fleet)
                .filter(remembers)
                .map(|fleet| describe_settings(&view, fleet, &rollout.settings, content))
                .unwrap_or_default(),
            notes: fleet
                .filter(|_| rollout.is_on_trial())
                .map(|fleet| review_notes(&view, fleet, &rollout, observation.as_ref(), now))
                .unwrap_or_default(),
            commit,
            changes,
            track: stops.into_iter().map(stop_to_proto).collect(),
            gates: charts.into_iter().map(chart_to_proto).collect(),
            approve_effect: approval_effect(&rollout, remaining.as_ref()).unwrap_or_default(),
            reject_effect: match is_open && rollout.phase != RolloutPhase::RollingBack {
                true => rejection_effect(&rollout, can_return),
                false => String::new(),
            },
        })
    }

    /// The stops of the fleets that get the version before and after the rollout's fleet: those of
    /// its run, or else the one that the fleet's policy names.
    async fn other_fleets(
        &self,
        view: &FarmView,
        caller: &ApiCaller,
        rollout: &Rollout,
    ) -> (Vec<TrackStop>, Vec<TrackStop>) {
        let run = match rollout.run {
            Some(id) => self.visible_run(view, id, caller).await.ok(),
            None => None,
        };
        let run = run.map(|record| record.run);
        let fleets = run.as_ref().map(|run| run.fleets()).unwrap_or_default();
        let own = fleets.iter().find(|one| *one.fleet == rollout.fleet);
        let (mut earlier, mut later) = (Vec::new(), Vec::new());
        for one in &fleets {
            let stop = TrackStop::of_fleet(one.fleet, one.outcome, one.rollout);
            match own {
                Some(own) if one.turn < own.turn => earlier.push(stop),
                Some(own) if one.turn > own.turn => later.push(stop),
                _ => {}
            }
        }
        let fleet = view.fleets().get(&rollout.fleet);
        let fleet = fleet.filter(|fleet| earlier.is_empty() && caller.can_view(&fleet.spec.team));
        if let Some(before) = fleet.and_then(|fleet| view.preceding_fleet(&fleet.spec)) {
            let has_run = before.time_on(&rollout.to, self.farm.clock().wall());
            let outcome = match view.has_rejected(before, &rollout.to) {
                true => Some(FleetOutcome::Failed),
                false => has_run.map(|_| FleetOutcome::Succeeded),
            };
            let name = &before.spec.name;
            earlier.extend(outcome.map(|outcome| TrackStop::of_fleet(name, outcome, None)));
        }
        (earlier, later)
    }
}

fn review_notes(
    view: &FarmView,
    fleet: &FleetRecord,
    rollout: &Rollout,
    observation: Option<&ObservedFleet>,
    now: Timestamp,
) -> Vec<String> {
    let mut notes = view.describe_trial(rollout, observation, now);
    if rollout.approvals().len() < rollout.required_approvals() {
        let commits = rollout
            .from
            .as_ref()
            .filter(|_| !rollout.follows_restore)
            .and_then(|from| view.describe_commits(from, &rollout.to));
        let hooks = rollout
            .hooks
            .list
            .iter()
            .filter(|hook| hook.is_irreversible);
        let hooks = hooks.map(|hook| format!("runs the irreversible hook {}", hook.command));
        let facts = commits
            .into_iter()
            .chain(hooks)
            .chain(fleet.describe_skipped_hooks(&rollout.hooks.list));
        notes.extend(facts.map(|fact| format!("It {fact}.")));
        notes.extend(
            view.approval_warnings(fleet, rollout)
                .iter()
                .map(|text| format!("Warning: {text}.")),
        );
        notes.extend(view.describe_approvers(rollout, now));
    }
    notes
}

fn stop_to_proto(stop: TrackStop) -> v1::TrackStop {
    v1::TrackStop {
        title: stop.title,
        detail: stop.detail,
        state: stop.state.as_str().to_owned(),
        until_ms: stop.until.map_or(0, |until| until.as_millis()),
        run: stop.run.map(|id| id.to_string()).unwrap_or_default(),
        rollout: stop.rollout.map(|id| id.to_string()).unwrap_or_default(),
    }
}

fn chart_to_proto(chart: GateChart) -> v1::GateChart {
    let outcome = match chart.outcome {
        GateOutcome::Open => "passed",
        GateOutcome::Unknown => "unknown",
        GateOutcome::Shut => "failed",
    };
    let figures = chart.figures.iter().map(|figure| v1::GateFigure {
        name: figure.name.to_owned(),
        unit: figure.unit.to_owned(),
        old_value: figure.old,
        new_value: figure.new,
        min: figure.min,
        max: figure.max,
    });
    v1::GateChart {
        gate: u32::from(chart.gate),
        kind: chart.kind.to_owned(),
        outcome: outcome.to_owned(),
        figures: figures.collect(),
        measured: chart.measured,
    }
}
