//! Explains why a fleet's declaration does not roll out at once.

use oast_model::resource::FleetSpec;

use crate::state::{FleetRecord, Ledger};

impl Ledger {
    /// What applying `spec` over `stored` waits for or replaces. `hold` is `oast apply --hold`.
    pub fn settings_delay_note(
        &self,
        stored: &FleetRecord,
        spec: &FleetSpec,
        hold: bool,
    ) -> Option<String> {
        let name = &spec.name;
        let changed = self.fleet_with_new_settings(spec);
        let declared = self.redeclared(stored, spec);
        let is_edit = changed.is_some() || stored.spec.profile() != spec.profile();
        if is_edit
            && !hold
            && let Some((old, _)) = self.correction_of(&declared)
        {
            return Some(format!(
                "This replaces rollout {} of fleet {name}, which has not begun. Its approvals no longer count.",
                old.id
            ));
        }
        if let (None, Some((id, _))) = (&stored.target, stored.last)
            && stored.good.is_none()
        {
            let is_usable = |version| self.rollout_blocker(stored, version).is_none();
            // The fleet does not record a version that was not at fault, so any may be the one.
            let image = self.images.get(&stored.spec.channel.image);
            let has_revoked = image.is_some_and(|image| {
                self.versions_of(image)
                    .any(|version| version.revoked.is_some())
            });
            let advice = match !has_revoked && stored.barred.iter().all(is_usable) {
                true => format!("To try again: oast rollout retry {name}"),
                false => "Roll out another version.".to_owned(),
            };
            return Some(format!(
                "Fleet {name} has no stable release, because {id} failed. {advice}"
            ));
        }
        if self.unreleased_changes(&declared).is_empty() {
            return None;
        }
        if stored.active.is_none()
            && let Some(problem) = self.rollout_blocker(stored, stored.good.as_ref()?)
        {
            return Some(format!(
                "The changes of fleet {name} wait for its next version: {problem}"
            ));
        }
        // Without a target, no apply starts a rollout.
        if stored.target.is_some()
            && self
                .unreleased_changes(changed.as_ref().unwrap_or(stored))
                .is_empty()
        {
            return None;
        }
        let is_queued = match changed {
            Some(_) => !hold,
            None => stored.releases.pending.is_some(),
        };
        if is_queued {
            let active = stored.active?;
            return Some(format!(
                "The settings of fleet {name} will roll out after {active} ends."
            ));
        }
        let version = match &stored.target {
            Some(target) => &target.version,
            None => stored.good.as_ref().filter(|_| stored.active.is_none())?,
        };
        Some(match self.declared_request(&declared, "") {
            Err(rejection) if !hold => {
                format!("Fleet {name} is not running its declared settings: {rejection}")
            }
            Err(_) => format!("The settings of fleet {name} are held until its next version."),
            Ok(_) if declared.releases.is_profile_undone => format!(
                "A rollback of fleet {name} has undone the declared port, check or `local`, which may not fit {version}. Correct the file, or push a version that fits it."
            ),
            Ok(_) if self.frozen(name).is_some() => format!(
                "The settings of fleet {name} are held until its next version. The fleet is frozen."
            ),
            Ok(_) => format!(
                "The settings of fleet {name} are held until its next version. To roll them out \
                 now: oast rollout start {name} {version}"
            ),
        })
    }
}
