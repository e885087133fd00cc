//! Checks that a reserved worker has the artifacts that it reports.
//!
//! A reported artifact becomes part of the run, which its workers and its team may read. Without
//! this check, a team's own worker could obtain another team's tree, layer or disk by its address.

use bytes::Bytes;
use oast_daemon::telemetry::error_chain;
use oast_model::names::WorkerName;
use oast_model::task::AttemptOutcome;
use tracing::warn;

use super::LeaderService;
use super::reports::DecodedReport;

impl LeaderService {
    /// Turns a report without a valid proof into an error of its attempt. Unreserved workers need
    /// none, because they receive the tasks of all teams.
    pub(super) async fn check_possession(
        &self,
        worker: &WorkerName,
        report: &mut DecodedReport,
        proof: &Bytes,
    ) {
        if self.farm.view().reservation(worker.as_str()).is_none() {
            return;
        }
        let (artifacts, token) = (report.artifacts(), report.token());
        if artifacts.is_empty() {
            return;
        }
        let store = self.artifacts.clone();
        let compute = move || store.possession_proof(artifacts, token);
        let problem = match self
            .farm
            .store()
            .run(&self.tasks, "check-possession", compute)
            .await
        {
            Ok(Ok(wanted)) if proof[..] == wanted.as_bytes()[..] => return,
            Ok(Ok(_)) => "its proof is missing or invalid".to_owned(),
            Ok(Err(error)) => error_chain(&error).to_string(),
            Err(lost) => error_chain(&lost).to_string(),
        };
        // Only the log has the cause, because it can describe another team's artifact.
        warn!(worker_id = %worker, lease_token = %token, problem, "Rejected a reserved worker's report.");
        let reason = format!(
            "the reserved worker {worker} did not prove that it has the artifacts that it \
             reported: upgrade it, or see the leader's log"
        );
        report.replace_outcome(AttemptOutcome::errored(reason));
    }
}

#[cfg(test)]
mod tests {
    use oast_daemon::clock::SystemClock;
    use oast_daemon::metrics::MetricsRegistry;
    use oast_daemon::task::TaskRegistry;
    use oast_ledger::state::{Command, VERSION};
    use oast_model::bake::ScanResult;
    use oast_model::codec::Packed as _;
    use oast_model::ids::Seq;
    use oast_model::task::{TaskReport, WorkOutput};
    use oast_model::time::Timestamp;
    use oast_proto::worker::v1 as wire;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::api::tests::Member;
    use crate::leader::LeaderOptions;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_reserved_worker_cannot_report_an_artifact_that_it_knows_only_by_address() {
        let member = Member::start().await;
        for to in 1..=VERSION {
            member.lead(Command::RaiseVersion { to }).await;
        }
        let reserve = Command::ReserveWorker {
            worker: "own".parse().unwrap(),
            teams: ["payments".parse().unwrap()].into(),
        };
        member.lead(reserve).await;
        member.farm.read().await.unwrap();
        let store = &member.artifacts;
        let leader = LeaderService::new(
            member.farm.clone(),
            member.secrets.clone(),
            member.signer.clone(),
            store.clone(),
            TaskRegistry::new(SystemClock::shared(), CancellationToken::new()),
            LeaderOptions::default(),
            &MetricsRegistry::new(),
        );
        let scanned = |text: &str| {
            let scan = ScanResult {
                scanner: "scanners:1".into(),
                report: store.put_bytes(text.as_bytes()).unwrap().blob,
                at: Timestamp::from_millis(1),
                failure: None,
            };
            let output = Box::new(WorkOutput::Scanned(vec![scan]));
            TaskReport::Finished(AttemptOutcome::Succeeded(output))
        };
        let proof = |text, token| {
            let proof = store.possession_proof(scanned(text).artifacts(), Seq::from_u64(token));
            Bytes::copy_from_slice(proof.unwrap().as_bytes())
        };
        for (worker, proof, is_accepted) in [
            ("own", proof("wanted", 7), true),
            ("own", Bytes::new(), false),
            ("own", proof("other", 7), false),
            ("own", proof("wanted", 8), false),
            ("shared", Bytes::new(), true),
        ] {
            let sent = wire::Report {
                token: 7,
                body: scanned("wanted").pack().into(),
                ..wire::Report::default()
            };
            let (mut report, name) = (DecodedReport::read(&sent).unwrap(), worker.parse().unwrap());
            leader.check_possession(&name, &mut report, &proof).await;
            assert_eq!(
                !report.artifacts().is_empty(),
                is_accepted,
                "{worker} {proof:?}"
            );
        }
    }
}
