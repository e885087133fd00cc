//! After healing, the system must converge: no run, lease or rollout is open, every member has the
//! same state and the whole history, and every fleet matches the ledger.

use oast_ledger::rollout::instance_names;
use oast_model::feature::Feature;
use oast_model::fleet::instances::has_set_of;
use oast_model::task::{Task, TaskKind, TaskPhase};
use oast_replication::store::state::StateStore as _;

use crate::checks::Wrong;
use crate::member::Member;
use crate::world::World;

/// Why the world has not converged yet.
pub fn check_converged(world: &World) -> Wrong {
    let ledger = world.oracle.ledger();
    if let Some((run, open)) = ledger.runs().iter().next() {
        return Some(format!("{run} is open in phase {:?}", open.phase()));
    }
    if let Some((rollout, open)) = ledger.rollouts().iter().next() {
        return Some(format!("{rollout} is open in phase {:?}", open.phase));
    }
    if let Some((token, lease)) = ledger.leases().iter().next() {
        return Some(format!("lease {token} of {} is live", lease.task));
    }
    let mut held = ledger.fleets().iter();
    if let Some((name, _)) = held.find(|(_, fleet)| !fleet.holdovers.is_empty()) {
        return Some(format!("a worker has not let go of an instance of {name}"));
    }
    // Deletions in the gallery are spread over time, and a long queue may outlast the simulation.
    let awaits_its_turn = |task: &Task| match (&task.kind, &task.phase) {
        (TaskKind::Unpublish(_), TaskPhase::Ready { not_before }) => {
            let is_early = |member: &Member| member.wall(world.now) < *not_before;
            task.attempts.is_empty() && world.members.iter().any(is_early)
        }
        _ => false,
    };
    let mut tasks = ledger.tasks().iter();
    if let Some((task, _)) = tasks.find(|(_, task)| !awaits_its_turn(task)) {
        return Some(format!("{task} is left over"));
    }
    if let Some(execution) = world.temporary.keys().next() {
        return Some(format!("the instance of {execution} is left over"));
    }
    if world.clients.iter().any(|client| !client.idle()) {
        return Some("a client waits for an answer".to_owned());
    }
    if !world.ready {
        return Some("the farm was never set up".to_owned());
    }
    members(world)
        .or_else(|| fleets(world))
        .or_else(|| outbox(world))
}

fn outbox(world: &World) -> Wrong {
    if !world.deliveries.is_quiet() {
        return Some("a status is on its way".to_owned());
    }
    let walls = world.members.iter().map(|member| member.wall(world.now));
    let checks = &world.checks;
    checks
        .outbox
        .check_final(world.oracle.ledger(), walls.min()?)
}

fn members(world: &World) -> Wrong {
    if !world.operator.idle() {
        return Some("the operator waits for the group".to_owned());
    }
    // A member whose disk was wiped and that has had no contact since does not know that it must
    // leave.
    let here = |member: &&Member| !member.gone && !world.operator.requested_removal(member.id);
    for member in world.members.iter().filter(here) {
        let id = member.id;
        let Some(node) = &member.node else {
            return Some(format!("member {id} does not run"));
        };
        let applied = node.replica.mark().position.index;
        if applied < world.oracle.index() {
            return Some(format!(
                "member {id} is at {applied}, the log at {}",
                world.oracle.index()
            ));
        }
        if let Some(gap) = node.replica.state().gap() {
            return Some(format!(
                "member {id} lacks history from {} to {}",
                gap.after.last, gap.until.last
            ));
        }
    }
    let tails: Vec<_> = world
        .members
        .iter()
        .filter(here)
        .filter_map(|member| Some(member.node.as_ref()?.replica.state().history()))
        .collect();
    let same = tails.windows(2).all(|pair| pair[0] == pair[1]);
    (!same).then(|| "the members' histories differ".to_owned())
}

/// Every instance that a fleet declares runs its good version and serves, and there are no others.
fn fleets(world: &World) -> Wrong {
    let ledger = world.oracle.ledger();
    for (name, fleet) in ledger.fleets().iter() {
        let (Some(good), None) = (&fleet.good, fleet.active) else {
            continue;
        };
        if let Some(requested) = &fleet.requested {
            return Some(format!("{name} was asked for {}", requested.version));
        }
        if fleet.releases.pending.is_some() {
            return Some(format!("the applied settings of {name} wait"));
        }
        let known = ledger.versions().get(good);
        if known.is_none_or(|known| known.revoked.is_some()) {
            // No instance is moved to this version any longer; an operator must choose a better
            // one.
            continue;
        }
        let own: Vec<_> = instance_names(&fleet.spec).collect();
        let mut seen = world.cloud.observe(name, world.now).into_iter();
        // The instances of a removed set stay until a user deletes them.
        let extra = seen.find(|seen| {
            !own.contains(&seen.name) && (seen.serves() || has_set_of(&fleet.spec, &seen.name))
        });
        if let Some(extra) = extra.filter(|_| ledger.has(Feature::RolloutSteering)) {
            return Some(format!("{name}/{} is one too many", extra.name));
        }
        for instance in instance_names(&fleet.spec) {
            let wrong = match world.cloud.instance(name, &instance, world.now) {
                None => "does not exist".to_owned(),
                Some(seen) if seen.version != *good => format!("runs {}", seen.version),
                Some(seen) if seen.revision.unwrap_or_default() != fleet.releases.good => {
                    format!("has the settings {:?}", seen.revision)
                }
                Some(seen) if !seen.serves() => "does not serve".to_owned(),
                Some(_) => continue,
            };
            return Some(format!("{name}/{instance} {wrong}, not {good}"));
        }
    }
    None
}
