//! Fair shares: each team's usage and entitlement, and which team is next in a band.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use imbl::OrdSet;
use oast_model::names::TeamName;
use oast_model::priority::PriorityBand;
use oast_model::resource::SlotQuota;
use oast_model::task::WorkKind;
use oast_model::time::Timestamp;

use super::pending::{STRIDE, VirtualTimeStep};
use super::slots::SlotPool;
use super::{DUE_MAX, PendingGrants};
use crate::state::{Ledger, QueueLane, QueueOrder, TeamUsage};

/// The fixed-point value of a 100 % share.
const WHOLE: u64 = 1 << 32;

/// A team's usage and limits.
struct TeamAllowance {
    usage: TeamUsage,
    weight: u64,
    quota: Option<SlotQuota>,
    /// The team's virtual time in the band being scheduled.
    time: u64,
}

/// The teams that hold leases or have ready tasks.
pub(super) struct TeamShares<'a> {
    ledger: &'a Ledger,
    purses: BTreeMap<&'a TeamName, TeamAllowance>,
    clocks: [u64; PriorityBand::ALL.len()],
}

impl<'a> TeamShares<'a> {
    pub(super) fn of(ledger: &'a Ledger, overlay: &'a PendingGrants) -> TeamShares<'a> {
        let mut teams = TeamShares {
            ledger,
            purses: BTreeMap::new(),
            clocks: [0; PriorityBand::ALL.len()],
        };
        for (team, _) in ledger.index().usages() {
            teams.allowance(team);
        }
        for grant in overlay.grants() {
            // Skip grants that the ledger already counts.
            if ledger.index().place(grant.task).is_some() {
                teams
                    .allowance(&grant.team)
                    .usage
                    .add(grant.band, grant.kind);
            }
        }
        teams
    }

    fn allowance(&mut self, team: &'a TeamName) -> &mut TeamAllowance {
        let ledger = self.ledger;
        self.purses.entry(team).or_insert_with(|| {
            let spec = ledger.teams().get(team).map(|record| &record.spec);
            TeamAllowance {
                usage: ledger.index().usage(team),
                weight: spec.map_or(1, |spec| u64::from(spec.weight.max(1))),
                quota: spec.and_then(|spec| spec.slot_quota()),
                time: 0,
            }
        })
    }

    fn known(&self, team: &TeamName) -> &TeamAllowance {
        self.purses.get(team).expect("a team with a lane is known")
    }

    /// Whether a team's quota forbids another lease in a band.
    pub(super) fn quota_reached(&self, team: &TeamName, band: PriorityBand) -> bool {
        let allowance = self.known(team);
        band.counts_against_quota()
            && allowance
                .quota
                .is_some_and(|quota| allowance.usage.counted() >= quota.limit())
    }

    /// Counts a grant.
    pub(super) fn charge(
        &mut self,
        team: &TeamName,
        band: PriorityBand,
        kind: WorkKind,
    ) -> VirtualTimeStep {
        let clock = self.clocks[band as usize];
        let allowance = self
            .purses
            .get_mut(team)
            .expect("a team with a lane is known");
        allowance.usage.add(band, kind);
        let pace = VirtualTimeStep {
            clock,
            start: allowance.time,
            charge: STRIDE / allowance.weight,
        };
        allowance.time += pace.charge;
        pace
    }
}

/// The usage and capacity of each dimension.
fn usage_and_capacity(usage: &TeamUsage, floor: &SlotPool<'_>) -> impl Iterator<Item = (u32, u32)> {
    let used = usage.kinds.into_iter().chain([usage.counted()]);
    used.zip(floor.sizes())
}

/// A team's dominant share: its largest fraction of any resource.
fn dominant_share(usage: &TeamUsage, floor: &SlotPool<'_>) -> u64 {
    let part = |(used, of): (u32, u32)| match of {
        // The workers for this resource have disconnected.
        0 => WHOLE * u64::from(used > 0),
        of => u64::from(used) * WHOLE / u64::from(of),
    };
    usage_and_capacity(usage, floor)
        .map(part)
        .max()
        .unwrap_or(0)
}

/// A lane's sort key; lower goes first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ShareRank {
    /// Whether the team is above its nominal quota.
    borrows: bool,
    /// In order: below its share even with this lease, below it without this lease, or above it.
    tier: u8,
    /// Weighted share; equal for all where fractions decide.
    share: u64,
    /// Virtual time.
    time: u64,
    /// Age, then the task itself.
    turn: QueueOrder,
}

type ShareBounds = (Bound<QueueOrder>, Bound<QueueOrder>);

struct LaneRow<'a> {
    lane: &'a Arc<QueueLane>,
    turns: Option<&'a OrdSet<QueueOrder>>,
    /// Tasks that became ready since the last command.
    due: BTreeSet<QueueOrder>,
    standing: Option<ShareRank>,
}

impl LaneRow<'_> {
    /// The first task after `last` without a pending grant.
    fn next(&self, overlay: &PendingGrants, last: Option<QueueOrder>) -> Option<QueueOrder> {
        let from = last.map_or(Bound::Unbounded, Bound::Excluded);
        let bounds: ShareBounds = (from, Bound::Unbounded);
        let free = |turn: &&QueueOrder| !overlay.contains(turn.task);
        let ready = self
            .turns
            .and_then(|turns| turns.range::<_, QueueOrder>(bounds).find(free));
        let due = self.due.range(bounds).find(free);
        ready.into_iter().chain(due).min().copied()
    }
}

/// The lane to serve next.
pub(super) struct NextLane<'a> {
    pub(super) lane: &'a Arc<QueueLane>,
    pub(super) turn: QueueOrder,
    row: usize,
}

/// The lanes of a band, in the order in which they are served.
pub(super) struct FairQueue<'a> {
    overlay: &'a PendingGrants,
    band: PriorityBand,
    rows: Vec<LaneRow<'a>>,
    by_team: BTreeMap<&'a TeamName, Vec<usize>>,
    order: BTreeSet<(ShareRank, usize)>,
    /// The total weight of the competing teams.
    weights: u64,
}

impl<'a> FairQueue<'a> {
    pub(super) fn of(
        ledger: &'a Ledger,
        overlay: &'a PendingGrants,
        floor: &SlotPool<'_>,
        teams: &mut TeamShares<'a>,
        band: PriorityBand,
        now: Timestamp,
    ) -> FairQueue<'a> {
        let mut contest = FairQueue::without_limits(ledger, overlay, teams, band, now);
        contest.rows.retain(|row| {
            floor.has_room(&row.lane.class, &row.lane.team, band)
                && !teams.quota_reached(&row.lane.team, band)
        });
        contest.rank_lanes(floor, teams);
        contest
    }

    /// All lanes of the band, whether or not they can be served now. They are not ranked yet.
    pub(super) fn without_limits(
        ledger: &'a Ledger,
        overlay: &'a PendingGrants,
        teams: &mut TeamShares<'a>,
        band: PriorityBand,
        now: Timestamp,
    ) -> FairQueue<'a> {
        let mut due: BTreeMap<&'a Arc<QueueLane>, BTreeSet<QueueOrder>> = BTreeMap::new();
        for place in ledger.index().due(now, DUE_MAX) {
            if place.band == band {
                due.entry(&place.lane).or_default().insert(place.turn);
            }
        }
        let mut rows: Vec<LaneRow<'a>> = ledger
            .index()
            .lanes(band)
            .map(|(lane, turns)| LaneRow {
                lane,
                turns: Some(turns),
                due: due.remove(lane).unwrap_or_default(),
                standing: None,
            })
            .collect();
        rows.extend(due.into_iter().map(|(lane, due)| LaneRow {
            lane,
            turns: None,
            due,
            standing: None,
        }));
        for row in &rows {
            teams.allowance(&row.lane.team);
        }
        FairQueue {
            overlay,
            band,
            rows,
            by_team: BTreeMap::new(),
            order: BTreeSet::new(),
            weights: 0,
        }
    }

    /// Ranks all lanes.
    pub(super) fn rank_lanes(&mut self, floor: &SlotPool<'_>, teams: &mut TeamShares<'a>) {
        for (place, row) in self.rows.iter().enumerate() {
            self.by_team.entry(&row.lane.team).or_default().push(place);
        }
        let wants = &self.by_team;
        let takes_part = |team: &TeamName, allowance: &TeamAllowance| {
            wants.contains_key(team) || allowance.usage.counted() > 0
        };
        self.weights = teams
            .purses
            .iter()
            .filter(|(team, allowance)| takes_part(team, allowance))
            .map(|(_, allowance)| allowance.weight)
            .sum();
        let mut clock = None;
        for team in self.by_team.keys() {
            let time = self.overlay.time(self.band, team);
            if let Some(allowance) = teams.purses.get_mut(team) {
                allowance.time = time;
            }
            clock = Some(clock.map_or(time, |least: u64| least.min(time)));
        }
        teams.clocks[self.band as usize] = clock.unwrap_or(0);
        for place in 0..self.rows.len() {
            let first = self.rows[place].next(self.overlay, None);
            self.rank_lane(place, first, floor, teams);
        }
    }

    fn rank_lane(
        &mut self,
        place: usize,
        turn: Option<QueueOrder>,
        floor: &SlotPool<'_>,
        teams: &TeamShares<'_>,
    ) {
        let row = &mut self.rows[place];
        if let Some(standing) = row.standing.take() {
            self.order.remove(&(standing, place));
        }
        let Some(turn) = turn else { return };
        let allowance = teams.known(&row.lane.team);
        let mut with = allowance.usage;
        with.add(self.band, row.lane.class.kind);
        // used / of <= weight / weights in every dimension, without fractions.
        let within = |(used, of): (u32, u32)| {
            u64::from(used) * self.weights <= allowance.weight * u64::from(of)
        };
        let below = |(used, of): (u32, u32)| {
            u64::from(used) * self.weights < allowance.weight * u64::from(of)
        };
        let tier = if usage_and_capacity(&with, floor).all(within) {
            0
        } else if usage_and_capacity(&allowance.usage, floor).all(|part| part.0 == 0 || below(part))
        {
            1
        } else {
            2
        };
        let standing = ShareRank {
            borrows: self.band.counts_against_quota()
                && allowance
                    .quota
                    .is_some_and(|quota| allowance.usage.counted() >= quota.slots),
            tier,
            share: if tier == 1 {
                0
            } else {
                dominant_share(&allowance.usage, floor) / allowance.weight
            },
            time: allowance.time,
            turn,
        };
        row.standing = Some(standing.clone());
        self.order.insert((standing, place));
    }

    /// Removes the next lane from the queue. It returns only if it is advanced.
    pub(super) fn pop(&mut self) -> Option<NextLane<'a>> {
        let (standing, place) = self.order.pop_first()?;
        let row = &mut self.rows[place];
        row.standing = None;
        Some(NextLane {
            lane: row.lane,
            turn: standing.turn,
            row: place,
        })
    }

    /// Re-ranks the team after its lane's task was granted.
    pub(super) fn advance(
        &mut self,
        next: &NextLane<'a>,
        floor: &SlotPool<'_>,
        teams: &TeamShares<'_>,
    ) {
        let following = self.rows[next.row].next(self.overlay, Some(next.turn));
        self.rank_lane(next.row, following, floor, teams);
        let others = self.by_team.get(&next.lane.team).cloned();
        for place in others.into_iter().flatten() {
            // A lane without a rank was dropped in this round.
            if let Some(standing) = &self.rows[place].standing {
                let turn = standing.turn;
                self.rank_lane(place, Some(turn), floor, teams);
            }
        }
    }

    /// The number of other teams ahead of a task's lane in the current order.
    pub(super) fn teams_before(&self, lane: &QueueLane) -> usize {
        let before: BTreeSet<&TeamName> = self
            .order
            .iter()
            .map(|(_, place)| self.rows[*place].lane.as_ref())
            .take_while(|other| **other != *lane)
            .map(|other| &other.team)
            .filter(|team| **team != lane.team)
            .collect();
        before.len()
    }

    /// The number of the team's own tasks ahead of a task, counted up to `limit`.
    pub(super) fn own_before(&self, team: &TeamName, turn: QueueOrder, limit: usize) -> usize {
        let bounds: ShareBounds = (Bound::Unbounded, Bound::Excluded(turn));
        let lanes = self.rows.iter().filter(|row| row.lane.team == *team);
        lanes
            .filter_map(|row| row.turns)
            .map(|turns| turns.range::<_, QueueOrder>(bounds).take(limit).count())
            .sum::<usize>()
            .min(limit)
    }
}
