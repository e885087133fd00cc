//! Tries a command without applying it, so that a client offers only what the ledger accepts.

use oast_model::principal::Principal;
use oast_model::time::Timestamp;

use super::derived::DerivedIndexes;
use super::{ApplyContext, Command, CommandRejection, CommandReply, CommandRequest, Ledger};

impl Ledger {
    /// The answer that this principal would get for the command now. The command runs on a copy,
    /// through the same code as a committed one, so no rule is stated twice.
    pub fn dry_run(
        &self,
        now: Timestamp,
        principal: &Principal,
        command: Command,
    ) -> Result<CommandReply, CommandRejection> {
        self.trial_copy().try_command(now, principal, command)
    }

    /// As [`Ledger::dry_run`], for commands that each meet the changes of those before them.
    pub fn dry_run_all(
        &self,
        now: Timestamp,
        principal: &Principal,
        commands: Vec<Command>,
    ) -> Vec<Result<CommandReply, CommandRejection>> {
        let mut copy = self.trial_copy();
        commands
            .into_iter()
            .map(|command| copy.try_command(now, principal, command))
            .collect()
    }

    fn trial_copy(&self) -> Ledger {
        let mut copy = self.clone();
        copy.known = DerivedIndexes::for_dry_run(self);
        copy
    }

    fn try_command(
        &mut self,
        now: Timestamp,
        principal: &Principal,
        command: Command,
    ) -> Result<CommandReply, CommandRejection> {
        let seq = self.seq().next();
        self.farm_mut().seq = seq;
        let request = CommandRequest {
            principal: principal.clone(),
            request_id: None,
            command,
        };
        self.apply_new(&ApplyContext::new(self, now, seq), request)
    }
}
