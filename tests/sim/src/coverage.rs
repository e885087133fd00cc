//! Coverage counters: faults, and the ledger's results for each kind of command.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use oast_ledger::state::{Command, CommandRejection, CommandReply};

/// Counts by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Coverage {
    faults: BTreeMap<&'static str, u64>,
    transitions: BTreeMap<(&'static str, &'static str), u64>,
}

/// Faults that must have happened for a run of many seeds to mean anything.
pub const FAULTS: &[&str] = &[
    "member killed",
    "release delivered",
    "settings rolled out",
    "team renamed",
    "repository moved",
    "hosted repository moved",
    "fleet moved",
    "backup restored",
    "restored fleet matched",
    "restored fleet kept",
    "restored fleet enforced",
    "member lost power",
    "member lost unsynced writes",
    "member's state damaged",
    "member's disk failed",
    "member's disk slow",
    "member's disk nearly full",
    "member's disk full",
    "leader stepped aside",
    "write refused for lack of room",
    "member upgraded",
    "member paused",
    "member's calendar jumped",
    "member cut off",
    "link cut one way",
    "group split",
    "leadership handed over",
    "election forced",
    "election contested",
    "member added",
    "learner promoted",
    "member removed",
    "member replaced",
    "member kept for its history",
    "member's disk wiped",
    "wiped member refused",
    "removed member stopped",
    "stranger refused",
    "change given up",
    "message lost",
    "message doubled",
    "snapshot made",
    "snapshot failed",
    "snapshot fetched",
    "snapshot fetch failed",
    "history fetched",
    "log compacted",
    "worker killed",
    "worker killed in a call",
    "worker drained",
    "worker paused",
    "worker paused in a call",
    "worker cut off",
    "worker cut from the cloud",
    "stream broken",
    "lease expired",
    "decision repeated",
    "decision delayed",
    "late report refused",
    "cloud call lost",
    "cloud answer lost",
    "cloud call late",
    "cloud call doubled",
    "cloud call refused by etag",
    "instance crashed",
    "instance repaired",
    "instance hung",
    "database lost",
    "fleet scaled in",
    "rollout scaled out",
    "batch from a fast copy",
    "unhealthy instance replaced",
    "command's outcome unknown",
    "worker killed during a command",
    "leader killed during a command",
    "request repeated",
    "request outcome unknown",
    "delivery unanswered",
    "message delivered twice",
];

/// The results that each kind of command must have produced.
pub const TRANSITIONS: &[(&str, &str)] = &[
    ("InitFarm", "done"),
    ("InitFarm", "unchanged"),
    ("InitFarm", "wrong state"),
    ("CreateToken", "done"),
    ("CreateToken", "wrong state"),
    ("CreateToken", "denied"),
    ("RevokeToken", "done"),
    ("RevokeToken", "not found"),
    ("RevokeToken", "denied"),
    ("ApplyResource", "revision"),
    ("ApplyResource", "unchanged"),
    ("ApplyResource", "moved"),
    ("ApplyResource", "not found"),
    ("ApplyResource", "forbidden"),
    ("ApplyResource", "denied"),
    ("DeleteResource", "done"),
    ("DeleteResource", "not found"),
    ("DeleteResource", "wrong state"),
    ("DeleteResource", "denied"),
    ("SetSecret", "revision"),
    ("SetSecret", "not found"),
    ("SetSecret", "denied"),
    ("SubmitRun", "run"),
    ("SubmitRun", "not found"),
    ("SubmitRun", "denied"),
    ("StartRun", "run"),
    ("StartRun", "not found"),
    ("StartRun", "denied"),
    ("CancelRun", "done"),
    ("CancelRun", "not found"),
    ("CancelRun", "wrong state"),
    ("CancelRun", "denied"),
    ("ObserveRefs", "run"),
    ("ObserveRefs", "unchanged"),
    ("ObserveRefs", "not found"),
    ("GrantLease", "lease"),
    ("GrantLease", "wrong state"),
    ("GrantLease", "exhausted"),
    ("GrantLease", "not found"),
    ("ExpireLease", "done"),
    ("ExpireLease", "stale token"),
    ("BeginIncarnation", "done"),
    ("BeginIncarnation", "unchanged"),
    ("LocateWorker", "done"),
    ("Report", "done"),
    ("Report", "stale token"),
    ("Report", "wrong state"),
    ("BeginBatch", "task"),
    ("BeginBatch", "wrong state"),
    ("JudgeBatch", "done"),
    ("JudgeBatch", "wrong state"),
    ("ConcludeRollout", "done"),
    ("ConcludeRollout", "not found"),
    ("BeginRollout", "rollout"),
    ("BeginRollout", "wrong state"),
    ("BeginRollout", "not found"),
    ("BeginRollout", "forbidden"),
    ("BeginRollout", "denied"),
    ("BeginRollout", "policy"),
    ("AbortRollout", "done"),
    ("AbortRollout", "unchanged"),
    ("AbortRollout", "not found"),
    ("AbortRollout", "denied"),
    ("FireCron", "run"),
    ("FireCron", "unchanged"),
    ("RetryRun", "run"),
    ("RetryRun", "wrong state"),
    ("RetryRun", "not found"),
    ("PruneHistory", "done"),
    ("PruneHistory", "forbidden"),
    ("CreateJoinToken", "done"),
    ("CreateJoinToken", "wrong state"),
    ("CreateJoinToken", "denied"),
    ("RevokeJoinToken", "done"),
    ("RevokeJoinToken", "not found"),
    ("JoinWorker", "done"),
    ("JoinWorker", "unchanged"),
    ("JoinWorker", "forbidden"),
    ("RaiseVersion", "done"),
    ("RaiseVersion", "unchanged"),
    ("RaiseVersion", "wrong state"),
    ("RaiseVersion", "denied"),
    ("HoldVersion", "done"),
    ("HoldVersion", "unchanged"),
    ("HoldVersion", "denied"),
    ("RevokeLayer", "revoked"),
    ("RevokeLayer", "unchanged"),
    ("RevokeLayer", "not found"),
    ("RevokeLayer", "denied"),
    ("SteerRollout", "done"),
    ("SteerRollout", "unchanged"),
    ("SteerRollout", "not found"),
    ("SteerRollout", "wrong state"),
    ("SteerRollout", "denied"),
    ("Freeze", "done"),
    ("Freeze", "unchanged"),
    ("Freeze", "not found"),
    ("Freeze", "denied"),
    ("RestartFleet", "rollout"),
    ("RestartFleet", "wrong state"),
    ("RestartFleet", "not found"),
    ("RestartFleet", "denied"),
    ("StartCommand", "task"),
    ("StartCommand", "wrong state"),
    ("StartCommand", "denied"),
    ("CancelCommand", "done"),
    ("CancelCommand", "unchanged"),
    ("MoveChannel", "moved to"),
    ("MoveChannel", "not found"),
    ("MoveChannel", "denied"),
    ("RevokeVersion", "revoked"),
    ("RevokeVersion", "done"),
    ("RevokeVersion", "unchanged"),
    ("RevokeVersion", "not found"),
    ("RevokeVersion", "denied"),
    ("DeleteVersion", "done"),
    ("DeleteVersion", "wrong state"),
    ("DeleteVersion", "not found"),
    ("DeleteVersion", "denied"),
    ("DeleteChannel", "not found"),
    ("ChangeMember", "done"),
    ("ChangeMember", "denied"),
    ("RecordTokenUse", "denied"),
    ("PruneResource", "denied"),
    ("InterruptSoak", "denied"),
    ("RecordHealth", "done"),
    ("Reorganize", "done"),
    ("Reorganize", "wrong state"),
    ("ShareImage", "done"),
    ("ShareImage", "not found"),
    ("StartRescan", "wrong state"),
    ("ObserveOtherRefs", "run"),
    ("ObserveOtherRefs", "done"),
    ("PermitRun", "done"),
    ("ExpireVersions", "done"),
    ("ScaleFleet", "done"),
    ("RecordDeliveries", "done"),
    ("ForgetLayers", "done"),
    ("ForgetLayers", "unchanged"),
    ("StoreSecret", "revision"),
    ("ApplyHeld", "revision"),
    ("DeleteFleetSecret", "wrong state"),
    ("SetSigningKey", "done"),
    ("DeleteSecret", "done"),
    ("DeleteSecret", "not found"),
    ("RemoveWorker", "done"),
    ("ReserveWorker", "done"),
    ("RecordStore", "done"),
    ("PlaceStore", "done"),
    ("PlaceStore", "wrong state"),
    ("ChangeHosted", "done"),
    ("ChangeHosted", "unchanged"),
    ("ChangeHosted", "wrong state"),
    ("WriteCleanup", "done"),
    ("WriteCleanup", "wrong state"),
    ("ChangeExport", "done"),
    ("DecideRestore", "done"),
    ("RecordIncidents", "done"),
];

/// Kinds of command by number; a kind that is missing here is counted as "another kind".
const COMMANDS: &[&str] = &[
    "another kind",
    "InitFarm",
    "CreateToken",
    "RevokeToken",
    "ApplyResource",
    "DeleteResource",
    "SetSecret",
    "SubmitRun",
    "CancelRun",
    "ObserveRefs",
    "GrantLease",
    "ExpireLease",
    "BeginIncarnation",
    "Report",
    "BeginBatch",
    "JudgeBatch",
    "ConcludeRollout",
    "BeginRollout",
    "AbortRollout",
    "FireCron",
    "RetryRun",
    "PruneHistory",
    "CreateJoinToken",
    "RevokeJoinToken",
    "JoinWorker",
    "RaiseVersion",
    "HoldVersion",
    "RevokeLayer",
    "SteerRollout",
    "Freeze",
    "MoveChannel",
    "RevokeVersion",
    "DeleteVersion",
    "ForgetLayers",
    "ResizeSet",
    "StartRun",
    "DeleteSecret",
    "RemoveWorker",
    "NoteAudit",
    "SealAudit",
    "ReserveWorker",
    "TrimAudit",
    "DrainWorker",
    "ReleaseName",
    "GrantShell",
    "RestartFleet",
    "StoreSecret",
    "MaintainSecrets",
    "SetSigningKey",
    "ReleaseUser",
    "DeleteChannel",
    "RecordStore",
    "ExpireVersions",
    "RecordGallery",
    "ApplyHeld",
    "DeleteFleetSecret",
    "ScaleFleet",
    "StartCommand",
    "CancelCommand",
    "ShareImage",
    "StartRescan",
    "ObserveOtherRefs",
    "PermitRun",
    "RecordDeliveries",
    "PlaceStore",
    "ChangeHosted",
    "WriteCleanup",
    "ChangeExport",
    "LocateWorker",
    "ChangeMember",
    "RecordTokenUse",
    "PruneResource",
    "Reorganize",
    "InterruptSoak",
    "RecordHealth",
    "DecideRestore",
    "RecordIncidents",
];

/// The name of a kind of command.
pub fn command_name(command: &Command) -> &'static str {
    let kind = usize::try_from(command.kind()).unwrap_or(0);
    COMMANDS.get(kind).copied().unwrap_or(COMMANDS[0])
}

/// The name of a result. The match is not exhaustive, so a new result counts as "other".
pub fn answer_name(result: &Result<CommandReply, CommandRejection>) -> &'static str {
    let names: [(&str, bool); 17] = [
        ("done", matches!(result, Ok(CommandReply::Done))),
        ("unchanged", matches!(result, Ok(CommandReply::Unchanged))),
        ("revision", matches!(result, Ok(CommandReply::Revision(_)))),
        ("run", matches!(result, Ok(CommandReply::Run(_)))),
        ("lease", matches!(result, Ok(CommandReply::Lease(_)))),
        ("rollout", matches!(result, Ok(CommandReply::Rollout(_)))),
        ("task", matches!(result, Ok(CommandReply::Task(_)))),
        (
            "revoked",
            matches!(result, Ok(CommandReply::Revoked { .. })),
        ),
        ("moved to", matches!(result, Ok(CommandReply::Moved { .. }))),
        ("policy", matches!(result, Err(CommandRejection::Policy(_)))),
        ("denied", matches!(result, Err(CommandRejection::Denied(_)))),
        (
            "not found",
            matches!(result, Err(CommandRejection::NotFound { .. })),
        ),
        (
            "stale token",
            matches!(result, Err(CommandRejection::StaleToken { .. })),
        ),
        (
            "wrong state",
            matches!(result, Err(CommandRejection::WrongState(_))),
        ),
        (
            "moved",
            matches!(result, Err(CommandRejection::Moved { .. })),
        ),
        (
            "forbidden",
            matches!(
                result,
                Err(CommandRejection::Forbidden(_) | CommandRejection::Refused(_))
            ),
        ),
        (
            "exhausted",
            matches!(result, Err(CommandRejection::Exhausted(_))),
        ),
    ];
    let found = names.into_iter().find(|(_, is)| *is);
    found.map_or("other", |(name, _)| name)
}

impl Coverage {
    /// A fault happened.
    pub fn fault(&mut self, name: &'static str) {
        debug_assert!(FAULTS.contains(&name), "`{name}` is not in the table");
        *self.faults.entry(name).or_default() += 1;
    }

    /// How often a fault happened.
    pub fn faults(&self, name: &str) -> u64 {
        self.faults.get(name).copied().unwrap_or(0)
    }

    /// A command was applied for the first time anywhere.
    pub fn transition(
        &mut self,
        command: &Command,
        result: &Result<CommandReply, CommandRejection>,
    ) {
        let key = (command_name(command), answer_name(result));
        *self.transitions.entry(key).or_default() += 1;
    }

    /// Adds another seed's coverage.
    pub fn add(&mut self, other: &Coverage) {
        for (name, count) in &other.faults {
            *self.faults.entry(name).or_default() += count;
        }
        for (key, count) in &other.transitions {
            *self.transitions.entry(*key).or_default() += count;
        }
    }

    /// The expected events that never happened.
    pub fn missing(&self) -> Vec<String> {
        let faults = FAULTS
            .iter()
            .filter(|name| !self.faults.contains_key(*name))
            .map(|name| format!("fault: {name}"));
        let transitions = TRANSITIONS
            .iter()
            .filter(|key| !self.transitions.contains_key(*key))
            .map(|(command, answer)| format!("transition: {command} -> {answer}"));
        faults.chain(transitions).collect()
    }

    /// Formats the counts as a table.
    pub fn table(&self) -> String {
        let mut text = String::from("faults and events of the world\n");
        for name in FAULTS {
            let count = self.faults(name);
            let _ = writeln!(text, "  {name:<32} {count:>12}");
        }
        text.push_str("what the ledger made of commands\n");
        let expected = TRANSITIONS.iter().map(|key| (*key, 0));
        let mut all: BTreeMap<(&str, &str), u64> = expected.collect();
        for (key, count) in &self.transitions {
            all.insert(*key, *count);
        }
        for ((command, answer), count) in all {
            let _ = writeln!(text, "  {command:<18} {answer:<13} {count:>12}");
        }
        text
    }
}
