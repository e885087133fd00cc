//! Why versions are kept, and the deletions in a gallery that have not finished.

use oast_ledger::schedule::{WaitReason, wait_reason};
use oast_ledger::state::{ImageRecord, Ledger, PendingRemoval, RunningVersions, ScopedKind};
use oast_model::fleet::VersionRef;
use oast_model::names::{ImageName, scoped};
use oast_model::task::TaskPhase;
use oast_proto::v1;
use tonic::Status;

use super::sharing;
use crate::api::auth::ApiCaller;
use crate::api::runs::service::optional_name;
use crate::api::{ImagesApi, status};

/// Maximum number of versions, and of removals, in one response.
const LISTED_MAX: usize = 1_000;

impl ImagesApi {
    /// Only the leader knows which instances run a version.
    pub(super) async fn expiry_on_leader(
        &self,
        caller: &ApiCaller,
        request: &v1::GetExpiryRequest,
    ) -> Result<v1::Expiry, Status> {
        let name = optional_name::<ImageName>("image", &request.image)?;
        if name.is_none() && request.keep > 0 {
            return Err(status::invalid_field(
                "keep",
                "specify the image to preview",
            ));
        }
        let view = self.farm.read().await?;
        sharing::refuse_guest(&view, &request.image, caller)?;
        let removals = visible_removals(&view, caller, name.as_ref());
        let removals = removals.take(LISTED_MAX);
        let mut expiry = v1::Expiry {
            removals: removals.map(|one| self.removal(&view, one)).collect(),
            ..v1::Expiry::default()
        };
        let Some(name) = name else {
            return Ok(expiry);
        };
        let key = caller.key_of(&view, ScopedKind::Image, None, &name);
        let image = key.as_ref().ok().and_then(|key| view.images().get(key));
        match image.filter(|image| caller.finds("image", &name, &image.team)) {
            Some(image) => self.explain_versions(&view, image, request.keep, &mut expiry),
            // The copies outlast the image's last version.
            None if !expiry.removals.is_empty() => {}
            None => {
                return Err(key
                    .err()
                    .unwrap_or_else(|| status::not_found("image", name)));
            }
        }
        Ok(expiry)
    }

    fn explain_versions(
        &self,
        view: &Ledger,
        image: &ImageRecord,
        preview: u32,
        expiry: &mut v1::Expiry,
    ) {
        let mut running = RunningVersions::default();
        for (name, fleet) in view.fleets().iter() {
            if fleet.spec.team == image.team {
                running.add(name, self.live_state.observation(name).as_ref());
            }
        }
        let preview = (preview > 0).then_some((&image.name, preview));
        let keep_reasons = view.kept_versions(&image.team, &running, preview);
        let versions = view.versions_of(image).take(LISTED_MAX).map(|record| {
            let reason = keep_reasons.get(&record.version);
            v1::VersionExpiry {
                version: record.version.to_string(),
                published_at_ms: record.published_at.as_millis(),
                expires: reason.is_none(),
                reason: reason.map(ToString::to_string).unwrap_or_default(),
            }
        });
        expiry.image = image.name.to_string();
        expiry.versions = versions.collect();
        if let Some(rule) = &image.keep {
            expiry.keep = rule.count;
            expiry.set_by = rule.origin();
        }
    }

    fn removal(&self, view: &Ledger, pending: PendingRemoval<'_>) -> v1::GalleryRemoval {
        let (task, error) = (pending.task, pending.error());
        let (sessions, rules) = (self.live_state.sessions(), self.live_state.rules());
        let now = self.farm.clock().wall();
        let wait = matches!(task.phase, TaskPhase::Ready { .. });
        let wait = wait.then(|| wait_reason(view, task, &sessions, &rules, now));
        let (state, reason) = match (error, wait) {
            (Some(error), _) => ("failing", error),
            (None, None | Some(WaitReason::Next)) => ("deleting", String::new()),
            (None, Some(WaitReason::Backoff { .. })) => {
                ("queued", "waiting for earlier deletions".to_owned())
            }
            (None, Some(wait @ WaitReason::Busy { .. })) => ("queued", wait.to_string()),
            (None, Some(wait)) => ("blocked", wait.to_string()),
        };
        v1::GalleryRemoval {
            version: pending.removal.version.to_string(),
            team: task.team.to_string(),
            state: state.to_owned(),
            reason,
            since_ms: task.created_at.as_millis(),
        }
    }
}

/// The unfinished deletions that the caller may see. Their image may be gone, so its name cannot be
/// resolved in the usual way.
fn visible_removals<'l>(
    view: &'l Ledger,
    caller: &'l ApiCaller,
    name: Option<&'l ImageName>,
) -> impl Iterator<Item = PendingRemoval<'l>> {
    view.pending_removals().filter(move |one| {
        let (key, team) = (one.removal.version.image.as_str(), &one.task.team);
        let is_named = name.is_none_or(|name| {
            let (name, bare) = (name.as_str(), scoped::strip_team(key));
            name == key || name == bare || name == format!("{team}/{bare}")
        });
        is_named && caller.can_view(team)
    })
}

/// The deleted version of this name whose copies are still being deleted.
pub(super) fn find_removal(view: &Ledger, caller: &ApiCaller, text: &str) -> Option<VersionRef> {
    let version_ref: VersionRef = text.parse().ok()?;
    let matches = visible_removals(view, caller, Some(&version_ref.image));
    let mut matches: Vec<VersionRef> = matches
        .map(|one| one.removal.version.clone())
        .filter(|version| version.number == version_ref.number)
        .collect();
    if matches.contains(&version_ref) {
        return Some(version_ref);
    }
    matches
        .pop()
        .filter(|last| matches.iter().all(|one| one == last))
}
