//! Why a membership change is rejected.

/// Why a change was rejected, or what is known about its outcome.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    /// The request must go to the leader.
    #[error(
        "cannot change the group: this member is not the leader; send the request to the leader"
    )]
    NotLeader {
        /// The known leader, if any.
        leader: Option<u64>,
    },
    /// The leader must transfer leadership first.
    #[error(
        "cannot change the group: the leader is being removed, so member {to} must take over \
         first; try again"
    )]
    HandingOver {
        /// The intended leader.
        to: u64,
    },
    /// Another change is in progress.
    #[error(
        "cannot change the group: an earlier change is not finished; wait until `oast operator \
         raft status` shows none in progress"
    )]
    Pending,
    /// Too many entries are waiting for a quorum.
    #[error("cannot change the group: too many commands are waiting for a quorum; try again later")]
    Overloaded,
    /// No such member.
    #[error(
        "cannot change member {member}: the group has no such member; its members are {}",
        format_member_list(members)
    )]
    NoSuchMember {
        /// The member in the request.
        member: u64,
        /// The current members.
        members: Vec<u64>,
    },
    /// The id was used before.
    #[error(
        "cannot change member {member}: it was removed, and IDs cannot be reused; add its address \
         with `oast operator raft add-learner` and start it with an empty data directory"
    )]
    Retired {
        /// The member in the request.
        member: u64,
    },
    /// The address is invalid.
    #[error(
        "cannot add a member at `{address}`: specify the host:port at which the other members can \
         reach it"
    )]
    Address {
        /// As given.
        address: String,
    },
    /// A member already has this address.
    #[error(
        "cannot add a member at {address}: member {member} already has this address; remove that \
         member first if it is dead"
    )]
    AddressTaken {
        /// As given.
        address: String,
        /// The member with this address.
        member: u64,
    },
    /// The new voters would have no quorum.
    #[error(
        "cannot change the group: the voters would be {}, of which only {} responded recently, \
         and {needed} are needed for a quorum; start the others first, or remove the dead ones",
        format_member_list(voters),
        format_member_list(answered)
    )]
    NoQuorum {
        /// Voters after the change.
        voters: Vec<u64>,
        /// The voters that responded recently.
        answered: Vec<u64>,
        /// Quorum size.
        needed: usize,
    },
    /// No voter would remain.
    #[error(
        "cannot remove member {member}: it is the last voter; a group needs at least one, so \
         promote another member first"
    )]
    LastVoter {
        /// The member in the request.
        member: u64,
    },
    /// The member may hold the only copy of part of the history.
    #[error(
        "cannot remove member {member}: the leader does not have the full history of finished \
         work yet, and member {member} may be the only one that has the rest; wait until `oast \
         operator raft status` on the leader shows no missing history, or transfer leadership to \
         a member that has it. If the disk of member {member} is gone, pass `--disk-lost`"
    )]
    History {
        /// The member in the request.
        member: u64,
    },
    /// The learner lags too far and would slow down the group as a voter.
    #[error(
        "cannot promote member {member}: it is {lag} entries behind the leader, and the limit is \
         {allowed}; wait until `oast operator raft list-peers` shows that it has caught up"
    )]
    Lags {
        /// The member in the request.
        member: u64,
        /// Entries behind.
        lag: u64,
        /// Entries allowed.
        allowed: u64,
    },
    /// The member is unresponsive.
    #[error(
        "cannot {what} member {member}: it has not responded recently; start it, and check that \
         the other members can reach it at {address}"
    )]
    Silent {
        /// The requested operation, as a verb.
        what: &'static str,
        /// The member in the request.
        member: u64,
        /// The member's address.
        address: String,
    },
    /// Only voters can lead or be replaced.
    #[error(
        "cannot {what} member {member}: it is a learner and has no vote; promote it first with \
         `oast operator raft promote {member}`"
    )]
    Learner {
        /// The requested operation, as a verb.
        what: &'static str,
        /// The member in the request.
        member: u64,
    },
    /// No member can take over.
    #[error(
        "cannot transfer leadership: no other voter has responded recently; start another voter \
         first"
    )]
    NoHeir,
    /// The intended leader's clock is skewed.
    #[error(
        "cannot transfer leadership to member {member}: its clock differs from the others' by \
         {offset_ms} ms; correct it first"
    )]
    SkewedHeir {
        /// The member in the request.
        member: u64,
        /// Its clock minus that of most members.
        offset_ms: i64,
    },
    /// This address was not added.
    #[error(
        "cannot join the group at {address}: no member has been added at that address; run `oast \
         operator raft add-learner {address}` first"
    )]
    NotInvited {
        /// The joining member's address.
        address: String,
    },
    /// The address belongs to another data directory.
    #[error(
        "cannot join the group at {address}: member {member} joined from that address with a \
         different data directory, which must not be replaced by an empty one. Restore it, or run \
         `oast operator raft remove-peer {member}` and then `oast operator raft add-learner \
         {address}`"
    )]
    AnotherDirectory {
        /// The joining member's address.
        address: String,
        /// The member that joined from this address.
        member: u64,
    },
    /// The change became invalid between proposal and commit.
    #[error(
        "cannot change the group: the change was no longer valid when it was applied ({problem}); \
         check `oast operator raft list-peers`"
    )]
    PassedOver {
        /// Why it is invalid.
        problem: String,
    },
    /// The change may or may not take effect.
    #[error(
        "cannot change the group: no quorum confirmed the change in time, but it may still take \
         effect; check `oast operator raft status`, or retry with the same request ID"
    )]
    Unknown,
    /// This member is shutting down.
    #[error("cannot change the group: this member is stopping")]
    Stopped,
}

fn format_member_list(members: &[u64]) -> String {
    if members.is_empty() {
        return "none".to_owned();
    }
    let members: Vec<String> = members.iter().map(u64::to_string).collect();
    members.join(", ")
}
