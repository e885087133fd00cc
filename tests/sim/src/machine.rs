//! The real ledger, as simulated members run it, wrapped so that bugs can be planted.

use std::ops::Deref;

use bytes::Bytes;
use oast_coordinator::state_machine::{LedgerMachine, LedgerView};
use oast_ledger::state::{
    AppliedCommand, Command, CommandRequest, HostedAction, Ledger, PlacementChange, RestoreDecision,
};
use oast_model::fleet::VersionRef;
use oast_model::ids::LeaseToken;
use oast_model::principal::{Principal, TeamRole};
use oast_model::resource::Resource;
use oast_model::task::{AttemptOutcome, TaskReport, WorkOutput};
use oast_replication::consensus::machine::{
    CommandPosition, EncodedCommand, StateChanges, StateLoadError, StateMachine, StateRecord,
    StateView, UndecodableCommand,
};
use oast_replication::store::state::AppliedMark;

use crate::bugs::{self, Bug, planted};

/// Tag of the table of remembered requests, first byte of its keys.
const REQUESTS_TAG: u8 = 16;

/// The ledger, with or without a planted bug.
#[derive(Debug)]
pub struct SimMachine(LedgerMachine);

/// Its view.
#[derive(Clone, Debug)]
pub struct SimView(LedgerView);

impl Deref for SimView {
    type Target = Ledger;

    fn deref(&self) -> &Ledger {
        &self.0
    }
}

impl StateView for SimView {
    fn records(&self) -> Box<dyn Iterator<Item = StateRecord> + '_> {
        if planted(Bug::SnapshotWithoutRequests) {
            let kept = |record: &StateRecord| record.0.first() != Some(&REQUESTS_TAG);
            return Box::new(self.0.records().filter(kept));
        }
        StateView::records(&self.0)
    }

    /// The digest that a snapshot of this view announces.
    fn digest(&self) -> [u8; 32] {
        if planted(Bug::SnapshotWithoutRequests) {
            // The planted bug omits the table from the digest as well.
            let mut records = StateView::records(self).map(Ok);
            return SimMachine::load(&mut records).map_or([0; 32], |m| m.exact_digest());
        }
        self.exact_digest()
    }
}

impl SimView {
    /// The digest of all records, regardless of planted bugs.
    pub fn exact_digest(&self) -> [u8; 32] {
        StateView::digest(&self.0)
    }
}

impl SimMachine {
    /// The state before the first command.
    pub fn empty() -> SimMachine {
        SimMachine::load(&mut std::iter::empty()).expect("no records are a good state")
    }

    /// The ledger as it is now.
    pub fn ledger(&self) -> &Ledger {
        self.0.ledger()
    }

    /// The digest of all records, regardless of planted bugs.
    pub fn exact_digest(&self) -> [u8; 32] {
        self.0.digest()
    }

    /// Ends the hold of a restored state outside the log.
    pub fn enforce_restored_state(&mut self, mark: AppliedMark) {
        let at = CommandPosition {
            index: mark.position.index,
            term: mark.position.term,
            ordinal: 0,
            now_ms: mark.now_ms,
        };
        let request = CommandRequest {
            principal: Principal::farm(),
            request_id: None,
            command: Command::DecideRestore(RestoreDecision {
                fleet: None,
                enforces: true,
                matching: [].into(),
                lost: Default::default(),
                unlisted: Vec::new(),
            }),
        };
        self.0.apply(at, request);
    }

    fn live_token(&self, view: &Ledger, ended: LeaseToken) -> Option<(LeaseToken, String)> {
        let task = view
            .tasks()
            .iter()
            .find(|(_, task)| task.attempts.iter().any(|attempt| attempt.token == ended))?;
        let token = task.1.token()?;
        let lease = view.leases().get(&token)?;
        Some((token, lease.worker.to_string()))
    }

    /// Alters the command so that the ledger neglects the order of fleets or a fleet's policy.
    fn apply_policy_bugs(&self, request: &mut CommandRequest) {
        match &mut request.command {
            Command::Report { report, .. } if planted(Bug::UnorderedFleets) => {
                if let TaskReport::Finished(AttemptOutcome::Succeeded(output)) = &mut **report
                    && let WorkOutput::Source(source) = &mut **output
                {
                    for rollout in &mut source.pipeline.rollout {
                        rollout.parallel = true;
                    }
                }
            }
            Command::BeginRollout { fleet, by_hand, .. } if planted(Bug::UncheckedPromotion) => {
                let record = self.ledger().fleets().get(&*fleet);
                if record.is_some_and(|record| record.policy().is_some()) {
                    by_hand.override_reason = Some("planted".to_owned());
                    request.principal.role = TeamRole::Admin;
                }
            }
            Command::ApplyResource { resource, .. } if planted(Bug::RemovedGate) => {
                if let Resource::Fleet(fleet) = &mut **resource
                    && let Some(policy) = &mut fleet.rollout
                {
                    policy.gates.clear();
                }
            }
            _ => {}
        }
    }

    /// Alters the command so that the ledger neglects a ref's old value or a member's confirmation.
    fn apply_store_bugs(&self, command: &mut Command) {
        match command {
            Command::ChangeHosted(change) if planted(Bug::UncheckedPush) => {
                if let HostedAction::Push { updates, .. } = &mut change.action {
                    for (name, update) in updates {
                        let current = self.ledger().hosted_refs(&change.repository, name).next();
                        update.old = current.map(|(_, target)| target.object.clone());
                    }
                }
            }
            Command::PlaceStore(PlacementChange::Advance { members, .. })
                if planted(Bug::UnconfirmedPhase) =>
            {
                members.clear();
            }
            _ => {}
        }
    }

    /// Alters the command as a buggy ledger would.
    fn apply_planted_bugs(&mut self, at: CommandPosition, request: &mut CommandRequest) {
        self.apply_policy_bugs(request);
        self.apply_store_bugs(&mut request.command);
        if planted(Bug::ExpiredRevertTarget)
            && let Command::ExpireVersions { image, .. } = &request.command
            && let Some(record) = self.ledger().images().get(image)
            && let Some(&number) = record.before.values().next()
        {
            let image = image.clone();
            request.command = Command::DeleteVersion {
                version: VersionRef { image, number },
                keep_copies: false,
            };
        }
        if planted(Bug::ExpiredNewest)
            && let Command::ExpireVersions { image, numbers } = &request.command
            && let Some(&number) = numbers.last()
        {
            // A deletion respects channels and fleets, but not the image's rule.
            let image = image.clone();
            request.command = Command::DeleteVersion {
                version: VersionRef { image, number },
                keep_copies: false,
            };
        }
        if planted(Bug::ApplyResetsSize)
            && let Command::ApplyResource { resource, .. } = &request.command
            && let Resource::Fleet(fleet) = &**resource
            && fleet.scale.is_some()
        {
            let mut fixed = fleet.clone();
            fixed.scale = None;
            fixed.sets.iter_mut().for_each(|set| set.reach = None);
            let reset = CommandRequest {
                principal: request.principal.clone(),
                request_id: None,
                command: Command::ApplyResource {
                    resource: Box::new(Resource::Fleet(fixed)),
                    expected: None,
                },
            };
            self.0.apply(at, reset);
        }
        if planted(Bug::NoDedup) {
            request.request_id = None;
        }
        if planted(Bug::StaleTokenAccepted)
            && let Command::Report { token, .. } = &mut request.command
        {
            let view = self.0.view();
            if view.leases().get(token).is_none()
                && let Some((live, worker)) = self.live_token(&view, *token)
            {
                *token = live;
                request.principal = Principal::worker(&worker);
            }
        }
        if planted(Bug::TwoLeases)
            && let Command::GrantLease { task, .. } = &request.command
        {
            let view = self.0.view();
            if let Some(token) = view.tasks().get(task).and_then(|task| task.token()) {
                let reason = "planted".to_owned();
                let end = CommandRequest {
                    principal: Principal::farm(),
                    request_id: None,
                    command: Command::ExpireLease {
                        token,
                        reason: reason.into(),
                    },
                };
                self.0.apply(at, end);
            }
        }
    }
}

impl StateMachine for SimMachine {
    type Command = CommandRequest;
    type Answer = AppliedCommand;
    type View = SimView;

    fn encode(command: &CommandRequest) -> EncodedCommand {
        LedgerMachine::encode(command)
    }

    fn decode(kind: u32, body: &Bytes) -> Result<CommandRequest, UndecodableCommand> {
        LedgerMachine::decode(kind, body)
    }

    fn apply(&mut self, mut at: CommandPosition, mut command: CommandRequest) -> AppliedCommand {
        self.apply_planted_bugs(at, &mut command);
        if planted(Bug::ApplyOrder) && bugs::member() == 2 && at.ordinal > 0 {
            // Stands for any dependence on the applying member; here, the time.
            at.now_ms += u64::from(at.ordinal);
        }
        self.0.apply(at, command)
    }

    fn take_changes(&mut self) -> StateChanges {
        self.0.take_changes()
    }

    fn view(&self) -> SimView {
        SimView(self.0.view())
    }

    fn load(
        records: &mut dyn Iterator<Item = Result<StateRecord, String>>,
    ) -> Result<SimMachine, StateLoadError> {
        LedgerMachine::load(records).map(SimMachine)
    }
}
