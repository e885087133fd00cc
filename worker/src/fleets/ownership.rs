//! Keeps a fleet away from the scale sets that another team has under the same name.
//!
//! The ledger gives each name to one team. But it forgets a fleet that an administrator releases, and
//! a restore can bring back a deleted fleet whose name another team has used since.

use oast_model::fleet::FleetFinding;

use crate::fleets::provider::FleetObservation;

/// The team in the value of an owner's tag. The id of a recreated team may follow it, and does not
/// survive a restore.
pub(crate) fn team_of(owner: &str) -> &str {
    owner.split_once('+').map_or(owner, |(team, _)| team)
}

/// Removes the sets of other teams from an observation. If there were any, returns why the fleet
/// cannot run.
pub(crate) fn remove_foreign_sets(
    observation: &mut FleetObservation,
    owner: &str,
) -> Option<FleetFinding> {
    let foreign = observation.sets.extract_if(.., |set| {
        let tagged = set.owner.as_deref();
        tagged.is_some_and(|tagged| team_of(tagged) != team_of(owner))
    });
    (foreign.count() > 0).then(|| FleetFinding {
        blocks_returns: true,
        ..FleetFinding::blocker(
            "another team has scale sets under this fleet's name",
            "delete this fleet, which leaves them as they are, and declare it under another name",
        )
    })
}
