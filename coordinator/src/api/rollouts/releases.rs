//! What applying a fleet means for its settings: the plan, the rollout, or why they wait.

use std::collections::HashMap;

use oast_ledger::rollout::forecast;
use oast_ledger::state::{
    CommandRejection, FleetRecord, Ledger, RevisionRecord, RolloutRequest, RolloutSettings,
    SettingsIntent,
};
use oast_model::feature::Feature;
use oast_model::release::SettingsMismatch;
use oast_model::resource::{FleetSpec, Resource};
use oast_proto::v1;
use tonic::{Code, Status};

use super::rollout_control::plan_to_proto;
use crate::api::auth::ApiCaller;
use crate::api::{ApiCore, ResourcesApi, status};

/// The fleet as it would be after the apply, if that starts or queues a rollout of its settings.
pub(crate) fn fleet_to_roll_out(
    view: &Ledger,
    desired_resource: &Resource,
    hold: bool,
) -> Option<FleetRecord> {
    match desired_resource {
        Resource::Fleet(spec) if !hold => view.fleet_with_new_settings(spec),
        _ => None,
    }
}

impl ResourcesApi {
    /// Plans the rollout of a fleet's new settings, or fails as applying them would. There is no plan
    /// while another rollout is active, or if the fleet's instances are not observed.
    pub(crate) fn plan_settings(
        &self,
        view: &Ledger,
        caller: &ApiCaller,
        fleet: &FleetRecord,
    ) -> Result<Option<v1::RolloutPlan>, Status> {
        let request = view.declared_request(fleet, &caller.principal.name);
        let request = request.map_err(|rejection| settings_refusal(view, fleet, &rejection))?;
        let request = request.filter(|_| fleet.active.is_none());
        Ok(request.and_then(|request| self.forecast_settings(view, fleet, &request)))
    }

    /// Refuses another provider while the old one has instances. The ledger knows only the declared ones.
    pub(crate) fn check_no_instances(&self, fleet: &FleetSpec) -> Result<(), Status> {
        let seen = self.live_state.observation(&fleet.name).unwrap_or_default();
        let Some(instance) = seen.instances.iter().chain(&seen.undeclared).next() else {
            return Ok(());
        };
        let message = format!(
            "fleet `{}` cannot change its provider while it has the instance {}: declare another fleet, or give each set `count: 0` and wait until it is empty",
            fleet.name, instance.name
        );
        Err(status::with_reason(
            Code::FailedPrecondition,
            "FORBIDDEN",
            message,
        ))
    }
}

impl ApiCore {
    fn forecast_settings(
        &self,
        view: &Ledger,
        fleet: &FleetRecord,
        request: &RolloutRequest,
    ) -> Option<v1::RolloutPlan> {
        let name = &fleet.spec.name;
        let observation = self.live_state.observation(name);
        let observation = observation.filter(|observation| observation.error.is_none())?;
        let settings = view.choose_settings(fleet, request).ok()?.summary;
        let mut preview = view.previewing(fleet, request);
        // Applying a set that scales keeps its current size.
        for current in &view.fleets().get(name)?.spec.sets {
            let mut sets = preview.spec.sets.iter_mut();
            if let Some(set) = sets.find(|set| set.name == current.name)
                && let Some(reach) = set.reach
            {
                set.count = current.count.clamp(reach.least, reach.most);
            }
        }
        let plan = forecast(
            &preview,
            &observation,
            &settings.to.of(&request.version),
            false,
        )
        .ok()?;
        let plan = plan.with_hooks(view.hooks_for(fleet, request, &settings));
        let frozen = view
            .frozen(name)
            .map(|frozen| format!("it will wait while the fleet is frozen {frozen}"));
        let findings = observation.findings_for(view.has_daemon(&request.version));
        let warnings = frozen.into_iter().chain(findings).collect();
        let plan = plan_to_proto(plan, None, String::new(), warnings, Vec::new());
        Some(with_changes(plan, view, fleet, request))
    }
}

/// Refuses new settings with all that is wrong with them.
fn settings_refusal(view: &Ledger, fleet: &FleetRecord, rejection: &CommandRejection) -> Status {
    let CommandRejection::Settings(problem) = rejection else {
        return status::from_rejection(rejection);
    };
    let message = match problem.cause {
        // `--again` tries the stored settings, which are not these yet.
        SettingsMismatch::Blocked(_) => format!("{problem} after `oast apply --hold`"),
        _ => {
            let version = problem.version.clone();
            let request = fleet.settings_request(version, SettingsIntent::Declared, "");
            list_obstacles(&view.release_obstacles(fleet, &request))
        }
    };
    status::with_reason(Code::FailedPrecondition, "FORBIDDEN", message)
}

/// One obstacle as it is, or several with a line for each.
pub(super) fn list_obstacles(obstacles: &[String]) -> String {
    match obstacles {
        [] | [_] => obstacles.concat(),
        _ => format!(
            "{} blocking problems:\n- {}",
            obstacles.len(),
            obstacles.join("\n- ")
        ),
    }
}

/// The lines of a rollout's settings, with the old and new values.
pub(super) fn describe_settings(
    view: &Ledger,
    fleet: &FleetRecord,
    settings: &RolloutSettings,
    new: &RevisionRecord,
) -> Vec<String> {
    let mut lines = fleet.describe_values(view.revision(&fleet.spec.name, settings.from), new);
    lines.extend(settings.describe().into_iter().skip(settings.changes.len()));
    lines
}

/// Adds the commits, settings and skipped hooks to a plan, below its first line.
pub(super) fn with_changes(
    mut plan: v1::RolloutPlan,
    view: &Ledger,
    fleet: &FleetRecord,
    request: &RolloutRequest,
) -> v1::RolloutPlan {
    let mut lines = Vec::from_iter(
        fleet
            .known_good()
            .and_then(|good| view.describe_commits(good, &request.version)),
    );
    if let Ok(choice) = view.choose_settings(fleet, request) {
        plan.settings = choice.summary.describe();
        lines.extend(describe_settings(
            view,
            fleet,
            &choice.summary,
            &choice.content,
        ));
        lines.extend(fleet.describe_skipped_hooks(&view.hooks_for(
            fleet,
            request,
            &choice.summary,
        )));
    }
    with_lines(plan, &lines)
}

/// Adds lines to a plan, below its first.
pub(super) fn with_lines(mut plan: v1::RolloutPlan, lines: &[String]) -> v1::RolloutPlan {
    let lines = lines.iter().map(|line| format!("     {line}\n"));
    let second_line = plan.text.find('\n').map_or(0, |end| end + 1);
    plan.text
        .insert_str(second_line, &lines.collect::<String>());
    plan
}

/// Says what becomes of declared settings that do not roll out now.
pub(crate) fn settings_notes(
    view: &Ledger,
    desired_resource: &Resource,
    hold: bool,
) -> Vec<String> {
    let Resource::Fleet(spec) = desired_resource else {
        return Vec::new();
    };
    let name = &spec.name;
    let stored = view.fleets().get(name);
    let secret_names = spec.settings.secrets().into_iter();
    let unset =
        secret_names.filter(|secret| stored.is_none_or(|fleet| fleet.secret(secret).is_none()));
    let mut notes: Vec<String> = unset
        .map(|secret| {
            format!(
                "Fleet {name} has no secret {secret} yet. Set it before the next rollout: oast \
                 secret set {secret} --fleet {name}"
            )
        })
        .collect();
    if let Some(obstacle) = stored.and_then(FleetRecord::restore_obstacle) {
        notes.push(format!("This changes no instance yet: {obstacle}."));
        return notes;
    }
    notes.extend(stored.and_then(|fleet| local_note(view, fleet, spec)));
    let owned = stored.filter(|fleet| {
        fleet.good.is_some() && !spec.azure.as_ref().is_some_and(|azure| azure.adopt)
    });
    for set in owned.iter().flat_map(|fleet| &fleet.spec.sets) {
        if set.count > 0 && spec.sets.iter().all(|kept| kept.name != set.name) {
            notes.push(format!("Set {} leaves the load balancer once the others serve, and keeps its instances. To delete them, declare it with `count: 0`.", set.name));
        }
    }
    notes.extend(stored.and_then(|fleet| view.settings_delay_note(fleet, spec, hold)));
    if let Some(fleet) =
        stored.filter(|_| fleet_to_roll_out(view, desired_resource, hold).is_none())
        && let Some(good) = &fleet.good
        && fleet.active.is_none()
        && view.rollout_blocker(fleet, good).is_none()
    {
        for hook in view.outstanding_hooks(&view.redeclared(fleet, spec)) {
            notes.push(format!("Hook {hook} has not run for {good}. To run it now: oast rollout start {name} {good}"));
        }
    }
    notes
}

/// Below cluster version 5, `local` is not part of a release.
fn local_note(view: &Ledger, stored: &FleetRecord, spec: &FleetSpec) -> Option<String> {
    let is_changed = stored.good.is_some() && stored.spec.local != spec.local;
    (is_changed && !view.has(Feature::InstanceProfiles))
        .then(|| "A rollback keeps the new `local` value.".to_owned())
}

/// The warning for each version to which a rollback or retry would cross an irreversible hook.
pub(crate) fn rollback_warnings(view: &Ledger, fleet: &FleetRecord) -> HashMap<String, String> {
    let versions = fleet
        .good
        .iter()
        .chain(fleet.well.iter().map(|well| &well.version))
        .chain(&fleet.barred);
    versions
        .filter_map(|to| Some((to.to_string(), view.crossed_hook(fleet, to)?.warning(to))))
        .collect()
}
