//! `ListEvidence`: reads what batches stored about failed instances.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use oast_artifacts::{ArtifactStore, EVIDENCE_BATCHES, LogSegmentError};
use oast_daemon::clock::with_timeout;
use oast_ledger::state::BatchPhase;
use oast_model::ids::Seq;
use oast_model::names::{FleetName, TeamName};
use oast_model::principal::Principal;
use oast_proto::v1;
use prost::Message as _;
use tonic::Status;

use crate::api::DiagnosisApi;
use crate::api::auth::ApiCaller;
use crate::api::fleets::service::find_fleet;
use crate::api::runs::service::parse_required_field;
use crate::status;

/// Maximum documents in a response.
const DOCUMENTS_MAX: usize = 10;
/// The batches after a rollout that are searched too, because they delete its surge instances.
const LATER_BATCHES: usize = 3;
/// How long pages reuse a response. They are rendered many times a second.
const FRESH_FOR: Duration = Duration::from_secs(2);
/// How long a page waits for the store.
const PAGE_PATIENCE: Duration = Duration::from_secs(2);

/// The responses that pages have received lately.
#[derive(Debug, Default)]
pub(crate) struct RecentEvidence(Mutex<Vec<RecentResponse>>);

#[derive(Debug)]
struct RecentResponse {
    principal: Principal,
    asked: v1::ListEvidenceRequest,
    until: Duration,
    found: Arc<[v1::InstanceEvidence]>,
}

impl RecentEvidence {
    fn fresh(&self, now: Duration) -> MutexGuard<'_, Vec<RecentResponse>> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|one| now < one.until);
        all
    }
}

/// The documents that a request selects.
#[derive(Debug)]
struct EvidenceQuery {
    fleet: FleetName,
    team: TeamName,
    /// Its former names, which older documents carry.
    former: Vec<TeamName>,
    /// Empty for all.
    instance: String,
    /// Only those about a rollout's failed batches: its id, and the lease tokens of its batches.
    rollout: Option<(String, BTreeSet<u64>)>,
}

impl DiagnosisApi {
    pub(super) async fn evidence(
        &self,
        caller: &ApiCaller,
        request: &v1::ListEvidenceRequest,
    ) -> Result<Vec<v1::InstanceEvidence>, Status> {
        let view = self.read_ledger(caller).await?.view;
        let (fleet, team, rollout) = match (request.fleet.as_str(), request.rollout.as_str()) {
            (name, "") => {
                let spec = &find_fleet(&view, &parse_required_field("fleet", name)?, caller)?.spec;
                (spec.name.clone(), spec.team.clone(), None)
            }
            ("", id) => {
                let record = self
                    .visible_rollout(&view, parse_required_field("rollout", id)?, caller)
                    .await?;
                let mut batches = record.rollout.batches.iter();
                if !batches.any(|batch| matches!(batch.phase, BatchPhase::Failed { .. })) {
                    return Ok(Vec::new());
                }
                let attempts = record.tasks.iter().flat_map(|task| &task.attempts);
                let tokens = attempts.map(|attempt| attempt.token.as_u64()).collect();
                let own = (record.rollout.id.to_string(), tokens);
                (record.rollout.fleet, record.rollout.team, Some(own))
            }
            _ => {
                return Err(status::invalid_field(
                    "rollout",
                    "specify a fleet or a rollout",
                ));
            }
        };
        let query = EvidenceQuery {
            fleet,
            former: view.former_names_of(&team),
            team,
            instance: request.instance.clone(),
            rollout,
        };
        let (store, caller) = (self.artifacts.clone(), caller.clone());
        let reading = move || {
            // A deleted team of the same name may have had a fleet of the same name.
            let is_visible =
                |token| caller.can_view_record(&view, &query.team, Seq::from_u64(token));
            query.read(&store, is_visible)
        };
        let evidence_items = self.on_store("read-evidence", reading).await?;
        evidence_items.map_err(|err| status::internal_error(&err))
    }

    /// Evidence for a page, which is shown without it if it cannot be read.
    pub(crate) async fn evidence_for_page(
        &self,
        caller: &ApiCaller,
        request: v1::ListEvidenceRequest,
    ) -> Arc<[v1::InstanceEvidence]> {
        let clock = self.farm.clock();
        let cached_evidence = {
            let recent = self.recent_evidence.fresh(clock.monotonic());
            let mut recent = recent.iter();
            let same = recent.find(|one| one.principal == caller.principal && one.asked == request);
            same.map(|one| Arc::clone(&one.found))
        };
        if let Some(cached_evidence) = cached_evidence {
            return cached_evidence;
        }
        let evidence_items =
            with_timeout(&**clock, PAGE_PATIENCE, self.evidence(caller, &request)).await;
        let evidence_items: Arc<[_]> = evidence_items
            .ok()
            .and_then(Result::ok)
            .unwrap_or_default()
            .into();
        let now = clock.monotonic();
        self.recent_evidence.fresh(now).push(RecentResponse {
            principal: caller.principal.clone(),
            asked: request,
            until: now + FRESH_FOR,
            found: Arc::clone(&evidence_items),
        });
        evidence_items
    }
}

impl EvidenceQuery {
    /// Blocks.
    fn read(
        &self,
        store: &ArtifactStore,
        is_visible: impl Fn(u64) -> bool,
    ) -> Result<Vec<v1::InstanceEvidence>, LogSegmentError> {
        let folder = self.fleet.external();
        let mut tokens = store.evidence_tokens(&folder)?;
        tokens.retain(|token| is_visible(*token));
        match &self.rollout {
            Some((_, own)) => {
                let last = own.last().copied().unwrap_or(u64::MAX);
                let end = tokens.partition_point(|token| *token <= last);
                tokens.truncate(end + LATER_BATCHES);
                // A repair between its batches may have put a failed instance on standby.
                tokens.retain(|token| own.first().is_some_and(|first| token >= first));
            }
            None => tokens.reverse(),
        }
        let mut evidence_items: Vec<v1::InstanceEvidence> = Vec::new();
        for token in tokens.into_iter().take(EVIDENCE_BATCHES) {
            let mut documents = store.read_evidence(&folder, token)?;
            if self.rollout.is_none() {
                documents.reverse();
            }
            for bytes in documents {
                let one = v1::InstanceEvidence::decode(bytes.as_slice()).ok();
                let one = one.filter(|one| self.wants(token, one, &evidence_items));
                if let Some(place) = one
                    .as_ref()
                    .and_then(|one| self.repeated(one, &evidence_items))
                {
                    evidence_items.remove(place);
                }
                evidence_items.extend(one);
                if evidence_items.len() == DOCUMENTS_MAX {
                    return Ok(evidence_items);
                }
            }
        }
        Ok(evidence_items)
    }

    /// The place of a newer document that only reports the replacement of this failed instance. A
    /// fleet's list leaves it out, and an instance's keeps it.
    fn repeated(
        &self,
        one: &v1::InstanceEvidence,
        newer: &[v1::InstanceEvidence],
    ) -> Option<usize> {
        let is_fleets = self.rollout.is_none() && self.instance.is_empty();
        let is_whole = one.cause == "failed" && one.problem.is_empty();
        let place = newer
            .iter()
            .rposition(|other| other.instance == one.instance)?;
        let is_repeated =
            newer[place].cause == "rolled_back" && newer[place].release == one.release;
        (is_fleets && is_whole && is_repeated).then_some(place)
    }

    fn wants(
        &self,
        token: u64,
        one: &v1::InstanceEvidence,
        earlier: &[v1::InstanceEvidence],
    ) -> bool {
        let mut names = self.former.iter().chain([&self.team]);
        if !names.any(|name| name.as_str() == one.team)
            || !(self.instance.is_empty() || one.instance == self.instance)
        {
            return false;
        }
        let is_known = |other: &v1::InstanceEvidence| {
            other.instance == one.instance && other.cause == "failed" && other.problem.is_empty()
        };
        let Some((id, own)) = &self.rollout else {
            return true;
        };
        match one.cause.as_str() {
            cause if cause != "rolled_back" && own.contains(&token) => true,
            "failed" | "rolled_back" => one.rollout == *id && !earlier.iter().any(is_known),
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use camino::Utf8Path;
    use oast_artifacts::{LogStream, SegmentKey};

    use super::*;

    #[test]
    fn a_rollout_shows_each_failed_instance_once_and_a_fleet_its_teams_newest_first() {
        let folder = tempfile::tempdir().unwrap();
        let store = ArtifactStore::open(Utf8Path::from_path(folder.path()).unwrap()).unwrap();
        for (token, number, team, instance, cause) in [
            (3, 0, "other", "a-0", "failed"),
            (4, 0, "shop", "a-0", "unhealthy"),
            (5, 0, "shop", "a-0", "failed"),
            (7, 0, "shop", "a-0", "rolled_back"),
            (8, 0, "shop", "a-1", "rolled_back"),
            (9, 0, "shop", "a-2", "unhealthy"),
        ] {
            let document = v1::InstanceEvidence {
                team: team.into(),
                instance: instance.into(),
                cause: cause.into(),
                rollout: "ro-4".into(),
                ..v1::InstanceEvidence::default()
            };
            let key = SegmentKey::of_evidence("web", token, number);
            let mut log = store.write_log(&key).unwrap();
            let bytes = document.encode_to_vec();
            log.append(1, 0, LogStream::Stdout, &bytes).unwrap();
            log.finish(1).unwrap();
        }
        let read = |rollout: Option<BTreeSet<u64>>, instance: &str, from: u64| {
            let query = EvidenceQuery {
                fleet: "web".parse().unwrap(),
                team: "store".parse().unwrap(),
                former: vec!["shop".parse().unwrap()],
                instance: instance.into(),
                rollout: rollout.map(|own| ("ro-4".to_owned(), own)),
            };
            let found = query.read(&store, |token| token >= from).unwrap();
            let found = found
                .iter()
                .map(|one| format!("{} {}", one.instance, one.cause));
            found.collect::<Vec<_>>().join(", ")
        };
        assert_eq!(
            read(Some([5, 7].into()), "", 0),
            "a-0 failed, a-1 rolled_back"
        );
        assert_eq!(
            read(None, "a-0", 0),
            "a-0 rolled_back, a-0 failed, a-0 unhealthy"
        );
        assert_eq!(
            read(None, "", 4),
            "a-2 unhealthy, a-1 rolled_back, a-0 failed, a-0 unhealthy"
        );
        assert_eq!(read(None, "", 9), "a-2 unhealthy");
    }
}
