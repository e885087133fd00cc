//! Membership changes: the requests, their validation, and the effect of a committed change.
//!
//! ```text
//! requested: MembershipChange --plan--> rejected, already done, or a log entry  (leader only)
//! committed: GroupChange --validate_committed--> applied or skipped             (all members)
//! ```
//!
//! [`plan_change`] uses leader-only knowledge: which members responded recently and how far each has
//! replicated. [`validate_committed`] uses only replicated state, so all members reach the same
//! verdict. It catches changes between proposal and commit, and guarantees that ids are never
//! reused. Both functions are pure.

mod error;

use std::collections::{BTreeMap, BTreeSet};

use oast_proto::peer::v1 as wire;
use oast_types::cluster::is_address;
use prost::Message as _;
use raft::eraftpb::{
    ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, ConfState,
};

use crate::store::members::MemberTable;
pub use error::ChangeError;

pub(crate) use wire::group_change::Change as Wire;

/// A membership change requested by an operator or a joining member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MembershipChange {
    /// Adds non-voting members at these addresses.
    AddLearners(Vec<String>),
    /// Promotes a learner to voter.
    Promote {
        /// The learner to promote.
        member: u64,
        /// A voter that leaves in the same change.
        replaces: Option<u64>,
        /// The leaving member's disk is lost, so nothing can be fetched from it.
        disk_lost: bool,
    },
    /// Removes a member permanently.
    Remove {
        /// The member to remove.
        member: u64,
        /// The member's disk is lost, so nothing can be fetched from it.
        disk_lost: bool,
    },
    /// Binds the data directory with this stamp to the member that was added at this address.
    Join {
        /// Its own address.
        address: String,
        /// Its creation stamp.
        stamp: u64,
    },
    /// Records the stamp and address that a member reported to the leader.
    Bind {
        /// The reporting member.
        member: u64,
        /// Creation stamp of its data directory.
        stamp: u64,
        /// Its own address.
        address: String,
    },
    /// Transfers leadership. If no member is named, the leader chooses one.
    Transfer(Option<u64>),
}

impl MembershipChange {
    /// Whether the change removes a member.
    pub(crate) fn removes_member(&self) -> bool {
        match self {
            MembershipChange::Remove { .. } => true,
            MembershipChange::Promote { replaces, .. } => replaces.is_some(),
            _ => false,
        }
    }
}

/// The result of an applied change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangeOutcome {
    /// The affected members, in request order.
    pub members: Vec<u64>,
}

/// The leader's state at the time of the request.
#[derive(Clone, Debug)]
pub(crate) struct ChangeContext<'a> {
    pub(crate) us: u64,
    pub(crate) members: &'a MemberTable,
    pub(crate) conf: &'a ConfState,
    /// Members that responded recently, including this one.
    pub(crate) answered: BTreeSet<u64>,
    /// Highest index on each peer's disk.
    pub(crate) matched: BTreeMap<u64, u64>,
    /// Members with excessive clock skew, and their offsets.
    pub(crate) skewed: BTreeMap<u64, i64>,
    pub(crate) last: u64,
    /// Maximum lag, in entries, at which a learner may be promoted.
    pub(crate) promote_lag: u64,
    /// This member has the complete history on disk.
    pub(crate) whole: bool,
}

/// The action that carries out a [`MembershipChange`].
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum ChangePlan {
    /// None: the change is already in effect.
    Done(ChangeOutcome),
    /// Propose this configuration; its context is a [`wire::GroupChange`].
    Configure(ConfChangeV2, ChangeOutcome),
    /// Propose an entry with this context.
    Note(Vec<u8>, ChangeOutcome),
    /// Transfer leadership, as requested.
    HandOver(u64),
    /// Transfer leadership before the change can proceed.
    HandOverFirst(u64),
}

impl ChangeContext<'_> {
    fn voters(&self) -> BTreeSet<u64> {
        self.conf.voters.iter().copied().collect()
    }

    fn address(&self, member: u64) -> String {
        let record = self.members.known.get(&member);
        record.map(|r| r.address.clone()).unwrap_or_default()
    }

    fn check_member(&self, member: u64) -> Result<(), ChangeError> {
        let is_member = self.conf.voters.contains(&member) || self.conf.learners.contains(&member);
        if is_member {
            return Ok(());
        }
        if self.members.retired(member) && member != 0 {
            return Err(ChangeError::Retired { member });
        }
        let members = self.members.known.keys().copied().collect();
        Err(ChangeError::NoSuchMember { member, members })
    }

    /// Checks that enough of the new voters are reachable to form a quorum.
    fn check_quorum(&self, voters: &BTreeSet<u64>) -> Result<(), ChangeError> {
        let needed = voters.len() / 2 + 1;
        let responsive_voters: Vec<u64> = voters.intersection(&self.answered).copied().collect();
        if responsive_voters.len() >= needed {
            return Ok(());
        }
        Err(ChangeError::NoQuorum {
            voters: voters.iter().copied().collect(),
            answered: responsive_voters,
            needed,
        })
    }

    /// A leaving member must not hold the only copy of any history. Only our own copy counts,
    /// because peers' reports may be stale when the change is applied.
    fn check_history(&self, member: u64, disk_lost: bool) -> Result<(), ChangeError> {
        match self.whole || disk_lost {
            true => Ok(()),
            false => Err(ChangeError::History { member }),
        }
    }

    /// The most up-to-date voter that is eligible to lead, other than this member.
    pub(crate) fn successor(&self) -> Option<u64> {
        let fit = self.conf.voters.iter().filter(|member| {
            **member != self.us
                && self.answered.contains(member)
                && !self.skewed.contains_key(member)
        });
        fit.copied()
            .max_by_key(|member| (self.matched.get(member), u64::MAX - member))
    }
}

fn single_conf_change(kind: ConfChangeType, member: u64) -> ConfChangeSingle {
    ConfChangeSingle {
        node_id: member,
        change_type: kind,
        ..ConfChangeSingle::default()
    }
}

/// Voter changes always use joint consensus, so there is only one path to test.
fn build_conf_change(
    changes: Vec<ConfChangeSingle>,
    voters: bool,
    context: Vec<u8>,
) -> ConfChangeV2 {
    ConfChangeV2 {
        transition: if voters {
            ConfChangeTransition::Implicit
        } else {
            ConfChangeTransition::Auto
        },
        changes: changes.into(),
        context: context.into(),
        ..ConfChangeV2::default()
    }
}

/// Encodes a [`wire::GroupChange`].
pub(crate) fn encode_group_change(request_id: &str, change: Wire) -> Vec<u8> {
    wire::GroupChange {
        request_id: request_id.to_owned(),
        change: Some(change),
    }
    .encode_to_vec()
}

/// Plans a membership change. Rejections suggest a fix.
pub(crate) fn plan_change(
    change: &MembershipChange,
    request_id: &str,
    change_context: &ChangeContext<'_>,
) -> Result<ChangePlan, ChangeError> {
    if !request_id.is_empty()
        && let Some(settled) = change_context.members.completed_request(request_id)
    {
        return Ok(ChangePlan::Done(ChangeOutcome {
            members: settled.members.clone(),
        }));
    }
    match change {
        MembershipChange::AddLearners(addresses) => plan_add(addresses, request_id, change_context),
        MembershipChange::Promote {
            member,
            replaces,
            disk_lost,
        } => {
            let replaces = replaces.map(|old| (old, *disk_lost));
            plan_promote(*member, replaces, request_id, change_context)
        }
        MembershipChange::Remove { member, disk_lost } => {
            plan_remove(*member, *disk_lost, request_id, change_context)
        }
        MembershipChange::Join { address, stamp } => plan_join(address, *stamp, change_context),
        MembershipChange::Bind {
            member,
            stamp,
            address,
        } => {
            change_context.check_member(*member)?;
            let address = address.clone();
            if !address.is_empty() && !is_address(&address) {
                return Err(ChangeError::Address { address });
            }
            match change_context.members.at(&address) {
                Some(other) if other != *member && !address.is_empty() => {
                    Err(ChangeError::AddressTaken {
                        address,
                        member: other,
                    })
                }
                _ => Ok(plan_bind(*member, *stamp, &address)),
            }
        }
        MembershipChange::Transfer(to) => plan_leader_transfer(*to, change_context),
    }
}

fn plan_add(
    addresses: &[String],
    request_id: &str,
    change_context: &ChangeContext<'_>,
) -> Result<ChangePlan, ChangeError> {
    let mut new = Vec::new();
    for (member, address) in (change_context.members.next..).zip(addresses) {
        let address = address.clone();
        if !is_address(&address) {
            return Err(ChangeError::Address { address });
        }
        let twice = new
            .iter()
            .find(|other: &&wire::NewMember| other.address == address);
        let there = change_context
            .members
            .at(&address)
            .or_else(|| twice.map(|m| m.member));
        if let Some(member) = there {
            return Err(ChangeError::AddressTaken { address, member });
        }
        new.push(wire::NewMember { member, address });
    }
    let members: Vec<u64> = new.iter().map(|member| member.member).collect();
    let changes = members
        .iter()
        .map(|member| single_conf_change(ConfChangeType::AddLearnerNode, *member));
    let context = encode_group_change(
        request_id,
        Wire::AddLearners(wire::AddLearners { members: new }),
    );
    Ok(ChangePlan::Configure(
        build_conf_change(changes.collect(), false, context),
        ChangeOutcome { members },
    ))
}

fn plan_promote(
    member: u64,
    replaces: Option<(u64, bool)>,
    request_id: &str,
    change_context: &ChangeContext<'_>,
) -> Result<ChangePlan, ChangeError> {
    let mut voters = change_context.voters();
    let mut members = vec![member];
    if voters.contains(&member) && replaces.is_none() {
        return Ok(ChangePlan::Done(ChangeOutcome { members }));
    }
    change_context.check_member(member)?;
    if !change_context.answered.contains(&member) {
        return Err(ChangeError::Silent {
            what: "promote",
            member,
            address: change_context.address(member),
        });
    }
    let matched = change_context.matched.get(&member).copied().unwrap_or(0);
    let lag = match member == change_context.us {
        true => 0,
        false => change_context.last.saturating_sub(matched),
    };
    if lag > change_context.promote_lag {
        return Err(ChangeError::Lags {
            member,
            lag,
            allowed: change_context.promote_lag,
        });
    }
    voters.insert(member);
    let mut changes = vec![single_conf_change(ConfChangeType::AddNode, member)];
    if let Some((old, disk_lost)) = replaces {
        change_context.check_member(old)?;
        if !voters.remove(&old) {
            return Err(ChangeError::Learner {
                what: "replace",
                member: old,
            });
        }
        if old == change_context.us {
            let to = change_context.successor().ok_or(ChangeError::NoHeir)?;
            return Ok(ChangePlan::HandOverFirst(to));
        }
        change_context.check_history(old, disk_lost)?;
        changes.push(single_conf_change(ConfChangeType::RemoveNode, old));
        members.push(old);
    }
    change_context.check_quorum(&voters)?;
    let context = encode_group_change(
        request_id,
        Wire::Promote(wire::PromoteMember {
            member,
            replaces: replaces.map_or(0, |(old, _)| old),
        }),
    );
    Ok(ChangePlan::Configure(
        build_conf_change(changes, true, context),
        ChangeOutcome { members },
    ))
}

fn plan_remove(
    member: u64,
    disk_lost: bool,
    request_id: &str,
    change_context: &ChangeContext<'_>,
) -> Result<ChangePlan, ChangeError> {
    change_context.check_member(member)?;
    let mut voters = change_context.voters();
    let votes = voters.remove(&member);
    if votes {
        if voters.is_empty() {
            return Err(ChangeError::LastVoter { member });
        }
        change_context.check_quorum(&voters)?;
        if member == change_context.us {
            let to = change_context.successor().ok_or(ChangeError::NoHeir)?;
            return Ok(ChangePlan::HandOverFirst(to));
        }
    }
    change_context.check_history(member, disk_lost)?;
    let context = encode_group_change(request_id, Wire::Remove(wire::RemoveMember { member }));
    let changes = vec![single_conf_change(ConfChangeType::RemoveNode, member)];
    let members = vec![member];
    Ok(ChangePlan::Configure(
        build_conf_change(changes, votes, context),
        ChangeOutcome { members },
    ))
}

fn plan_bind(member: u64, stamp: u64, address: &str) -> ChangePlan {
    let context = encode_group_change(
        "",
        Wire::Bind(wire::BindMember {
            member,
            stamp,
            address: address.to_owned(),
        }),
    );
    let members = vec![member];
    ChangePlan::Note(context, ChangeOutcome { members })
}

fn plan_join(
    address: &str,
    stamp: u64,
    change_context: &ChangeContext<'_>,
) -> Result<ChangePlan, ChangeError> {
    // A member that has already joined may have changed its address since.
    let known_members = change_context.members.known.iter();
    let mut ours = known_members.filter(|(_, record)| record.stamp == stamp && stamp != 0);
    if let Some((member, _)) = ours.next() {
        let members = vec![*member];
        return Ok(ChangePlan::Done(ChangeOutcome { members }));
    }
    let Some(member) = change_context.members.at(address) else {
        let address = address.to_owned();
        return Err(ChangeError::NotInvited { address });
    };
    let bound = change_context
        .members
        .known
        .get(&member)
        .map_or(0, |r| r.stamp);
    if bound != 0 || !change_context.conf.learners.contains(&member) {
        let address = address.to_owned();
        return Err(ChangeError::AnotherDirectory { address, member });
    }
    Ok(plan_bind(member, stamp, address))
}

fn plan_leader_transfer(
    to: Option<u64>,
    change_context: &ChangeContext<'_>,
) -> Result<ChangePlan, ChangeError> {
    const WHAT: &str = "transfer leadership to";
    let Some(member) = to else {
        return change_context
            .successor()
            .map(ChangePlan::HandOver)
            .ok_or(ChangeError::NoHeir);
    };
    if member == change_context.us {
        let members = vec![member];
        return Ok(ChangePlan::Done(ChangeOutcome { members }));
    }
    change_context.check_member(member)?;
    if !change_context.conf.voters.contains(&member) {
        return Err(ChangeError::Learner { what: WHAT, member });
    }
    if !change_context.answered.contains(&member) {
        return Err(ChangeError::Silent {
            what: WHAT,
            member,
            address: change_context.address(member),
        });
    }
    if let Some(offset_ms) = change_context.skewed.get(&member).copied() {
        return Err(ChangeError::SkewedHeir { member, offset_ms });
    }
    Ok(ChangePlan::HandOver(member))
}

/// Decodes the membership change in a committed entry.
///
/// # Errors
/// The bytes are not a valid change, or were written by a newer binary.
pub fn decode_group_change(context: &[u8]) -> Result<wire::GroupChange, String> {
    let read = wire::GroupChange::decode(context).map_err(|error| error.to_string())?;
    match read.change {
        Some(_) => Ok(read),
        None => Err("this binary does not support it; upgrade the binary".to_owned()),
    }
}

/// Checks that a committed change is still valid and returns the resulting members. Leaving members
/// are still included: [`MemberTable::keep`] removes them once they have left the configuration.
///
/// # Errors
/// The reason why all members skip the change.
pub(crate) fn validate_committed(
    change: &wire::GroupChange,
    members: &MemberTable,
    conf: &ConfState,
) -> Result<MemberTable, String> {
    if !change.request_id.is_empty() && members.completed_request(&change.request_id).is_some() {
        return Err("it was already applied".to_owned());
    }
    let mut after = members.clone();
    let there = |member: &u64| conf.voters.contains(member) || conf.learners.contains(member);
    let about = match &change.change {
        None | Some(Wire::Verdict(_)) => Vec::new(),
        Some(Wire::AddLearners(add)) => {
            for new in &add.members {
                if new.member < after.next {
                    return Err(format!("ID {} was used before", new.member));
                }
                if after.at(&new.address).is_some() {
                    return Err(format!("{} is already in use", new.address));
                }
                after.add(new.member, new.address.clone());
            }
            add.members.iter().map(|new| new.member).collect()
        }
        Some(Wire::Promote(promote)) => {
            if !there(&promote.member) {
                return Err(format!("there is no member {}", promote.member));
            }
            let mut about = vec![promote.member];
            if promote.replaces != 0 {
                if !conf.voters.contains(&promote.replaces) {
                    return Err(format!("member {} has no vote", promote.replaces));
                }
                about.push(promote.replaces);
            }
            about
        }
        Some(Wire::Remove(remove)) => {
            if !there(&remove.member) {
                return Err(format!("there is no member {}", remove.member));
            }
            if conf.voters == [remove.member] {
                return Err(format!("member {} is the last voter", remove.member));
            }
            vec![remove.member]
        }
        Some(Wire::Bind(bind)) => {
            let address_owner = after.at(&bind.address).filter(|who| *who != bind.member);
            let Some(record) = after.known.get_mut(&bind.member) else {
                return Err(format!("there is no member {}", bind.member));
            };
            if record.stamp != 0 && record.stamp != bind.stamp {
                return Err(format!(
                    "member {} has a different data directory",
                    bind.member
                ));
            }
            record.stamp = bind.stamp;
            match address_owner {
                Some(who) => return Err(format!("{} belongs to member {who}", bind.address)),
                None if !bind.address.is_empty() => record.address.clone_from(&bind.address),
                None => {}
            }
            vec![bind.member]
        }
    };
    after.record_completed(change.request_id.clone(), about);
    Ok(after)
}

#[cfg(test)]
mod tests;
