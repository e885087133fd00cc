//! What the lost farm created after the restored state, and only the providers know.
//!
//! An unknown fleet that an operator has kept holds its name, its domains and its images until its team
//! declares it again. It then starts in the state `kept`.

use std::collections::{BTreeMap, BTreeSet};

use oast_model::fleet::{ProviderInventory, UnknownFleet};
use oast_model::ids::{ExecutionId, Seq};
use oast_model::names::{FleetName, TeamName, WorkerName};
use oast_model::resource::{FleetSpec, ProviderKind};
use oast_model::site::is_named_by;

use super::{FleetRestore, RestoreDecision};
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

/// A provider that has not been listed since a restore: for one team, or else for all.
pub type MissingListing = (ProviderKind, Option<TeamName>);

impl Ledger {
    /// What the providers have and the ledger has lost. Any worker can reserve a free name. Otherwise it
    /// speaks only for the teams that it works for, and a kept fleet stays until such a worker misses it.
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
                let is_free = !self.fleets.contains(name) && !lost.unknown.contains_key(name);
                if (is_free || speaks_for(&fleet.team)) && self.is_lost_fleet(name, fleet) {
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
                "fleet {name} runs for team {owner}, but team {holder} has declared that name (`oast resource delete fleet {name} --team {holder}` frees it, and leaves the instances)"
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

    /// The listings that are still missing after a decision with these answers. Even a decision without
    /// problems may lack some: the ledger does not know the workers that joined after the restored state.
    pub fn missing_listings(&self, answers: &[InventoryAnswer]) -> Vec<MissingListing> {
        let mut missing = match self.awaits_decision() {
            true => vec![(ProviderKind::Local, None), (ProviderKind::Azure, None)],
            false => self.farm().missing_listings.clone(),
        };
        for answer in answers.iter().filter(|answer| answer.result.is_ok()) {
            let provider = answer.provider;
            if let Some(index) = missing.iter().position(|one| *one == (provider, None)) {
                missing.remove(index);
                missing.extend(self.teams.keys().map(|team| (provider, Some(team.clone()))));
            }
            missing.retain(|one| !self.can_supply(&answer.worker, provider, one));
        }
        missing
    }

    /// Whether the farm has left its hold without this worker's listing, or an equivalent one.
    pub fn awaits_listing(&self, worker: &WorkerName, provider: ProviderKind) -> bool {
        let mut missing = self.farm().missing_listings.iter();
        !self.awaits_decision() && missing.any(|one| self.can_supply(worker, provider, one))
    }

    /// Completes the farm's decision with listings that came after it. It only reserves fleets.
    pub fn late_decision(&self, answers: &[InventoryAnswer]) -> Option<RestoreDecision> {
        let unlisted = self.missing_listings(answers);
        let is_new = !self.awaits_decision() && unlisted != self.farm().missing_listings;
        is_new.then(|| RestoreDecision {
            fleet: None,
            enforces: false,
            matching: BTreeMap::new(),
            lost: ProviderInventory {
                executions: BTreeMap::new(),
                ..self.lost_resources(answers)
            },
            unlisted,
        })
    }

    fn can_supply(
        &self,
        worker: &WorkerName,
        provider: ProviderKind,
        (wanted, team): &MissingListing,
    ) -> bool {
        let works_for = |team: &TeamName| self.works_for(worker.as_str(), self.current_team(team));
        *wanted == provider && team.as_ref().is_none_or(works_for)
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
    pub fn unknown_fleets(&self) -> impl Iterator<Item = (&FleetName, &TeamName, &UnknownFleet)> {
        let all = self.farm().unknown_fleets.iter();
        all.map(|(name, fleet)| (name, self.current_team(&fleet.team), fleet))
    }

    /// Refuses a new fleet or domain while it could be that of another team's lost fleet.
    pub(crate) fn check_lost_names(&self, spec: &FleetSpec) -> Result<(), CommandRejection> {
        let (name, team, old) = (&spec.name, &spec.team, self.fleets.get(&spec.name));
        let takes_more = old.is_none_or(|old| {
            let is_new = |domain: &String| !old.spec.domains.contains(domain);
            old.spec.provider != spec.provider || spec.domains.iter().any(is_new)
        });
        let is_own = |(provider, of): &MissingListing| {
            *provider == spec.provider && of.as_ref().is_none_or(|of| self.current_team(of) == team)
        };
        if takes_more && self.farm().missing_listings.iter().any(is_own) {
            return Err(CommandRejection::WrongState(format!(
                "fleet `{name}` could take the name or a domain of a running one, because the provider {} has not been listed for team {team} since the restore: try again once the team has a connected worker that reaches it",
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
