//! A user who does to two fleets, at any moment, whatever a team does to its service.

mod edits;
#[cfg(test)]
mod tests;

use oast_ledger::state::{
    ByHand, Command, FleetRecord, RefLookup, RetryRun, RolloutControl, RolloutPhase, SubmitRun,
};
use oast_model::fleet::VersionRef;
use oast_model::principal::{Principal, TeamRole};
use oast_model::task::{RunOrigin, RunRef};

use crate::cloud::{NEW_PATH, Quality};
use crate::recipe::{Recipe, name};
use crate::remote::{BRANCH, Remote};
use crate::rng::Rng;
use crate::world::World;
use crate::world::oracle::Oracle;

/// What the user sees while deciding.
struct Desk<'a> {
    rng: &'a mut Rng,
    oracle: &'a Oracle,
    remote: &'a mut Remote,
    fleet: &'a FleetRecord,
}

type Action = fn(&mut Desk<'_>) -> Option<Command>;

/// Each action with its RPC and its weight.
const ACTIONS: [(&str, usize, Action); 16] = [
    ("git push", 8, push),
    ("ApplyResource", 8, |desk| {
        Some(edits::edit(desk.rng, &desk.fleet.spec))
    }),
    ("SubmitRun", 2, tag),
    ("RetryRun", 2, retry),
    ("SteerRollout", 40, steer),
    ("BeginRollout", 5, begin),
    ("BeginRollout", 12, reject),
    ("BeginRollout", 10, fix),
    ("Freeze", 10, freeze),
    ("AbortRollout", 10, abort),
    ("MoveChannel", 1, |desk| {
        let VersionRef { image, number } = desk.version()?;
        Some(Command::MoveChannel {
            image,
            channel: name("stable"),
            number: Some(number),
            pinned: false,
        })
    }),
    ("RevokeVersion", 1, |desk| {
        Some(Command::RevokeVersion {
            version: desk.version()?,
            reason: desk.rng.chance(400).then(|| "a flaw".to_owned()),
        })
    }),
    ("RestartFleet", 1, |desk| {
        Some(Command::RestartFleet {
            fleet: desk.fleet.spec.name.clone(),
            instances: [].into(),
            reason: String::new(),
        })
    }),
    ("CancelRun", 1, |desk| {
        Some(Command::CancelRun {
            run: *desk.oracle.ledger().runs().keys().next_back()?,
            reason: String::new(),
        })
    }),
    ("SetSecret", 1, |desk| {
        let spec = &desk.fleet.spec;
        Some(super::settings::set_secret(
            spec.team.clone(),
            spec.name.clone(),
            &desk.rng.bits().to_string(),
        ))
    }),
    ("RunCommand CancelCommand", 1, |desk| {
        crate::world::commands::user_command(desk.rng, desk.oracle.ledger())
    }),
];

impl Desk<'_> {
    /// One of the latest versions.
    fn version(&mut self) -> Option<VersionRef> {
        self.oracle
            .ledger()
            .versions()
            .keys()
            .nth_back(self.rng.index(5))
            .cloned()
    }
}

fn push(desk: &mut Desk<'_>) -> Option<Command> {
    let has_moved = desk.fleet.spec.health.http.as_ref()?.path == NEW_PATH;
    let quality = match desk.rng.chance(350) {
        true => desk.rng.pick(&Quality::ALL).0,
        false if has_moved => Quality::Moved,
        false => Quality::Good,
    };
    let recipe = Recipe {
        quality,
        steps: 0,
        regions: 0,
        cron: false,
        skip: false,
        gone: false,
        ..Recipe::random(desk.rng, 1_000)
    };
    let commit = format!("{}-{}", recipe.text(), desk.remote.history.len());
    desk.remote.history.push(commit.clone());
    Some(Command::ObserveRefs {
        repository: name("web"),
        refs: [(BRANCH.to_owned(), commit)].into(),
        looked: RefLookup {
            since: Some(desk.oracle.ledger().seq()),
            ..RefLookup::default()
        },
        trace: None,
    })
}

fn tag(desk: &mut Desk<'_>) -> Option<Command> {
    let commit = desk
        .remote
        .history
        .iter()
        .nth_back(desk.rng.index(5))?
        .clone();
    let tag = format!("v{}", desk.oracle.ledger().seq());
    let repository = &desk.oracle.ledger().repositories().get("web")?.spec;
    Some(Command::SubmitRun(SubmitRun {
        team: repository.team.clone(),
        repository: Some(repository.name.clone()),
        cause: format!("tag {tag}"),
        origin: RunOrigin::Git {
            url: repository.url.clone(),
            branch: format!("tag:{tag}"),
            commit,
            before: None,
            credentials: None,
            reference: RunRef::Tag {
                name: tag,
                is_watched: true,
            },
        },
        path: repository.path.clone(),
        inputs: [].into(),
        priority: None,
        no_cache: false,
        trace: None,
    }))
}

fn retry(desk: &mut Desk<'_>) -> Option<Command> {
    let mut retries = desk
        .oracle
        .finished()
        .filter_map(|run| RetryRun::of(run, None).ok());
    Some(Command::RetryRun(Box::new(retries.nth(desk.rng.index(2))?)))
}

/// Mostly gives a rollout what it waits for.
fn steer(desk: &mut Desk<'_>) -> Option<Command> {
    use RolloutControl::{Approve, Pause, Promote, PromoteAll, Resume, SkipHook};
    let open = desk.oracle.ledger().rollouts().get(&desk.fleet.active?)?;
    let what = match desk.rng.chance(120) {
        true => *desk
            .rng
            .pick(&[Pause, Pause, Resume, Approve, Promote, PromoteAll, SkipHook]),
        false if open.paused_by().is_some() => Resume,
        false => open.awaits_approval().then_some(Approve)?,
    };
    Some(Command::SteerRollout {
        rollout: open.id,
        what,
        reason: String::new(),
    })
}

fn begin(desk: &mut Desk<'_>) -> Option<Command> {
    let version = desk.version().filter(|_| desk.rng.chance(500));
    let by_hand = ByHand {
        rollback: desk.rng.chance(400),
        again: desk.rng.chance(500),
        ..ByHand::default()
    };
    Some(Command::BeginRollout {
        fleet: desk.fleet.spec.name.clone(),
        version,
        by_hand,
    })
}

/// Rolls the first fleet back to before the version that is on the way to the second.
fn reject(desk: &mut Desk<'_>) -> Option<Command> {
    let ledger = desk.oracle.ledger();
    let open = ledger
        .rollouts()
        .get(&ledger.fleets().get("prod")?.active?)?;
    let first = ledger.fleets().get("web")?;
    let versions = first
        .good
        .iter()
        .chain(first.well.iter().map(|well| &well.version));
    let before = versions.skip_while(|version| **version != open.to).nth(1)?;
    open.run.map(|_| Command::BeginRollout {
        fleet: name("web"),
        version: Some(before.clone()),
        by_hand: ByHand {
            rollback: true,
            ..ByHand::default()
        },
    })
}

/// Starts the queued version in place of a rollout that has failed.
fn fix(desk: &mut Desk<'_>) -> Option<Command> {
    let open = desk.oracle.ledger().rollouts().get(&desk.fleet.active?)?;
    let queued = desk.fleet.requested.as_ref()?;
    (open.phase == RolloutPhase::Paused).then(|| Command::BeginRollout {
        fleet: open.fleet.clone(),
        version: Some(queued.version.clone()),
        by_hand: ByHand::default(),
    })
}

fn freeze(desk: &mut Desk<'_>) -> Option<Command> {
    let reason = desk.fleet.frozen.is_none().then(|| "a sale".to_owned());
    let fleet = Some(desk.fleet.spec.name.clone());
    (reason.is_none() || desk.rng.chance(120)).then_some(Command::Freeze { fleet, reason })
}

fn abort(desk: &mut Desk<'_>) -> Option<Command> {
    let open = desk.oracle.ledger().rollouts().get(&desk.fleet.active?)?;
    (open.phase == RolloutPhase::Paused || desk.rng.chance(100)).then(|| Command::AbortRollout {
        rollout: open.id,
        reason: "second thoughts".into(),
        errored: false,
    })
}

impl World {
    /// The user's next command, if the chosen action is possible now.
    pub(super) fn user_action(&mut self, client: usize) -> Option<(Principal, Command)> {
        let rng = &mut self.clients[client].rng;
        let fleet = self
            .oracle
            .ledger()
            .fleets()
            .get(*rng.pick(&["web", "prod"]))?;
        let weighted = ACTIONS
            .iter()
            .flat_map(|(_, weight, action)| std::iter::repeat_n(*action, *weight));
        let action = *rng.pick(&weighted.collect::<Vec<Action>>());
        let approver = if rng.chance(500) {
            Remote::author(rng.index(4))
        } else {
            "lead".to_owned()
        };
        let command = action(&mut Desk {
            rng,
            oracle: &self.oracle,
            remote: self.remotes.entry(0).or_default(),
            fleet,
        })?;
        let principal = match command {
            Command::ObserveRefs { .. } => Principal::farm(),
            Command::SteerRollout { .. } => Principal::user(approver, TeamRole::Admin, None),
            _ => super::user(client, TeamRole::Admin),
        };
        Some((principal, command))
    }
}
