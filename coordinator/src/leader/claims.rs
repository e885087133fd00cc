//! Tracks which lease is building which layer, so that concurrent bakes build a shared layer once.
//!
//! ```text
//! claim(key) -> free: granted until the step finishes or the lease ends
//!            -> held by another live lease: retry later
//! ```
//!
//! Claims live in the leader's memory, because losing them only costs time: the ledger keeps one
//! result even if a step runs twice. A lease builds one layer at a time in each stage, and a step
//! with a claim waits for no other claim, so deadlock is impossible.

use std::collections::BTreeMap;

use oast_ledger::state::Ledger;
use oast_model::digest::Digest;
use oast_model::ids::LeaseToken;
use oast_model::names::WorkerName;
use oast_model::pipeline::StageName;
use oast_model::task::StepRecord;

/// A step in progress.
#[derive(Clone, Copy, Debug)]
struct StepClaim {
    key: Digest,
    step: u16,
}

/// Claims by lease and stage.
#[derive(Debug, Default)]
pub(super) struct StepClaims(BTreeMap<(LeaseToken, Option<StageName>), StepClaim>);

impl StepClaims {
    /// Claims a layer for a lease, or returns the current holder. An ended lease gets neither,
    /// because its work is stopped separately.
    pub(super) fn claim(
        &mut self,
        ledger: &Ledger,
        key: Digest,
        token: LeaseToken,
        step: u16,
    ) -> Option<WorkerName> {
        self.0
            .retain(|(token, _), claim| open_step(ledger, *token, claim.step).is_some());
        let mut others = self.0.iter().filter(|((other, _), _)| *other != token);
        if let Some(((other, _), _)) = others.find(|(_, claim)| claim.key == key) {
            let lease = ledger.leases().get(other);
            return lease.map(|lease| lease.worker.clone());
        }
        if let Some(record) = open_step(ledger, token, step) {
            self.0
                .insert((token, record.stage.clone()), StepClaim { key, step });
        }
        None
    }
}

/// The step, if the lease is live and the step is unfinished.
fn open_step(ledger: &Ledger, token: LeaseToken, step: u16) -> Option<&StepRecord> {
    let task = ledger.tasks().get(&ledger.leases().get(&token)?.task)?;
    let record = task.steps.get(usize::from(step));
    record.filter(|record| record.layer().is_none())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use oast_ledger::state::{Command, CommandReply, CommandRequest, SubmitRun};
    use oast_model::bake::CachedLayer;
    use oast_model::ids::RunId;
    use oast_model::pipeline::parse_pipeline;
    use oast_model::principal::Principal;
    use oast_model::resource::{Resource, TeamSpec};
    use oast_model::task::{AttemptOutcome, RunOrigin, SourceOutput, TaskReport, WorkOutput};
    use oast_model::time::Timestamp;

    use super::*;

    const PIPELINE: &str = "apiVersion: oast/v1\nname: web\nteam: shop\ntriggers: [{ git: {} }]\nbake:\n  from: debian-12\n  steps:\n    - run: first\npublish: { image: web, channel: candidate }\n";

    struct Farm {
        ledger: Ledger,
        now: u64,
    }

    impl Farm {
        fn new() -> Farm {
            let mut farm = Farm {
                ledger: Ledger::new(),
                now: 1_000_000,
            };
            farm.does(Command::InitFarm {
                name: "test".into(),
                admin: "a".into(),
                worker: "w".into(),
            });
            let team = TeamSpec::new("shop".parse().expect("a name"));
            farm.does(Command::ApplyResource {
                resource: Box::new(Resource::Team(team)),
                expected: None,
            });
            for worker in ["w1", "w2"] {
                farm.does(Command::BeginIncarnation {
                    worker: worker.parse().expect("a name"),
                    incarnation: 1,
                });
            }
            farm
        }

        fn by(&mut self, principal: Principal, command: Command) -> CommandReply {
            self.now += 1;
            let request = CommandRequest {
                principal,
                request_id: None,
                command,
            };
            let applied = self.ledger.apply(Timestamp::from_millis(self.now), request);
            applied.result.expect("allowed")
        }

        fn does(&mut self, command: Command) -> CommandReply {
            self.by(Principal::farm(), command)
        }

        fn says(&mut self, worker: &str, token: LeaseToken, report: TaskReport) {
            let report = Command::Report {
                token,
                report: Box::new(report),
            };
            self.by(Principal::worker(worker), report);
        }

        fn lease(&mut self, run: RunId, worker: &str) -> LeaseToken {
            let tasks = &self.ledger.runs().get(&run).expect("open").tasks;
            let grant = Command::GrantLease {
                task: *tasks.last().expect("a task"),
                worker: worker.parse().expect("a name"),
                incarnation: 1,
            };
            match self.does(grant) {
                CommandReply::Lease(token) => token,
                other => panic!("{other:?}"),
            }
        }

        /// The lease of a run's bake.
        fn bake(&mut self, worker: &str) -> LeaseToken {
            let submit = SubmitRun {
                team: "shop".parse().expect("a name"),
                repository: None,
                origin: RunOrigin::Upload {
                    tree: Digest::of(b"tree"),
                    commit: None,
                    dirty: false,
                },
                path: "oast.yaml".into(),
                cause: "test".into(),
                inputs: BTreeMap::new(),
                priority: None,
                no_cache: false,
                trace: None,
            };
            let CommandReply::Run(run) = self.does(Command::SubmitRun(submit)) else {
                panic!("no run")
            };
            let token = self.lease(run, worker);
            let source = SourceOutput {
                tree: Digest::of(b"tree"),
                pipeline: parse_pipeline("oast.yaml", PIPELINE).value.expect("good"),
                subject: None,
                author: None,
                doubts: Vec::new(),
                ineffective: Vec::new(),
                history: None,
            };
            let read = AttemptOutcome::Succeeded(Box::new(WorkOutput::Source(Box::new(source))));
            self.says(worker, token, TaskReport::Finished(read));
            self.lease(run, worker)
        }

        fn done(&mut self, worker: &str, token: LeaseToken, key: Digest) {
            let layer = CachedLayer {
                key,
                parent: None,
                below: None,
                manifest: key,
                size: 1,
                title: "base".into(),
                worker: worker.parse().expect("a name"),
                made_at: Timestamp::from_millis(1),
            };
            let done = TaskReport::StepFinished {
                step: 0,
                layer,
                cached: false,
                took_ms: 1,
            };
            self.says(worker, token, done);
        }
    }

    #[test]
    fn a_lease_holds_its_claim_on_a_layer_until_the_step_or_the_lease_ends() {
        let mut farm = Farm::new();
        let (one, other) = (farm.bake("w1"), farm.bake("w2"));
        let (base, first) = (Digest::of(b"base"), Digest::of(b"first"));
        let mut claims = StepClaims::default();
        let mut claim = |farm: &Farm, key, token, step| {
            let maker = claims.claim(&farm.ledger, key, token, step);
            maker.map(|worker| worker.to_string())
        };
        assert_eq!(claim(&farm, base, one, 0), None);
        assert_eq!(claim(&farm, base, one, 0), None, "asked again");
        assert_eq!(claim(&farm, base, other, 0).as_deref(), Some("w1"));
        assert_eq!(claim(&farm, first, other, 1), None, "another layer");
        farm.done("w1", one, base);
        assert_eq!(claim(&farm, base, other, 0), None, "its step is done");
        // One at a time: the base is no longer what it makes.
        assert_eq!(claim(&farm, first, one, 1), None);
        assert_eq!(claim(&farm, first, other, 1).as_deref(), Some("w1"));
        farm.does(Command::ExpireLease {
            token: one,
            reason: "silent".into(),
        });
        assert_eq!(claim(&farm, first, other, 1), None, "its lease is over");
        let gone = one;
        assert_eq!(claim(&farm, first, gone, 1).as_deref(), Some("w2"));
        farm.done("w2", other, base);
        // A lease that is over takes nothing.
        assert_eq!(claim(&farm, Digest::of(b"third"), gone, 1), None);
        assert_eq!(claim(&farm, Digest::of(b"third"), other, 1), None);
    }
}
