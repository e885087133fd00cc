//! Replaces a rollout that waits to begin when its settings are corrected. The successor has another
//! id, so that no approval of the old values counts for it.

use oast_model::feature::Feature;
use oast_model::names::FleetName;
use oast_model::pipeline::RolloutGate;
use oast_model::reason::ReasonCode;

use super::rollout::finish;
use super::rollout_start::begin_rollout;
use crate::state::{
    ApplyContext, FleetRecord, Ledger, PolicyUse, Rollout, RolloutControl, RolloutPhase,
    RolloutRequest, SettingsIntent,
};

impl Ledger {
    /// The rollout that the fleet's declaration replaces, and the request for its successor.
    pub fn correction_of(&self, fleet: &FleetRecord) -> Option<(&Rollout, RolloutRequest)> {
        let old = self.rollouts.get(&fleet.active?)?;
        let waits = old.awaits_approval()
            || old.paused_by().is_some()
            || self.frozen(&old.fleet).is_some()
            || old
                .gates
                .iter()
                .any(|gate| matches!(gate, RolloutGate::Window(_)));
        let is_untouched = old.is_on_trial() && old.batches.is_empty() && !old.hooks.has_begun();
        if !(waits && is_untouched && self.has(Feature::SettingsReview))
            || old.rollback
            || old.has_outdated_old_version()
        {
            return None;
        }
        let request = RolloutRequest {
            run: old.run,
            on_failure: old.on_failure,
            overridden: match &old.policy {
                PolicyUse::Overridden(stamp) => Some(stamp.clone()),
                PolicyUse::Unbound | PolicyUse::Enforced => None,
            },
            settings: if old.changes_version() {
                SettingsIntent::Automatic
            } else {
                SettingsIntent::Declared
            },
            ..fleet.manual_request(old.to.clone(), &old.requested_by)
        };
        self.check_commands(fleet, &request).ok()?;
        let revision = self.choose_settings(fleet, &request).ok()?.summary.to;
        (revision != old.settings.to).then_some((old, request))
    }
}

/// Follows an apply that was not held.
pub(crate) fn replace_waiting_rollout(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    name: &FleetName,
    by: &str,
) {
    let fleet = ledger.fleets.get(name).expect("it was just applied");
    let Some((old, request)) = ledger.correction_of(fleet) else {
        return;
    };
    let choice = ledger.choose_settings(fleet, &request);
    let is_undone = old.run.is_none()
        && !old.changes_version()
        && choice.is_ok_and(|choice| choice.summary.to == fleet.releases.good);
    let (id, mut pauses) = (old.id, old.said.clone());
    pauses.retain(|said| matches!(said.what, RolloutControl::Pause | RolloutControl::Resume));

    // Neither the run nor what is queued may react to the end of the old rollout.
    let old = ledger.rollouts.get_mut(&id).expect("found above");
    old.reason = Some(ReasonCode::SettingsCorrected { by: by.to_owned() }.into());
    if let Some(run) = old.run.take().and_then(|run| ledger.runs.get_mut(&run)) {
        run.rollouts.retain(|other| *other != id);
    }
    let fleet = ledger.fleets.get_mut(name).expect("found above");
    let kept = (fleet.requested.take(), fleet.last);
    fleet.releases.pending = None;
    finish(ledger, cx, id, RolloutPhase::RolledBack, Vec::new());
    if !is_undone {
        let id = begin_rollout(ledger, cx, name, request);
        ledger.rollouts.get_mut(&id).expect("just begun").said = pauses;
    }
    let fleet = ledger.fleets.get_mut(name).expect("found above");
    (fleet.requested, fleet.last) = kept;
}
