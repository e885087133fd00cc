//! The state of exports, and the farm's activity in the API's messages, from which records are made.

use std::time::Duration;

use oast_ledger::state::{
    AUDIT, Command, ExportChange, ExportState, ROLLOUT, RUN, RolloutRecord, RunRecord,
};
use oast_model::codec::Packed as _;
use oast_model::export::ExportTarget;
use oast_model::ids::{RunId, Seq};
use oast_model::principal::{AccessVerb, Principal};
use oast_model::time::Timestamp;
use oast_proto::v1;
use oast_proto::v1::change::What;
use oast_replication::store::state::{HistoryReader, is_tombstone};
use tonic::{Code, Status};

use super::audit::chained_record_to_proto;
use crate::api::auth::ApiCaller;
use crate::api::runs::logs::LogSource;
use crate::api::runs::service::request_id;
use crate::api::{ApiCore, ApiService, OperatorApi, ResponseStream, convert, status};
use crate::archive::ArchiveError;
use crate::ledger_client::FarmView;
use crate::state_machine::ArchivedRecord;
use crate::state_machine::change_feed::{ChangedObject, ObjectState};

/// Bytes of history read at a time for an export.
const PAGE_BYTES: usize = 1 << 20;
/// The same in search of the oldest record that waits.
const PEEK_BYTES: usize = 16 << 10;

/// A history record that is to be exported.
#[derive(Debug)]
pub(crate) enum FinishedActivity {
    /// A run or rollout, as a watch shows its end.
    Work(Box<v1::Change>),
    /// An audit record.
    Audit(Box<v1::AuditRecord>),
}

impl FinishedActivity {
    fn at(&self) -> Timestamp {
        Timestamp::from_millis(match self {
            FinishedActivity::Audit(record) => record.at_ms,
            FinishedActivity::Work(change) => match &change.what {
                Some(What::Run(run)) => run.ended_at_ms,
                Some(What::Rollout(rollout)) => rollout.ended_at_ms,
                _ => 0,
            },
        })
    }
}

/// History records with their numbers. A record that the export does not await is None.
pub(crate) type ActivityPage = Vec<(u64, Option<FinishedActivity>)>;

/// The changes of open work and fleets after a position.
#[derive(Debug, Default)]
pub(crate) struct OpenActivity {
    pub(crate) changes: Vec<v1::Change>,
    /// The ids of the runs and rollouts that have ended.
    pub(crate) ended: Vec<String>,
    /// States up to this command may be gone, so only the current ones are included.
    pub(crate) gap_until: Option<Seq>,
}

/// Reads the records after `export`'s position. Empty at the end of this member's history.
fn read_page(
    history: &dyn HistoryReader,
    export: &ExportState,
    bytes: usize,
) -> Result<ActivityPage, ArchiveError> {
    let first = export.progress.history + 1;
    let records = history.read(first, bytes).map_err(ArchiveError::State)?;
    let page = (first..).zip(records).map(|(number, record)| {
        if is_tombstone(&record) {
            return Ok((number, None));
        }
        let bad = |err| ArchiveError::Record { number, err };
        let ArchivedRecord {
            seq, kind, bytes, ..
        } = ArchivedRecord::unpack(&record).map_err(bad)?;
        let work = |what| FinishedActivity::Work(Box::new(change_message(seq, what)));
        let activity = match kind {
            _ if !export.awaits(number, kind) => None,
            RUN => {
                let record = RunRecord::unpack(&bytes).map_err(bad)?;
                Some(work(What::Run(convert::run_to_proto(&record, None))))
            }
            ROLLOUT => {
                let record = RolloutRecord::unpack(&bytes).map_err(bad)?;
                Some(work(What::Rollout(convert::rollout_to_proto(&record))))
            }
            AUDIT => {
                let record = oast_model::codec::decode(&bytes).map_err(bad)?;
                let record = chained_record_to_proto(record);
                Some(FinishedActivity::Audit(Box::new(record)))
            }
            _ => None,
        };
        Ok((number, activity))
    });
    page.collect()
}

fn change_message(seq: Seq, what: What) -> v1::Change {
    v1::Change {
        seq: seq.as_u64(),
        what: Some(what),
    }
}

/// The changes after `position`. The ends of runs and rollouts come from the history instead.
pub(crate) fn open_activity(view: &FarmView, position: Seq) -> OpenActivity {
    let mut activity = OpenActivity::default();
    let complete = view.feed().states_floor();
    if position < complete {
        let is_missed = |changed: Seq| position < changed && changed <= complete;
        for (id, run) in view.runs().iter().filter(|(_, it)| is_missed(it.changed)) {
            let record = view.run_record(*id);
            let what = record.map(|record| What::Run(convert::run_to_proto(&record, None)));
            activity
                .changes
                .extend(what.map(|it| change_message(run.changed, it)));
        }
        for (id, rollout) in view.rollouts().iter() {
            if let Some(record) = view
                .rollout_record(*id)
                .filter(|_| is_missed(rollout.changed))
            {
                let what = What::Rollout(convert::rollout_to_proto(&record));
                activity.changes.push(change_message(rollout.changed, what));
            }
        }
        for (_, fleet) in view.fleets().iter().filter(|(_, it)| is_missed(it.changed)) {
            let what = What::Fleet(convert::unobserved_fleet(view, fleet));
            activity.changes.push(change_message(fleet.changed, what));
        }
        // An idle farm that was restarted has missed nothing.
        let mut stripped = view.feed().after(position);
        // A later change hides whether older work has also changed in between.
        let may_have_changed = |began: Seq, changed: Seq| began <= complete && changed > position;
        let has_gap = !activity.changes.is_empty()
            || view.farm().history_seq > position
            || stripped.next().is_some_and(|first| first.seq <= complete)
            || view
                .runs()
                .iter()
                .any(|(id, it)| may_have_changed(id.0, it.changed))
            || view
                .rollouts()
                .iter()
                .any(|(id, it)| may_have_changed(id.0, it.changed));
        activity.gap_until = has_gap.then_some(complete);
    }
    for one in view.feed().after(position) {
        let what = match (&one.state, &one.what) {
            (Some(ObjectState::Run(run, tasks)), _) => {
                let record = RunRecord {
                    run: (**run).clone(),
                    tasks: tasks.iter().map(|task| (**task).clone()).collect(),
                };
                What::Run(convert::run_to_proto(&record, None))
            }
            (Some(ObjectState::Rollout(rollout, tasks)), _) => {
                What::Rollout(convert::rollout_to_proto(&RolloutRecord {
                    rollout: (**rollout).clone(),
                    tasks: tasks.iter().map(|task| (**task).clone()).collect(),
                }))
            }
            (Some(ObjectState::Fleet(fleet)), _) => {
                What::Fleet(convert::unobserved_fleet(view, fleet))
            }
            (Some(ObjectState::Deleted(_)), ChangedObject::Fleet(name)) => {
                What::DeletedFleet(name.to_string())
            }
            (_, ChangedObject::Run(id)) if !view.runs().contains(id) => {
                activity.ended.push(id.to_string());
                continue;
            }
            (_, ChangedObject::Rollout(id)) if !view.rollouts().contains(id) => {
                activity.ended.push(id.to_string());
                continue;
            }
            _ => continue,
        };
        activity.changes.push(change_message(one.seq, what));
    }
    activity
}

impl ApiService {
    /// The next history records of an export.
    pub(crate) async fn finished_activity(
        &self,
        export: ExportState,
    ) -> Result<ActivityPage, Status> {
        let history = self.farm.handle().history();
        let read = move || read_page(&*history, &export, PAGE_BYTES);
        Ok(self.blocking("read-export", read).await??)
    }

    /// The log of a finished run, including the lines that its workers deliver last.
    pub(crate) fn finished_log(
        &self,
        run: RunId,
        after: &[v1::LogPosition],
    ) -> Result<ResponseStream<v1::LogLines>, Status> {
        let member = ApiCaller::of(Principal::farm(), self.peer_token.clone());
        self.logs
            .tail(&member, LogSource::Run(run, None), after, true)
    }

    /// The rollouts of a finished run that are still in the history.
    pub(crate) async fn finished_rollouts(
        &self,
        run: &v1::Run,
    ) -> Result<Vec<v1::Rollout>, Status> {
        let view = self.farm.view();
        let mut rollouts = Vec::new();
        for id in run.rollouts.iter().filter_map(|id| id.parse().ok()) {
            let record = self.archive.find_rollout(&view, id).await?;
            rollouts.extend(record.as_ref().map(convert::rollout_to_proto));
        }
        Ok(rollouts)
    }
}

impl ApiCore {
    /// How long the oldest history record has waited for an export.
    pub(crate) async fn export_delay(&self, mut export: ExportState) -> Result<Duration, Status> {
        let (history, now) = (self.farm.handle().history(), self.farm.clock().wall());
        let search = move || -> Result<Duration, ArchiveError> {
            loop {
                let page = read_page(&*history, &export, PEEK_BYTES)?;
                if let Some(oldest) = page.iter().find_map(|(_, it)| it.as_ref()) {
                    return Ok(now.since(oldest.at().max(export.started_at)));
                }
                match page.last() {
                    Some((number, _)) => export.progress.history = *number,
                    None => return Ok(Duration::ZERO),
                }
            }
        };
        Ok(self.blocking("read-export", search).await??)
    }
}

impl OperatorApi {
    pub(crate) async fn exports(&self, caller: &ApiCaller) -> Result<Vec<v1::Export>, Status> {
        if !caller.principal.has_farm_role(AccessVerb::View.needs()) {
            let message = "exports cover all teams: use a token with a farm-wide role";
            return Err(status::with_reason(
                Code::PermissionDenied,
                "DENIED",
                message,
            ));
        }
        let exports = self.read_ledger(caller).await?.farm().exports.clone();
        let last = self.farm.handle().view().history.last;
        let mut export_list = Vec::new();
        for (target, export) in exports {
            let delay = self.export_delay(export).await?;
            let losses = export.losses().into_iter();
            export_list.push(v1::Export {
                destination: target.to_string(),
                started_at_ms: export.started_at.as_millis(),
                backlog: last.saturating_sub(export.progress.history),
                delay_ms: u64::try_from(delay.as_millis()).unwrap_or(u64::MAX),
                losses: losses.map(|(why, count)| (why.to_owned(), count)).collect(),
            });
        }
        Ok(export_list)
    }

    pub(super) async fn drop_export(
        &self,
        caller: &ApiCaller,
        request: v1::ForgetExportRequest,
    ) -> Result<(), Status> {
        caller.may(AccessVerb::Manage, None)?;
        let id = request_id(&request.request_id)?;
        let mut targets = ExportTarget::ALL.into_iter();
        let Some(target) = targets.find(|target| target.as_str() == request.destination) else {
            let message = "the destination must be `log-analytics` or `traces`";
            return Err(status::invalid_field("destination", message));
        };
        let change = ExportChange::Forget;
        self.write(caller, id, Command::ChangeExport { target, change })
            .await?;
        Ok(())
    }
}
