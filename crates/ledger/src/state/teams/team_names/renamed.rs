//! Replaces the former names of teams in a request. It may have been written before the rename.

use std::collections::BTreeSet;

use oast_model::names::TeamName;

use crate::state::teams::reorganize::refile_value;
use crate::state::{
    AudienceChange, Command, CommandRejection, CommandRequest, HostedAction, Ledger, ScopedKind,
    SubmitRun,
};

impl Ledger {
    /// Makes the caller and the command name each team as it is called now.
    pub(super) fn follow_reorganizations(
        &self,
        request: &mut CommandRequest,
    ) -> Result<(), CommandRejection> {
        let who = &mut request.principal;
        let more = who.more.iter_mut().filter_map(|grant| grant.team.as_mut());
        for team in who.team.iter_mut().chain(more) {
            self.follow_rename(team);
        }
        match &mut request.command {
            Command::SubmitRun(submit) => return self.follow_in_submission(submit),
            Command::StartRun { submit, .. } => return self.follow_in_submission(submit),
            Command::RetryRun(retry) => return self.follow_in_submission(&mut retry.submit),
            Command::CreateToken {
                team: Some(team), ..
            }
            | Command::SetSecret { team, .. }
            | Command::DeleteSecret { team, .. }
            | Command::FireCron { team, .. } => self.follow_rename(team),
            Command::StoreSecret(secret) => {
                if let Some(current) = self.renamed_to(secret.team().as_str()) {
                    refile_value(&mut secret.scope, &mut secret.value, current);
                }
            }
            Command::ChangeMember(change) => self.follow_rename(&mut change.team),
            Command::ReserveWorker { teams, .. } => self.follow_in_set(teams),
            Command::ShareImage {
                change: AudienceChange::Grant(named) | AudienceChange::Withdraw(named),
                ..
            } => self.follow_in_set(&mut named.teams),
            Command::ChangeHosted(change) => {
                if let HostedAction::Begin { team, .. } = &mut change.action {
                    self.follow_rename(team);
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn follow_in_set(&self, teams: &mut BTreeSet<TeamName>) {
        let current = teams.iter().map(|team| self.current_team(team).clone());
        *teams = current.collect();
    }

    /// A retry names the Repository of its first run, which may have left the team since.
    fn follow_in_submission(&self, submit: &mut SubmitRun) -> Result<(), CommandRejection> {
        self.follow_rename(&mut submit.team);
        let key = submit.repository.as_ref();
        let notice = key
            .and_then(|key| self.move_notice(ScopedKind::Repository, key.as_str(), &submit.team));
        notice.map_or(Ok(()), |notice| Err(CommandRejection::Forbidden(notice)))
    }
}
