//! The sites of workers, and the placements that leases must respect.
//!
//! ```text
//! a worker starts: no site --LocateWorker--> its site --it starts again--> no site
//! ```
//!
//! A worker without a site meets no placement, so a restart in another region never benefits from the
//! earlier record. See docs/design/scheduling.md#placement.

use oast_model::ids::LeaseToken;
use oast_model::names::{TeamName, WorkerName};
use oast_model::pipeline::Pipeline;
use oast_model::site::{PlacementRule, WorkerPlacement, WorkerSite, is_named_by};
use oast_model::task::Task;

use crate::state::{CommandRejection, CommandReply, Ledger};

impl Ledger {
    /// The site of a worker's newest incarnation, once the leader has recorded it.
    pub fn site_of(&self, worker: &str) -> Option<&WorkerSite> {
        self.sites.get(worker)
    }

    /// What a team requires of every worker that works for it.
    pub fn team_placement(&self, team: &TeamName) -> PlacementRule {
        PlacementRule::ANYWHERE.narrowed(self.declared_placement(team))
    }

    fn declared_placement(&self, team: &TeamName) -> Option<&WorkerPlacement> {
        self.teams.get(team)?.spec.placement.as_ref()
    }

    /// What a task's team and pipeline require of its worker.
    pub fn placement_of(&self, task: &Task) -> PlacementRule {
        let pipeline = self.pipeline_of(task);
        let own = pipeline.and_then(|pipeline| pipeline.placement.as_ref());
        self.team_placement(&task.team).narrowed(own)
    }

    /// Whether a worker's recorded site meets a team's placement. Each turn of the leader asks for
    /// every fleet and worker, so this builds no rule.
    pub(super) fn is_placed(&self, worker: &str, team: &TeamName) -> bool {
        self.declared_placement(team).is_none_or(|placement| {
            self.site_of(worker)
                .is_some_and(|site| placement.admits(worker, site))
        })
    }

    /// Whether a team's placement would take a machine of a fleet, under this name, for a worker that
    /// is not of that fleet.
    pub(super) fn lists_as_other_worker(&self, fleet: &str, worker: &str) -> bool {
        let teams = self.teams.iter();
        let placements = teams.filter_map(|(_, team)| team.spec.placement.as_ref());
        let mut entries = placements.flat_map(|placement| &placement.workers);
        entries
            .any(|entry| is_named_by(worker, entry.as_str()) && !is_named_by(entry.as_str(), fleet))
    }

    /// Whether a live lease is outside its task's placement, which changed after the grant.
    pub fn is_misplaced(&self, token: LeaseToken) -> bool {
        self.leases.get(&token).is_some_and(|lease| {
            let task = self.tasks.get(&lease.task);
            task.is_some_and(|task| check_placement(self, &lease.worker, task).is_err())
        })
    }
}

/// Records the site of a worker's newest incarnation.
pub(crate) fn record_worker_site(
    ledger: &mut Ledger,
    worker: WorkerName,
    incarnation: u64,
    site: WorkerSite,
) -> Result<CommandReply, CommandRejection> {
    if ledger.workers.get(&worker) != Some(&incarnation) {
        return Err(CommandRejection::WrongState(format!(
            "incarnation {incarnation} of worker `{worker}` is not the latest one"
        )));
    }
    if ledger.sites.get(&worker) == Some(&site) {
        return Ok(CommandReply::Unchanged);
    }
    ledger.sites.insert(worker, site);
    Ok(CommandReply::Done)
}

/// Rejects a lease for a worker outside the task's placement.
pub(super) fn check_placement(
    ledger: &Ledger,
    worker: &WorkerName,
    task: &Task,
) -> Result<(), CommandRejection> {
    let rule = ledger.placement_of(task);
    let site = ledger.site_of(worker.as_str());
    match rule.is_anywhere() || site.is_some_and(|site| rule.admits(worker.as_str(), site)) {
        true => Ok(()),
        false => Err(CommandRejection::Forbidden(format!(
            "worker `{worker}` does not meet the placement rule of task {}, which requires {rule}",
            task.id
        ))),
    }
}

/// Why no worker could ever run all tasks of a team's pipeline.
pub(crate) fn placement_conflict(
    ledger: &Ledger,
    team: &TeamName,
    pipeline: &Pipeline,
) -> Option<String> {
    let of_team = ledger.team_placement(team);
    let rule = of_team.clone().narrowed(pipeline.placement.as_ref());
    if rule.is_contradictory() {
        return Some(format!(
            "the pipeline's `placement` can only narrow that of team `{team}`, which requires {of_team}: list one of the team's regions"
        ));
    }
    let mut regions = pipeline.publish.regions.iter();
    let region = regions.find(|region| !rule.allows_region(region.as_str()))?;
    Some(format!(
        "publishing to region `{region}` needs a worker there, but the placement requires {rule}: change `publish.regions` or the placement"
    ))
}
