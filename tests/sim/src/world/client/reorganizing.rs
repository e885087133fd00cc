//! Client requests in farms whose teams are renamed, and pass their objects to another team and back.
//! Unless the fleets are on Azure, the two keep to different regions. All other requests keep using the
//! first names.

use oast_ledger::state::{
    Ciphertext, Command, Reorganization, ScopedKind, SecretScope, StoreSecret,
};
use oast_model::names::TeamName;
use oast_model::resource::Resource;
use oast_model::site::WorkerPlacement;

use super::{TEAMS, manual_decision, team};
use crate::checks::hosted::REPOSITORY;
use crate::checks::regions::region_of;
use crate::plan::Plan;
use crate::queue::{MS, SECOND};
use crate::recipe::name;
use crate::world::World;

/// The seconds of one busy and one quiet phase. Only idle objects can move.
const PERIOD: u64 = 20;
/// The second of a period at which the quiet phase begins.
const QUIET_FROM: u64 = 13;

/// Creates the team that receives the objects of `team-N`. It has its own secret of the same name.
pub(super) fn heir(plan: &Plan, number: u64) -> Vec<Command> {
    let spec = team(&format!("heir-{number}"), None);
    let secret = secret_of(spec.name.clone());
    let (resource, expected) = (Box::new(Resource::Team(spec)), None);
    let commands = [Command::ApplyResource { resource, expected }, secret];
    let commands = commands.into_iter();
    commands.filter(|_| plan.reorganizes()).collect()
}

/// Sets a team's secret. Its ciphertext is the name of its owner.
fn secret_of(team: TeamName) -> Command {
    Command::StoreSecret(Box::new(StoreSecret {
        value: Ciphertext {
            key: "key".to_owned(),
            data: team.to_string(),
            sealed_for: None,
        },
        scope: SecretScope::Team(team),
        name: name("key"),
        branches: None,
        pipelines: None,
        pull_requests: None,
        origin: None,
    }))
}

impl World {
    /// Whether clients leave the teams alone, so that their objects can move.
    pub(super) fn is_quiet(&self) -> bool {
        self.now / SECOND % PERIOD >= QUIET_FROM
    }

    /// The present owner of an object that `team-N` has created.
    fn owner(&self, kind: ScopedKind, number: u64) -> Option<&TeamName> {
        let ledger = self.oracle.ledger();
        ledger.owner_of(kind, &self.plan.key_of(ledger, kind, number))
    }

    /// Fits a command of the usual workload to such a farm.
    pub(super) fn adapt_to_reorganizing(&self, command: &mut Command) {
        match command {
            Command::ApplyResource { resource, .. } => {
                let Resource::Team(spec) = &mut **resource else {
                    return;
                };
                let region = region_of(spec.name.as_str()).filter(|_| self.plan.keeps_regions());
                spec.placement = region.map(|region| WorkerPlacement {
                    regions: vec![name(&format!("region-{region}"))],
                    labels: Vec::new(),
                    workers: Vec::new(),
                });
                if self.healing {
                    self.oracle.ledger().follow_rename(&mut spec.name);
                }
            }
            // A secret without a value would prevent the rename.
            Command::SetSecret { team, .. } => *command = secret_of(team.clone()),
            // Now and then, the former owner still tries.
            Command::SubmitRun(submit) if !(self.now / MS).is_multiple_of(5) => {
                let number = submit.team.as_str().strip_prefix("team-");
                let number = number.and_then(|number| number.parse().ok());
                let owner = number.and_then(|number| self.owner(ScopedKind::Fleet, number));
                if let Some(heir) = owner.filter(|owner| owner.as_str().starts_with("heir-")) {
                    submit.team.clone_from(heir);
                }
            }
            _ => {}
        }
    }

    /// Renames a team, moves an object, or ends work that prevents a move.
    pub(super) fn reorganizing_command(&mut self, client: usize) -> Command {
        let rng = &mut self.clients[client].rng;
        let (number, dice) = (rng.below(TEAMS), rng.below(10));
        let kind = *rng.pick(&[ScopedKind::Fleet, ScopedKind::Image]);
        let ledger = self.oracle.ledger();
        let first: TeamName = name(&format!("team-{number}"));
        let current = ledger.current_team(&first).clone();
        if dice < 2 {
            let to = match current == first {
                true => name(&format!("group-{number}")),
                false => first,
            };
            return Command::Reorganize(Reorganization::Rename { team: current, to });
        }
        if dice < 6 && self.is_quiet() {
            if let Some(decision) = manual_decision(ledger) {
                return decision;
            }
            if let Some(&run) = ledger.runs().keys().next_back() {
                let reason = "it is about to move".to_owned();
                return Command::CancelRun { run, reason };
            }
        }
        let heir: TeamName = name(&format!("heir-{number}"));
        if dice == 9 && number == 0 && self.plan.migrates() {
            let (kind, key) = (ScopedKind::Repository, REPOSITORY.to_owned());
            let is_away = ledger.owner_of(kind, &key) == Some(&heir);
            let to = if is_away { first } else { heir };
            return Command::Reorganize(Reorganization::Move { kind, key, to });
        }
        let fleet = self.owner(ScopedKind::Fleet, number);
        let repository = self.owner(ScopedKind::Repository, number);
        let (kind, to) = match (fleet, repository) {
            (Some(fleet), Some(repository)) if fleet != repository => {
                (ScopedKind::Repository, fleet.clone())
            }
            _ if fleet == Some(&heir) => (kind, first),
            _ => (kind, heir),
        };
        let key = self.plan.key_of(ledger, kind, number);
        Command::Reorganize(Reorganization::Move { kind, key, to })
    }
}
