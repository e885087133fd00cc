//! What the lost farm created after the restored state, and only the providers know.
//!
//! An unknown fleet that an operator has kept holds its name, its domains and its images until its team
//! declares it again. It then starts in the state `kept`.

use std::collections::BTreeSet;

use oast_model::fleet::{ProviderInventory, UnknownFleet};
use oast_model::ids::{ExecutionId, Seq};
use oast_model::names::{FleetName, TeamName, WorkerName};
use oast_model::resource::{FleetSpec, ProviderKind};
use oast_model::site::is_named_by;

use super::FleetRestore;
use crate::state::{CommandRejection, ForeignPosition, Ledger};

/// A worker's listing of a provider.
#[derive(Clone, Debug)]
pub struct InventoryAnswer {
    /// Who was asked.
    pub worker: WorkerName,
    /// What it listed.
    pub provider: ProviderKind,
    /// The listing, or why there is none.
    pub result: Result<ProviderInventory, String>,
}

impl Ledger {
    /// What the providers have and the ledger has lost. A worker speaks only for the teams that it works
    /// for, and a kept fleet stays until such a worker misses it.
    pub fn lost_resources(&self, answers: &[InventoryAnswer]) -> ProviderInventory {
        let mut unlisted = self.farm().unknown_fleets.clone();
        let mut lost = ProviderInventory::default();
        for answer in answers {
            let Ok(inventory) = &answer.result else {
                continue;
            };
            let speaks_for =
                |team: &TeamName| self.works_for(answer.worker.as_str(), self.current_team(team));
            unlisted
                .retain(|_, fleet| fleet.provider != answer.provider || !speaks_for(&fleet.team));
            for (name, fleet) in &inventory.unknown {
                if speaks_for(&fleet.team) && self.is_lost_fleet(name, fleet) {
                    lost.unknown.insert(name.clone(), fleet.clone());
                }
            }
            for (name, ids) in &inventory.executions {
                let fleet = self.fleets.get(name);
                if fleet.is_some_and(|fleet| speaks_for(&fleet.spec.team)) {
                    for id in ids.iter().filter(|id| self.is_lost_execution(name, **id)) {
                        lost.executions.entry(name.clone()).or_default().insert(*id);
                    }
                }
            }
        }
        lost.unknown.extend(unlisted);
        lost
    }

    /// Why [`Ledger::lost_resources`] may be incomplete.
    pub fn listing_problems(&self, answers: &[InventoryAnswer]) -> Vec<String> {
        if answers.is_empty() {
            return vec!["no worker with a provider is connected".to_owned()];
        }
        let unasked = self.fleets.iter().filter_map(|(_, fleet)| {
            let (provider, team) = (fleet.spec.provider, &fleet.spec.team);
            let mut asked = answers
                .iter()
                .filter(|one| one.provider == provider)
                .peekable();
            let problem = format!(
                "no worker with the provider {} is connected",
                provider.as_str()
            );
            if asked.peek().is_none() {
                return Some(problem);
            }
            let is_listed = asked.any(|one| self.works_for(one.worker.as_str(), team));
            (!is_listed).then(|| format!("{problem} for team {team}"))
        });
        let unasked: BTreeSet<String> = unasked.collect();
        let failed = answers.iter().filter_map(|answer| {
            let (worker, provider) = (&answer.worker, answer.provider.as_str());
            let reason = answer.result.as_ref().err()?;
            Some(format!(
                "worker {worker} cannot list the provider {provider}: {reason}"
            ))
        });
        let taken: BTreeSet<String> = answers
            .iter()
            .flat_map(|one| self.taken_names(one))
            .collect();
        unasked.into_iter().chain(failed).chain(taken).collect()
    }

    /// Describes the listed fleets that cannot be kept, because another team has declared their names.
    fn taken_names(&self, answer: &InventoryAnswer) -> impl Iterator<Item = String> {
        let listed = answer
            .result
            .iter()
            .flat_map(|inventory| &inventory.unknown);
        listed.filter_map(|(name, listed)| {
            let (owner, holder) = (self.current_team(&listed.team), &self.fleets.get(name)?.spec.team);
            (owner != holder && self.works_for(answer.worker.as_str(), owner)).then(|| format!(
                "fleet {name} runs for team {owner}, but team {holder} has declared that name, and its first rollout would replace the instances (before that, `oast resource delete fleet {name} --team {holder}` frees the name and leaves them)"
            ))
        })
    }

    /// Names the workers that a held farm waits for. The ledger does not know their providers, so each
    /// may be the only one that sees a lost fleet. The machines of a worker fleet come and go.
    pub fn absent_workers(&self, connected: &BTreeSet<WorkerName>) -> Vec<String> {
        if !self.awaits_decision() {
            return Vec::new();
        }
        let is_machine = |worker: &WorkerName| {
            self.fleets.iter().any(|(name, fleet)| {
                fleet.spec.workers.is_some() && is_named_by(worker.as_str(), name.as_str())
            })
        };
        let absent = self.workers.keys().filter(|worker| {
            !connected.contains(*worker) && !self.removed.contains(*worker) && !is_machine(worker)
        });
        absent.map(|worker| format!(
            "worker {worker} is not connected (if it is gone for good, run `oast operator worker remove {worker}`)"
        )).collect()
    }

    /// Refuses to end the hold while a listing or a worker is missing: expiry and collection would
    /// delete the images of a fleet that was not seen.
    pub fn check_inventory(&self, problems: &[String]) -> Result<(), CommandRejection> {
        match problems.first().filter(|_| self.awaits_decision()) {
            Some(problem) => Err(CommandRejection::WrongState(format!(
                "the farm stays on hold, because {problem}: fix that, decide for one fleet by its name, or pass --allow-missing if no fleet was created after the restored state"
            ))),
            None => Ok(()),
        }
    }

    /// The providers at which a new fleet could take over a missed one after this decision. A hold that
    /// ends with problems leaves out each provider that lacks a listing, until a later decision has one.
    pub fn providers_left_out(
        &self,
        answers: &[InventoryAnswer],
        problems: &[String],
    ) -> Vec<ProviderKind> {
        let mut providers = match self.awaits_decision() && !problems.is_empty() {
            true => vec![ProviderKind::Local, ProviderKind::Azure],
            false => self.farm().unlisted_providers.clone(),
        };
        providers.retain(|provider| {
            let mut asked = answers
                .iter()
                .filter(|one| one.provider == *provider)
                .peekable();
            asked.peek().is_none() || asked.any(|one| one.result.is_err())
        });
        providers
    }

    /// Whether the ledger knows nothing of a listed fleet's instances, even if it is declared again.
    pub(super) fn is_lost_fleet(&self, name: &FleetName, listed: &UnknownFleet) -> bool {
        self.fleets.get(name).is_none_or(|fleet| {
            fleet.is_untouched()
                && listed.instances > 0
                && fleet.spec.team == *self.current_team(&listed.team)
        })
    }

    /// Whether a lost farm began this execution, and nothing removes its instance yet.
    pub(super) fn is_lost_execution(&self, fleet: &FleetName, id: ExecutionId) -> bool {
        let fleet = self.fleets.get(fleet);
        fleet.is_some_and(|fleet| !fleet.commands.lost.contains(&id))
            && matches!(
                self.check_position(id.0),
                Err(ForeignPosition::AnotherEpoch { .. })
            )
    }

    /// The unknown fleets that an operator has kept, each with its team's present name.
    pub(crate) fn unknown_fleets(
        &self,
    ) -> impl Iterator<Item = (&FleetName, &TeamName, &UnknownFleet)> {
        let all = self.farm().unknown_fleets.iter();
        all.map(|(name, fleet)| (name, self.current_team(&fleet.team), fleet))
    }

    /// Refuses a new fleet while it could take the name, and so the instances, of another team's lost one.
    pub(crate) fn check_lost_names(&self, spec: &FleetSpec) -> Result<(), CommandRejection> {
        let (name, old) = (&spec.name, self.fleets.get(&spec.name));
        if self.farm().unlisted_providers.contains(&spec.provider)
            && old.is_none_or(|old| old.spec.provider != spec.provider)
        {
            return Err(CommandRejection::WrongState(format!(
                "fleet `{name}` could take over a running one, because the provider {} has not been listed since the restore: start a worker with that provider, and run `oast operator reconcile`",
                spec.provider.as_str()
            )));
        }
        if !self.awaits_decision() || old.is_some() {
            return Ok(());
        }
        Err(CommandRejection::WrongState(format!(
            "fleet `{name}` is not in the restored state: declare it after `oast operator reconcile`"
        )))
    }

    /// Leaves the instances of a fleet that was just declared alone, if the lost farm had it.
    pub(crate) fn keep_if_unknown(&mut self, name: &FleetName, seq: Seq) {
        if self.farm_mut().unknown_fleets.remove(name).is_some() {
            self.keep_declared_fleet(name, seq);
        }
    }

    pub(super) fn keep_declared_fleet(&mut self, name: &FleetName, seq: Seq) {
        let fleet = self.fleets.get_mut(name).expect("it is declared");
        fleet.changed = seq;
        fleet.restore = Some(FleetRestore::Kept { since: seq });
        fleet.restore_decided = Some(seq);
    }
}
