//! Raft options and the constraints between them.

use std::time::Duration;

use oast_daemon::build_info::BuildInfo;

/// Options of one member. Timing must be the same on all members of a group.
#[derive(Clone, Debug)]
pub struct RaftOptions {
    /// Raft's unit of time. Default 50 ms.
    pub tick: Duration,
    /// Ticks without contact after which the leader is presumed dead. Each voter waits this long
    /// plus a different fraction of the same period. Default 10: a killed leader is replaced after
    /// 0.5 to 0.85 s.
    pub election_ticks: usize,
    /// Ticks between heartbeats. Default 2; at most a third of `election_ticks`.
    pub heartbeat_ticks: usize,
    /// How long a command may wait for others to share its log entry while an earlier entry is
    /// waiting for a quorum. Default 1 ms.
    pub gather: Duration,
    /// How long the leader waits for a new entry to carry the commit index to followers before
    /// sending it separately. Default 2 ms, about the time that a client needs to send its next
    /// command after a response.
    pub tell_after: Duration,
    /// Maximum commands per log entry. Default 256.
    pub max_entry_commands: usize,
    /// Size in bytes at which no more commands are added to a log entry. Default 64 KiB.
    pub max_entry_bytes: usize,
    /// Largest single command in bytes. Default 4 MiB.
    pub max_command_bytes: usize,
    /// Bytes of proposals that may wait for a majority; more are refused as overload. Default 8
    /// MiB.
    pub max_uncommitted_bytes: u64,
    /// Largest append message in bytes. Default 256 KiB.
    pub max_message_bytes: u64,
    /// Maximum in-flight append messages per follower. Default 256.
    pub max_inflight_messages: usize,
    /// Bytes of committed entries applied in one round. Default 4 MiB.
    pub max_apply_bytes: u64,
    /// Capacity of the driver's event queue. Excess events are rejected, or dropped if they come
    /// from peers. Default 4096.
    pub queue: usize,
    /// A snapshot is taken after this many entries, or after `snapshot_bytes` if that comes first.
    /// Default 50,000.
    pub snapshot_entries: u64,
    /// A snapshot is taken after this many bytes of entries. Default 192 MiB; the log reclaims no
    /// space until it reaches 256 MiB.
    pub snapshot_bytes: u64,
    /// Minimum bytes of entries between snapshots, as a multiple of the last snapshot's size.
    /// Default 3; with 1, snapshots took a sixth of the members' work under load. A higher value
    /// only increases the log's size on disk.
    pub snapshot_growth: u64,
    /// Entries kept below a snapshot for followers that are only a little behind. Default 5,000.
    pub trailing_entries: u64,
    /// Ticks after which an unanswered snapshot offer is repeated. Default 40.
    pub snapshot_retry_ticks: u64,
    /// Ticks after which a read index request is retried. Default 6.
    pub read_retry_ticks: u64,
    /// Ticks after which a read times out. Default 100.
    pub read_timeout_ticks: u64,
    /// Entries between comparisons of the members' states. Must be the same on all members of a
    /// group. Default 1,000.
    pub digest_entries: u64,
    /// Entries that a learner may be behind when it is promoted. Default 1,000.
    pub promote_lag: u64,
    /// Ticks after which a membership change times out. Default 100.
    pub change_timeout_ticks: u64,
    /// Maximum offset from the median of the voters' clocks at which a member may lead, in
    /// milliseconds. Default 500.
    pub max_skew_ms: u64,
    /// Makes election timing repeatable. Members of one group share it.
    pub seed: u64,
    /// The highest cluster version that this member supports and advertises to its peers. Default
    /// 1.
    pub supported_version: u32,
    /// The version and commit that this member announces to its peers. Default: none.
    pub build: BuildInfo,
}

impl Default for RaftOptions {
    fn default() -> Self {
        RaftOptions {
            tick: Duration::from_millis(50),
            election_ticks: 10,
            heartbeat_ticks: 2,
            gather: Duration::from_millis(1),
            tell_after: Duration::from_millis(2),
            max_entry_commands: 256,
            max_entry_bytes: 64 << 10,
            max_command_bytes: 4 << 20,
            max_uncommitted_bytes: 8 << 20,
            max_message_bytes: 256 << 10,
            max_inflight_messages: 256,
            max_apply_bytes: 4 << 20,
            queue: 4096,
            snapshot_entries: 50_000,
            snapshot_bytes: 192 << 20,
            snapshot_growth: 3,
            trailing_entries: 5_000,
            snapshot_retry_ticks: 40,
            read_retry_ticks: 6,
            read_timeout_ticks: 100,
            digest_entries: 1_000,
            promote_lag: 1_000,
            change_timeout_ticks: 100,
            max_skew_ms: 500,
            seed: 0,
            supported_version: 1,
            build: BuildInfo::default(),
        }
    }
}

/// The options are invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid consensus options: {0}")]
pub struct OptionsError(&'static str);

impl RaftOptions {
    /// Checks the relations between the fields.
    ///
    /// # Errors
    /// [`OptionsError`] naming the first violated constraint.
    pub fn validate(&self) -> Result<(), OptionsError> {
        let rules = [
            (!self.tick.is_zero(), "the tick must be greater than zero"),
            (
                self.heartbeat_ticks >= 1,
                "heartbeat_ticks must be at least 1",
            ),
            (
                self.election_ticks >= 3 * self.heartbeat_ticks,
                "election_ticks must be at least three times heartbeat_ticks",
            ),
            (
                self.max_entry_commands >= 1,
                "max_entry_commands must be at least 1",
            ),
            (
                self.max_uncommitted_bytes >= self.max_command_bytes as u64,
                "max_uncommitted_bytes must be large enough for one command of max_command_bytes",
            ),
            (
                self.max_message_bytes > 0,
                "max_message_bytes must be at least 1",
            ),
            (
                self.max_inflight_messages >= 1,
                "max_inflight_messages must be at least 1",
            ),
            (self.queue >= 16, "queue must be at least 16"),
            (
                self.snapshot_entries >= 1,
                "snapshot_entries must be at least 1",
            ),
            (
                self.digest_entries >= 1,
                "digest_entries must be at least 1",
            ),
            (
                self.read_timeout_ticks > self.read_retry_ticks,
                "read_timeout_ticks must be greater than read_retry_ticks",
            ),
        ];
        match rules.into_iter().find(|(holds, _)| !holds) {
            Some((_, problem)) => Err(OptionsError(problem)),
            None => Ok(()),
        }
    }
}
