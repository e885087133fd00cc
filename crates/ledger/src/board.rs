//! Arranges fleets as the deployment board shows them: by service, and in rollout order.
//!
//! A service is an image of a team. Its fleets are those that follow one of the image's channels.

use std::collections::BTreeMap;

use oast_model::names::{FleetName, ImageName, TeamName};

use crate::state::{FleetRecord, Ledger};

/// What determines a fleet's place among the fleets of its service.
#[derive(Clone, Copy, Debug)]
pub struct OrderInput<'a> {
    /// The fleet.
    pub fleet: &'a FleetName,
    /// The fleet that its policy's `after` names.
    pub after: Option<&'a FleetName>,
    /// Its place in the pipeline's `rollout`, if it is listed there. Parallel fleets share one.
    pub turn: Option<u32>,
}

/// A fleet's place in the rollout order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BoardPlace {
    /// The fleet's index in the input.
    pub index: usize,
    /// The index of the fleet that gets a version before it.
    pub previous: Option<usize>,
    /// Its column, from 1.
    pub turn: u32,
}

/// The fleets of each service of the wanted teams.
pub fn fleets_by_service(
    ledger: &Ledger,
    is_wanted: impl Fn(&TeamName) -> bool,
) -> BTreeMap<(&TeamName, &ImageName), Vec<&FleetRecord>> {
    let mut services: BTreeMap<_, Vec<&FleetRecord>> = BTreeMap::new();
    for (_, fleet) in ledger.fleets().iter() {
        if is_wanted(&fleet.spec.team) {
            let service = (&fleet.spec.team, &fleet.spec.channel.image);
            services.entry(service).or_default().push(fleet);
        }
    }
    services
}

/// Orders the fleets of one service. A fleet follows the one in its `after`, or else the turn before
/// its own in the pipeline. A fleet with neither gets its versions by promotion, so it follows the
/// pipeline's last turn.
pub fn rollout_order(fleets: &[OrderInput<'_>]) -> Vec<BoardPlace> {
    let index_of = |name: &FleetName| fleets.iter().position(|other| other.fleet == name);
    let previous_of = |own: &OrderInput<'_>| {
        own.after.and_then(index_of).or_else(|| {
            let limit = own.turn.unwrap_or(u32::MAX);
            let earlier = fleets.iter().enumerate().filter(|(_, other)| {
                other.turn.is_some_and(|turn| turn < limit) && other.after != Some(own.fleet)
            });
            let last = earlier.max_by_key(|(_, other)| other.turn);
            last.map(|(index, _)| index)
        })
    };
    let previous: Vec<Option<usize>> = fleets.iter().map(previous_of).collect();
    let place_of = |index: usize| {
        // A policy and a pipeline that contradict each other can form a cycle.
        let chain = std::iter::successors(Some(index), |index| previous[*index]);
        let length = chain.take(fleets.len()).count();
        BoardPlace {
            index,
            previous: previous[index],
            turn: u32::try_from(length).unwrap_or(u32::MAX),
        }
    };
    let mut places: Vec<BoardPlace> = (0..fleets.len()).map(place_of).collect();
    places.sort_by_key(|place| place.turn);
    places
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each fleet with its `after` and turn. Returns `TURN:PREVIOUS>FLEET` for each.
    fn order(fleets: &[(&str, &str, Option<u32>)]) -> String {
        let names = fleets.iter().map(|(name, after, _)| {
            let after = after.parse::<FleetName>().ok();
            (name.parse::<FleetName>().unwrap(), after)
        });
        let names: Vec<_> = names.collect();
        let inputs = names.iter().zip(fleets).map(|(own, given)| OrderInput {
            fleet: &own.0,
            after: own.1.as_ref(),
            turn: given.2,
        });
        let places = rollout_order(&inputs.collect::<Vec<_>>());
        let places = places.iter().map(|place| {
            let previous = place.previous.map_or("", |index| fleets[index].0);
            format!("{}:{previous}>{}", place.turn, fleets[place.index].0)
        });
        places.collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn parallel_fleets_of_a_pipeline_share_a_column() {
        let fleets = [
            ("eu", "", Some(2)),
            ("qa", "", Some(1)),
            ("us", "", Some(2)),
        ];
        assert_eq!(order(&fleets), "1:>qa 2:qa>eu 2:qa>us");
    }

    #[test]
    fn a_policy_orders_fleets_that_the_pipeline_does_not_list() {
        let fleets = [("live", "qa", None), ("dev", "", Some(1)), ("qa", "", None)];
        assert_eq!(order(&fleets), "1:>dev 2:dev>qa 3:qa>live");
        let fleets = [("live", "qa", Some(1)), ("qa", "", None)];
        assert_eq!(order(&fleets), "1:>qa 2:qa>live");
    }

    #[test]
    fn unrelated_fleets_come_first_and_a_cycle_ends() {
        assert_eq!(order(&[("a", "gone", None), ("b", "", None)]), "1:>a 1:>b");
        let cycle = [("a", "c", Some(1)), ("b", "", Some(2)), ("c", "", Some(3))];
        assert_eq!(order(&cycle), "3:c>a 3:a>b 3:b>c");
    }
}
