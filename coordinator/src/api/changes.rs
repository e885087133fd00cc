//! The farm-wide watch, which can resume from any position on any member.
//!
//! ```text
//! position -> epoch and floor ok? -> loop { later changes in the newest view -> messages }
//!                 | no                    | idle: send the current position
//!            OUT_OF_RANGE                 | fell behind the floor: OUT_OF_RANGE
//! ```
//!
//! All watches share the view's change log as their buffer. A slow client costs only its few queued
//! messages, and loses its position if it falls behind the change log.

use std::collections::BTreeSet;
use std::time::Duration;

use oast_ledger::state::{RolloutRecord, RunPhase, RunRecord, ScopedKind};
use oast_model::ids::{RunId, Seq};
use oast_model::names::{FleetName, TeamName};
use oast_model::principal::AccessVerb;
use oast_model::task::RunOrigin;
use oast_proto::v1;
use oast_proto::v1::change::What as Said;
use oast_proto::v1::changes_server::Changes;
use prost::Message as _;
use tonic::{Code, Response, Status};

use super::auth::{self, ApiCaller, request_caller};
use super::runs::service::optional_name;
use super::{ChangesApi, ResponseSender, ResponseStream, convert, filter, status};
use crate::archive::RunSummary;
use crate::ledger_client::FarmView;
use crate::state_machine::change_feed::{ChangedObject, ObjectChange, ObjectState};

/// Maximum watches per member.
pub(super) const WATCHES_MAX: usize = 1024;
/// After this long without a change, a watch reports the member's position.
const PROGRESS: Duration = Duration::from_secs(5);
/// After this many changes, a message ends with the current command.
const MESSAGE_CHANGES: usize = 256;
/// After this many bytes, a message ends with the current command.
const MESSAGE_BYTES: usize = 512 << 10;
/// Maximum number of commands scanned in one pass.
const LOOK_MAX: usize = 10_000;

/// Selects the changes that a watch receives.
#[derive(Debug)]
struct ChangeFilter {
    team: Option<TeamName>,
    kinds: BTreeSet<String>,
    pipeline: String,
    repository: String,
    branch: String,
    fleet: Option<FleetName>,
    run: Option<RunId>,
}

impl Changes for ChangesApi {
    type WatchStream = ResponseStream<v1::WatchResponse>;

    async fn watch(
        &self,
        request: tonic::Request<v1::WatchRequest>,
    ) -> Result<Response<ResponseStream<v1::WatchResponse>>, Status> {
        let caller = request_caller(&request)?;
        let params = request.into_inner();
        let mut filter = params.filter.unwrap_or_default();
        self.follow_rename(&caller, &mut filter.team);
        for (kind, name) in [
            (ScopedKind::Fleet, &mut filter.fleet),
            (ScopedKind::Repository, &mut filter.repository),
        ] {
            caller.resolve_filter(&self.farm.view(), kind, &filter.team, name)?;
        }
        let filter = ChangeFilter::read(filter)?;
        if let Some(team) = &filter.team {
            caller.may(AccessVerb::View, Some(team))?;
        }
        let slots = self.watches.clone();
        let slot = slots.try_acquire_owned().map_err(|_| {
            let message = format!(
                "this member has reached its limit of {WATCHES_MAX} open watches: close some and \
                 try again"
            );
            status::with_reason(Code::ResourceExhausted, "OVERLOADED", message)
        })?;
        // Linearizable, so that a position from any member is known here.
        let view = self.farm.read().await?;
        let from = match params.from_seq {
            0 => view.seq(),
            raw => Seq::from_u64(raw),
        };
        check_resumable(&view, from)?;
        let api = self.clone();
        let whose = caller.clone();
        Ok(Response::new(self.stream_to(
            &whose,
            "watch",
            move |sender| async move {
                let _slot = slot;
                api.follow(from, &filter, &caller, &sender).await
            },
        )))
    }
}

/// Checks that every change after `from` is in this view's feed.
fn check_resumable(view: &FarmView, from: Seq) -> Result<(), Status> {
    let (newest, oldest) = (view.seq(), view.feed().floor());
    let facts = || {
        [
            ("oldest_seq", oldest.as_u64().to_string()),
            ("newest_seq", newest.as_u64().to_string()),
            ("epoch", newest.epoch().to_string()),
        ]
    };
    let (reason, message) = if from.epoch() != newest.epoch() {
        let message = format!(
            "position {from} is from epoch {}, but the farm was restored and is in epoch {}: list \
             again and watch from the returned position",
            from.epoch(),
            newest.epoch()
        );
        ("ANOTHER_EPOCH", message)
    } else if from > newest {
        let message =
            format!("position {from} does not exist yet; the newest is {newest}: list again");
        ("FUTURE", message)
    } else if from < oldest {
        let message = format!(
            "changes up to {oldest} have been compacted on this member: try another member, or \
             list again and watch from {newest}"
        );
        ("COMPACTED", message)
    } else {
        return Ok(());
    };
    Err(status::error_with_metadata(
        Code::OutOfRange,
        reason,
        message,
        facts(),
    ))
}

impl ChangesApi {
    async fn follow(
        &self,
        from: Seq,
        filter: &ChangeFilter,
        caller: &ApiCaller,
        sender: &ResponseSender<v1::WatchResponse>,
    ) -> Result<(), Status> {
        let clock = self.farm.clock().clone();
        let hash = auth::hash_token(caller.token.expose());
        // When a member watches another member, its token is not in the ledger.
        let is_token_valid = self.farm.view().token(&hash).is_some();
        let mut changes = self.farm.changes();
        let mut at = from;
        let mut said_at = clock.monotonic();
        let mut first = true;
        loop {
            changes.mark_unchanged();
            let view = self.farm.view();
            if is_token_valid && view.token(&hash).is_none() {
                let message = "this token was revoked while the watch was open";
                return Err(status::unauthenticated(message));
            }
            // A snapshot may have replaced the state with a newer one, but never with an older one.
            check_resumable(&view, at)?;
            let look = self.changes_after(&view, at, filter, caller).await?;
            at = look.at;
            let silent = clock.monotonic().saturating_sub(said_at) >= PROGRESS;
            if first || silent || !look.changes.is_empty() {
                let message = v1::WatchResponse {
                    seq: at.as_u64(),
                    changes: look.changes,
                };
                if sender.send(Ok(message)).await.is_err() {
                    return Ok(());
                }
                said_at = clock.monotonic();
                first = false;
            }
            if look.more {
                continue;
            }
            drop(view);
            tokio::select! {
                changed = changes.changed() => if changed.is_err() {
                    return Err(status::with_reason(Code::Unavailable, "STOPPING", "this member is stopping"));
                },
                () = clock.sleep(PROGRESS) => {}
            }
        }
    }

    /// The matching changes after a position, in whole commands.
    async fn changes_after(
        &self,
        view: &FarmView,
        after: Seq,
        filter: &ChangeFilter,
        caller: &ApiCaller,
    ) -> Result<ChangeBatch, Status> {
        let mut batch = ChangeBatch {
            at: after,
            changes: Vec::new(),
            more: false,
        };
        let (mut bytes, mut commands) = (0, 0);
        for change in view.feed().after(after) {
            if change.seq != batch.at {
                // The previous command is complete.
                if batch.changes.len() >= MESSAGE_CHANGES
                    || bytes >= MESSAGE_BYTES
                    || commands >= LOOK_MAX
                {
                    batch.more = true;
                    return Ok(batch);
                }
                batch.at = change.seq;
                commands += 1;
            }
            if let Some(what) = self.visible_change(view, change, filter, caller).await? {
                let change = v1::Change {
                    seq: change.seq.as_u64(),
                    what: Some(what),
                };
                bytes += change.encoded_len();
                batch.changes.push(change);
            }
        }
        // Also advance past commands that changed nothing relevant.
        batch.at = view.seq().max(batch.at);
        Ok(batch)
    }

    /// Converts a change for the caller, if it matches the filter.
    async fn visible_change(
        &self,
        view: &FarmView,
        change: &ObjectChange,
        filter: &ChangeFilter,
        caller: &ApiCaller,
    ) -> Result<Option<Said>, Status> {
        // A change without a recorded state uses the current state, unless a later change
        // supersedes it.
        if change.state.is_none() && !view.feed().is_latest(change) {
            return Ok(None);
        }
        match &change.what {
            ChangedObject::Run(id) if filter.kind("run") && filter.fleet.is_none() => {
                if filter.run.is_some_and(|run| run != *id) {
                    return Ok(None);
                }
                let record = match &change.state {
                    Some(ObjectState::Run(run, tasks)) => Some(RunRecord {
                        run: (**run).clone(),
                        tasks: tasks.iter().map(|task| (**task).clone()).collect(),
                    }),
                    _ => self.archive.find_run(view, *id).await?,
                };
                let record = record.filter(|record| filter.matches_run(view, record, caller));
                Ok(record.map(|record| {
                    let mut run_message = convert::run_to_proto(&record, None);
                    // That status depends on its rollouts, which change without a change of the run.
                    if record.run.phase() == RunPhase::RollingOut {
                        run_message.status = None;
                    }
                    Said::Run(run_message)
                }))
            }
            ChangedObject::Rollout(id) if filter.kind("rollout") => {
                let record = match &change.state {
                    Some(ObjectState::Rollout(rollout, tasks)) => Some(RolloutRecord {
                        rollout: (**rollout).clone(),
                        tasks: tasks.iter().map(|task| (**task).clone()).collect(),
                    }),
                    _ => self.archive.find_rollout(view, *id).await?,
                };
                let Some(record) = record else {
                    return Ok(None);
                };
                let wanted = self.wants_rollout(view, &record, filter, caller).await?;
                Ok(wanted.then(|| Said::Rollout(convert::rollout_to_proto(&record))))
            }
            ChangedObject::Fleet(name) if filter.kind("fleet") && filter.can_match_fleets() => {
                if filter.fleet.as_ref().is_some_and(|wanted| wanted != name) {
                    return Ok(None);
                }
                let may = |team: &TeamName| {
                    filter.team(view, team) && caller.can_view_record(view, team, change.seq)
                };
                Ok(match &change.state {
                    Some(ObjectState::Deleted(team)) => {
                        may(team).then(|| Said::DeletedFleet(name.to_string()))
                    }
                    Some(ObjectState::Fleet(fleet)) => may(&fleet.spec.team)
                        .then(|| Said::Fleet(convert::unobserved_fleet(view, fleet))),
                    _ => {
                        let fleet = view.fleets().get(name);
                        let fleet = fleet.filter(|fleet| may(&fleet.spec.team));
                        fleet.map(|fleet| Said::Fleet(convert::unobserved_fleet(view, fleet)))
                    }
                })
            }
            _ => Ok(None),
        }
    }

    async fn wants_rollout(
        &self,
        view: &FarmView,
        record: &RolloutRecord,
        filter: &ChangeFilter,
        caller: &ApiCaller,
    ) -> Result<bool, Status> {
        let rollout = &record.rollout;
        let own = filter.team(view, &rollout.team)
            && caller.can_view_record(view, &rollout.team, rollout.id.0)
            && filter.run.is_none_or(|run| rollout.run == Some(run))
            && filter
                .fleet
                .as_ref()
                .is_none_or(|fleet| *fleet == rollout.fleet);
        if !own || !filter.filters_by_run_names() {
            return Ok(own);
        }
        // The remaining filters apply to the run that started the rollout.
        let Some(run) = rollout.run else {
            return Ok(false);
        };
        if let Some(run) = view.runs().get(&run) {
            return Ok(filter.matches_names(&names_of(run)));
        }
        let summary = self
            .archive
            .read("find-run", move |archive| {
                archive.summary::<RunSummary>(run.0)
            })
            .await?;
        Ok(summary
            .is_some_and(|run| filter.matches_names(&[run.pipeline, run.repository, run.branch])))
    }
}

/// The result of one pass over the changes.
struct ChangeBatch {
    /// All changes up to this position have been scanned.
    at: Seq,
    changes: Vec<v1::Change>,
    more: bool,
}

/// Pipeline, repository, branch.
fn names_of(run: &oast_ledger::state::Run) -> [String; 3] {
    let branch = match &run.origin {
        RunOrigin::Git { branch, .. } => branch.clone(),
        RunOrigin::Upload { .. } => String::new(),
    };
    let pipeline = run.pipeline.as_ref();
    [
        pipeline.map_or_else(String::new, |pipeline| pipeline.name.to_string()),
        run.repository
            .as_ref()
            .map_or_else(String::new, ToString::to_string),
        branch,
    ]
}

impl ChangeFilter {
    fn read(watch_filter: v1::WatchFilter) -> Result<ChangeFilter, Status> {
        let known_kinds = ["run", "rollout", "fleet"];
        if let Some(wrong) = watch_filter
            .kinds
            .iter()
            .find(|kind| !known_kinds.contains(&kind.as_str()))
        {
            let message = format!("`{wrong}` is not one of {}", known_kinds.join(", "));
            return Err(status::invalid_field("filter.kinds", message));
        }
        Ok(ChangeFilter {
            team: optional_name("filter.team", &watch_filter.team)?,
            kinds: watch_filter.kinds.into_iter().collect(),
            pipeline: filter::validate_filter_text("filter.pipeline", &watch_filter.pipeline)?,
            repository: filter::validate_filter_text(
                "filter.repository",
                &watch_filter.repository,
            )?,
            branch: filter::validate_filter_text("filter.branch", &watch_filter.branch)?,
            fleet: optional_name("filter.fleet", &watch_filter.fleet)?,
            run: optional_name("filter.run", &watch_filter.run)?,
        })
    }

    fn kind(&self, kind: &str) -> bool {
        self.kinds.is_empty() || self.kinds.contains(kind)
    }

    /// The filter or the change may be older than a rename.
    fn team(&self, view: &FarmView, team: &TeamName) -> bool {
        let is_same = |wanted: &TeamName| view.current_team(wanted) == view.current_team(team);
        self.team.as_ref().is_none_or(is_same)
    }

    /// Whether the filter restricts the pipeline, repository or branch.
    fn filters_by_run_names(&self) -> bool {
        !(self.pipeline.is_empty() && self.repository.is_empty() && self.branch.is_empty())
    }

    /// Whether the filter can match fleets.
    fn can_match_fleets(&self) -> bool {
        !self.filters_by_run_names() && self.run.is_none()
    }

    fn matches_names(&self, of: &[String; 3]) -> bool {
        let filter_names = [&self.pipeline, &self.repository, &self.branch];
        let pairs = filter_names.into_iter().zip(of);
        pairs
            .into_iter()
            .all(|(filter_names, is)| filter_names.is_empty() || filter_names == is)
    }

    fn matches_run(&self, view: &FarmView, record: &RunRecord, caller: &ApiCaller) -> bool {
        self.team(view, &record.run.team)
            && caller.can_view_record(view, &record.run.team, record.run.id.0)
            && self.matches_names(&names_of(&record.run))
    }
}
