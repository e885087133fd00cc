//! Client requests in farms whose teams have a second fleet: policies, promotions and overrides.

use oast_ledger::state::{ByHand, Command, ScopedKind, SubmitRun};
use oast_model::fleet::VersionRef;
use oast_model::names::{FleetName, RepositoryName, TeamName};
use oast_model::pipeline::{ApprovalGate, ApprovalTime, OnFailure, RolloutGate, RolloutStrategy};
use oast_model::principal::TeamRole;
use oast_model::resource::{
    AcceptedSources, FleetPolicy, PrecedingFleet, RepositorySpec, Resource,
};
use oast_model::task::RunOrigin;
use oast_model::units::{CountOrPercent, TimeSpan};

use super::{TEAMS, fleet, repository};
use crate::plan::Plan;
use crate::recipe::{Recipe, name};
use crate::remote::BRANCH;
use crate::rng::Rng;
use crate::world::World;

/// Declares a team's second fleet, usually with a random policy.
pub(super) fn declare_production(rng: &mut Rng, plan: &Plan, number: u64) -> Command {
    let mut resource = fleet(plan, number, 2, 1_000);
    if let Resource::Fleet(spec) = &mut resource {
        let first = std::mem::replace(&mut spec.name, name(&plan.production_of(number)));
        spec.listen = Some(([127, 0, 0, 1], 8100 + number as u16).into());
        spec.channel.channel = name("stable");
        let repositories = [name(&plan.name_of("repository", number)), fork_name(number)];
        spec.rollout = rng
            .chance(850)
            .then(|| Box::new(policy(rng, first, &repositories)));
    }
    Command::ApplyResource {
        resource: Box::new(resource),
        expected: None,
    }
}

fn fork_name(number: u64) -> RepositoryName {
    name(&format!("fork-{number}"))
}

fn fork_url(number: u64) -> String {
    format!("http://127.0.0.1/git/fork-{number}.git")
}

/// A team's second Repository, which has the same branch and publishes the same image.
pub(super) fn fork(plan: &Plan, number: u64) -> Resource {
    match repository(plan, number, BRANCH) {
        Resource::Repository(spec) => Resource::Repository(RepositorySpec {
            name: fork_name(number),
            url: fork_url(number),
            ..spec
        }),
        other => other,
    }
}

/// Makes a submission run a commit of the team's second Repository.
pub(super) fn submit_from_fork(submit: &mut SubmitRun, number: u64, recipe: Recipe) {
    // Schedules are left to the first Repository.
    let recipe = Recipe {
        cron: false,
        ..recipe
    };
    submit.repository = Some(fork_name(number));
    submit.origin = RunOrigin::Git {
        url: fork_url(number),
        branch: BRANCH.to_owned(),
        commit: format!("{}-fork", recipe.text()),
        before: None,
        credentials: None,
        reference: Default::default(),
    };
}

pub(super) fn policy(
    rng: &mut Rng,
    first: FleetName,
    repositories: &[RepositoryName],
) -> FleetPolicy {
    let after = rng.chance(500).then(|| PrecedingFleet {
        fleet: first,
        duration: TimeSpan::from_secs(rng.below(3)),
    });
    let sources = rng.chance(400).then(|| AcceptedSources {
        repositories: repositories
            .iter()
            .filter(|_| rng.chance(400))
            .cloned()
            .collect(),
        branches: vec![(*rng.pick(&[BRANCH, BRANCH, "release"])).to_owned()],
        uploads: after.is_none() && rng.chance(600),
    });
    let approval = RolloutGate::Approval(ApprovalGate {
        people: 1,
        by_others: true,
        when: *rng.pick(&[ApprovalTime::Before, ApprovalTime::After]),
    });
    FleetPolicy {
        strategy: RolloutStrategy {
            batch: CountOrPercent::Percent(50),
            soak: TimeSpan::from_millis(400),
            healthy_deadline: TimeSpan::from_secs(3),
            ..RolloutStrategy::default()
        },
        gates: rng.chance(400).then_some(approval).into_iter().collect(),
        on_failure: *rng.pick(&[OnFailure::Rollback, OnFailure::Pause]),
        after,
        sources,
    }
}

impl World {
    /// Changes the policy of a second fleet, or tries one of the ways to get a version there.
    pub fn promotion_command(&mut self, client: usize) -> (TeamRole, Command) {
        let (ledger, plan) = (self.oracle.ledger(), &self.plan);
        let rng = &mut self.clients[client].rng;
        let role = *rng.pick(&[TeamRole::Operator, TeamRole::Admin, TeamRole::Admin]);
        let number = rng.below(TEAMS);
        let team: TeamName = name(&format!("team-{number}"));
        let own = ledger.versions().iter().filter(|(_, one)| one.team == team);
        let versions: Vec<&VersionRef> = own.map(|(version, _)| version).collect();
        if versions.is_empty() || rng.chance(200) {
            return (role, declare_production(rng, plan, number));
        }
        let first = plan.key_of(ledger, ScopedKind::Fleet, number);
        let first = ledger.fleets().get(first.as_str());
        let version = match first.and_then(|first| ledger.promotable(first)) {
            Some(proven) if rng.chance(500) => proven.clone(),
            _ => (*rng.pick(&versions)).clone(),
        };
        let production = ledger.key_for(ScopedKind::Fleet, &team, &plan.production_of(number));
        let command = match rng.chance(300) {
            true => Command::MoveChannel {
                image: version.image,
                channel: name("stable"),
                number: Some(version.number),
                pinned: false,
            },
            false => Command::BeginRollout {
                fleet: name(&production),
                version: Some(version),
                by_hand: ByHand {
                    again: rng.chance(300),
                    // Calling it a rollback must not evade the policy.
                    rollback: rng.chance(200),
                    override_reason: rng.chance(200).then(|| "an outage".to_owned()),
                    ..ByHand::default()
                },
            },
        };
        (role, command)
    }
}
