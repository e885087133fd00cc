//! Reads the log tails that batches have stored of a fleet's replaced and deleted instances.

use std::collections::BTreeSet;
use std::time::Duration;

use oast_artifacts::{ArtifactStore, LogSegmentError, TailSegment};
use oast_daemon::clock::with_timeout;
use oast_model::ids::Seq;
use oast_model::resource::FleetSpec;
use oast_proto::worker::v1::InstanceLogTail;
use prost::Message as _;
use tonic::Status;

use super::past::PastLines;
use crate::api::DiagnosisApi;
use crate::api::auth::ApiCaller;
use crate::ledger_client::FarmView;
use crate::status;

/// The time for all segments of a request.
const READ_LIMIT: Duration = Duration::from_secs(10);
/// How much later than its segment a line can be. Workers limit the lead of an instance's clock.
const CLOCK_LEAD_MS: u64 = 60_000;

/// The tails of one fleet that a caller may see.
pub(super) struct StoredTails {
    api: DiagnosisApi,
    caller: ApiCaller,
    view: FarmView,
    spec: FleetSpec,
}

/// The instances and units that tails mention.
#[derive(Default)]
pub(super) struct StoredNames {
    pub(super) instances: BTreeSet<String>,
    pub(super) units: BTreeSet<String>,
}

impl StoredTails {
    pub(super) fn new(
        api: &DiagnosisApi,
        caller: &ApiCaller,
        view: &FarmView,
        spec: &FleetSpec,
    ) -> StoredTails {
        StoredTails {
            api: api.clone(),
            caller: caller.clone(),
            view: view.clone(),
            spec: spec.clone(),
        }
    }

    /// Whether the caller may see everything that was ever recorded under the team's name.
    pub(super) fn may_see_all_of_its_name(&self) -> bool {
        let team = &self.spec.team;
        self.view.recreation_of(team).is_none()
            || (self.caller).can_view_record(&self.view, team, Seq::from_u64(0))
    }

    /// Adds the stored lines, or a notice. The live lines are shown whatever the store does.
    pub(super) async fn add_to(self, past: &mut PastLines<'_>) {
        if !past.wants(u64::MAX - 1) {
            return;
        }
        let reading = async {
            let mut problem = Ok(());
            for segment in self.segments().await? {
                if !past.wants((segment.written_ms + CLOCK_LEAD_MS).saturating_mul(1000)) {
                    break;
                }
                match self.tails(segment).await {
                    Ok(tails) => tails.into_iter().for_each(|tail| past.add_tail(tail)),
                    Err(status) => problem = Err(status),
                }
            }
            problem
        };
        let why = match with_timeout(&**self.api.farm.clock(), READ_LIMIT, reading).await {
            Ok(Ok(())) => return,
            Ok(Err(status)) => status.message().to_owned(),
            Err(late) => late.to_string(),
        };
        let text = format!("cannot read the lines of all replaced instances: {why}");
        past.add_notice("unreachable", text);
    }

    pub(super) async fn names(&self) -> Result<StoredNames, Status> {
        let mut names = StoredNames::default();
        for segment in self.segments().await? {
            // Reading the lines reports a damaged segment.
            for tail in self.tails(segment).await.unwrap_or_default() {
                names.instances.insert(tail.instance);
                let units = tail.lines.into_iter().map(|line| line.unit);
                names.units.extend(units);
            }
        }
        Ok(names)
    }

    async fn segments(&self) -> Result<Vec<TailSegment>, Status> {
        let mut segments = self.read(ArtifactStore::tail_segments).await?;
        // A deleted team of the same name may have had a fleet of the same name.
        segments.retain(|segment| {
            let seq = Seq::from_u64(segment.token);
            (self.caller).can_view_record(&self.view, &self.spec.team, seq)
        });
        Ok(segments)
    }

    async fn tails(&self, segment: TailSegment) -> Result<Vec<InstanceLogTail>, Status> {
        let reading = self.read(move |store: &ArtifactStore, fleet: &str| {
            Ok(decode_tails(&store.read_tails(fleet, segment.token)?))
        });
        let mut tails = reading.await?;
        let teams = self.view.names_of(&self.spec.team);
        tails.retain(|tail| teams.iter().any(|team| team.as_str() == tail.team));
        Ok(tails)
    }

    async fn read<T: Send + 'static>(
        &self,
        work: impl FnOnce(&ArtifactStore, &str) -> Result<T, LogSegmentError> + Send + 'static,
    ) -> Result<T, Status> {
        let store = self.api.artifacts.clone();
        let fleet = self.spec.name.external().into_owned();
        let reading = move || work(&store, &fleet);
        let result = self.api.on_store("read-tails", reading).await?;
        result.map_err(|err| status::internal_error(&err))
    }
}

/// The complete documents. The last one may still be on its way.
fn decode_tails(mut bytes: &[u8]) -> Vec<InstanceLogTail> {
    std::iter::from_fn(|| InstanceLogTail::decode_length_delimited(&mut bytes).ok()).collect()
}
