//! The cluster version, and the effect of a restore on sequence numbers.
//!
//! ```text
//! every member supports N, version not held --RaiseVersion{N}--> farm.version = N
//! ```
//!
//! The version rises one command at a time and never falls. A command kind is proposed only when
//! the version is at least [`Command::since`]. Changed behaviour in `apply` checks
//! [`Ledger::has`], because the same bytes must have the same effect on an old and a new
//! binary. A new binary therefore changes nothing until every member runs it, and a member that was
//! not upgraded stops instead of guessing (CONTRIBUTING, "Change what is replicated").
//!
//! An *era* is a range of sequence numbers contained in this farm's state. A restore starts a new
//! era, which distinguishes lost numbers from valid ones.

use oast_model::feature::Feature;
use oast_model::ids::Seq;
use oast_model::principal::{AccessVerb, Principal};
use oast_model::reason::{EndReason, ReasonCode, UserRemark, released};
use oast_model::time::Timestamp;
use serde::{Deserialize, Serialize};

use super::fleets::defaults;
use super::runs::revoke;
use super::teams::users;
use super::{Command, CommandRejection, CommandReply, FarmRecord, Ledger};

/// The highest cluster version that this binary supports.
pub const VERSION: u32 = 5;

/// The last command kind of each version, from version 1 on. The last entry follows
/// [`Command::LAST_KIND`] until that version is released; then a new entry is added.
const LAST_KINDS: [u32; VERSION as usize] = [26, 35, 44, 72, Command::LAST_KIND];

/// Numbers that were issued before a restore and are part of this farm.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreEra {
    /// The start of the era.
    pub first: Seq,
    /// The last number that survived.
    pub last: Seq,
}

/// A watch position that this farm never reached.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ForeignPosition {
    /// The position was issued after the state that the farm was restored to.
    #[error(
        "position {position} is from another epoch: the farm was restored to its state at {kept} and continues from {begun}; watch again from the beginning"
    )]
    AnotherEpoch {
        /// The requested position.
        position: Seq,
        /// The last valid number before the current epoch.
        kept: Seq,
        /// The start of the current epoch.
        begun: Seq,
    },
    /// The position was never issued.
    #[error(
        "position {position} was never reached: the farm is at {last}; watch again from the beginning"
    )]
    NotYet {
        /// The requested position.
        position: Seq,
        /// The last number.
        last: Seq,
    },
}

/// Leaves a field out of the stored record, so that a farm that does not use it keeps its bytes.
pub(super) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// The human-readable name of the table with this tag.
pub fn table_name(tag: u8) -> Option<&'static str> {
    const NAMES: [&str; 18] = [
        "farm",
        "tokens",
        "teams",
        "repositories",
        "refs",
        "crons",
        "fleets",
        "secrets",
        "runs",
        "tasks",
        "leases",
        "workers",
        "layers",
        "images",
        "versions",
        "rollouts",
        "requests",
        "join tokens",
    ];
    match tag {
        super::FINISHED => Some("finished"),
        19 => Some("revoked layers"),
        20 => Some("removed workers"),
        21 => Some("reserved workers"),
        22 => Some("drained workers"),
        23 => Some("hosted repositories"),
        24 => Some("shells"),
        25 => Some("image claims"),
        26 => Some("secret values"),
        27 => Some("deleted secrets"),
        28 => Some("keyring"),
        29 => Some("key vaults"),
        30 => Some("users"),
        31 => Some("deleted teams"),
        32 => Some("settings revisions"),
        33 => Some("tags and pull requests"),
        34 => Some("outbox"),
        35 => Some("outbox destinations"),
        36 => Some("notification topics"),
        37 => Some("hosted packs"),
        38 => Some("hosted refs"),
        39 => Some("LFS objects"),
        40 => Some("cleanup records"),
        41 => Some("worker sites"),
        42 => Some("usage"),
        43 => Some("former team names"),
        44 => Some("moved objects"),
        tag => NAMES.get(usize::from(tag)).copied(),
    }
}

impl Command {
    /// The minimum cluster version for this command's kind and fields.
    pub fn since(&self) -> u32 {
        let version = LAST_KINDS.partition_point(|last| *last < self.kind()) + 1;
        u32::try_from(version)
            .unwrap_or(u32::MAX)
            .max(self.features().cluster_version())
    }
}

impl Ledger {
    /// Whether every member supports `feature`, so that it is in force.
    pub fn has(&self, feature: Feature) -> bool {
        self.farm().version >= feature.cluster_version()
    }

    /// A reason in a form that every member can read in a command.
    pub fn proposable_reason(&self, code: ReasonCode) -> EndReason {
        match self.has(Feature::ReasonCodes) {
            true => code.into(),
            false => released::sentence_of(&code)
                .unwrap_or_else(|| code.to_string())
                .into(),
        }
    }

    /// What a run or rollout records of the user who ended it.
    pub(super) fn remark_of(&self, who: &Principal, note: &str) -> UserRemark {
        let is_omitted = note.trim().is_empty() && self.has(Feature::OptionalReasons);
        UserRemark::new(&who.name, (!is_omitted).then_some(note))
    }

    /// Checks that this farm issued `position` and still contains that history. Only meaningful on
    /// a state at least as new as the one that the position's holder saw.
    ///
    /// # Errors
    /// [`ForeignPosition`], for the client that tried to resume from there.
    pub fn check_position(&self, position: Seq) -> Result<(), ForeignPosition> {
        let farm = self.farm();
        let kept_seq = farm.eras.last().map(|era| era.last).unwrap_or_default();
        if position > farm.seq {
            return Err(ForeignPosition::NotYet {
                position,
                last: farm.seq,
            });
        }
        let past = |era: &RestoreEra| era.first <= position && position <= era.last;
        if position >= farm.begun || farm.eras.iter().any(past) {
            return Ok(());
        }
        Err(ForeignPosition::AnotherEpoch {
            position,
            kept: kept_seq,
            begun: farm.begun,
        })
    }

    /// Starts `epoch`, so that all later numbers exceed earlier ones, and puts the farm on hold.
    /// `state_at` is the time of the last command. This is not a command and is valid only on state
    /// that is not yet replicated.
    ///
    /// # Panics
    /// If the epoch is not higher than the current one.
    pub fn begin_epoch(&mut self, epoch: u64, state_at: Timestamp) {
        let farm = farm_record_mut(self);
        let first_seq =
            Seq::epoch_start(epoch).expect("the second of a restore fits into an epoch");
        assert!(
            first_seq > farm.seq,
            "epoch {epoch} does not come after {}",
            farm.seq
        );
        farm.eras.push(RestoreEra {
            first: farm.begun,
            last: farm.seq,
        });
        farm.begun = first_seq;
        farm.seq = first_seq;
        self.abandon_migration();
        self.hold_after_restore(epoch, state_at);
    }
}

fn farm_record_mut(ledger: &mut Ledger) -> &mut FarmRecord {
    ledger
        .farm
        .get_mut(&0)
        .expect("the farm's own record always exists")
}

pub(super) fn raise_cluster_version(
    ledger: &mut Ledger,
    to: u32,
) -> Result<CommandReply, CommandRejection> {
    let farm = farm_record_mut(ledger);
    if to <= farm.version {
        return Ok(CommandReply::Unchanged);
    }
    if farm.version_held {
        return Err(CommandRejection::WrongState(format!(
            "the cluster version is held at {}",
            farm.version
        )));
    }
    let from = std::mem::replace(&mut farm.version, to);
    if from < Feature::UserBindings.cluster_version() && ledger.has(Feature::UserBindings) {
        users::keep_session_roles(ledger);
        // Sign-in came with groups, so earlier farms have no role lists.
        if from >= Feature::TeamGroups.cluster_version() {
            farm_record_mut(ledger).listed = Some(super::ListedKinds::new());
        }
    }
    if from < Feature::StoredDefaults.cluster_version() && ledger.has(Feature::StoredDefaults) {
        defaults::store_for_existing(ledger, from);
    }
    let lasting = Feature::LastingRevocations;
    if from < lasting.cluster_version() && ledger.has(lasting) {
        revoke::mark_restored_versions(ledger);
    }
    Ok(CommandReply::Done)
}

pub(super) fn hold_cluster_version(
    ledger: &mut Ledger,
    who: &Principal,
    is_held: bool,
) -> Result<CommandReply, CommandRejection> {
    ledger.check_access(who, AccessVerb::Manage, None)?;
    let farm = farm_record_mut(ledger);
    if farm.version_held == is_held {
        return Ok(CommandReply::Unchanged);
    }
    farm.version_held = is_held;
    Ok(CommandReply::Done)
}

#[cfg(test)]
mod tests {
    use oast_model::principal::TeamRole;

    use super::super::CommandRequest;
    use super::*;

    #[test]
    fn the_newest_version_has_every_feature() {
        use oast_model::feature::FeatureSet;
        assert_eq!(FeatureSet::up_to(VERSION), FeatureSet::ALL);
    }

    fn farm() -> Ledger {
        let mut ledger = Ledger::new();
        let init = Command::InitFarm {
            name: "test".into(),
            admin: "h".into(),
            worker: "w".into(),
        };
        assert_eq!(
            ask(&mut ledger, Principal::farm(), init),
            Ok(CommandReply::Done)
        );
        ledger
    }

    fn ask(
        ledger: &mut Ledger,
        principal: Principal,
        command: Command,
    ) -> Result<CommandReply, CommandRejection> {
        let request = CommandRequest {
            principal,
            request_id: None,
            command,
        };
        ledger.apply(Timestamp::from_millis(1), request).result
    }

    fn user(role: TeamRole) -> Principal {
        Principal::user("ann", role, None)
    }

    #[test]
    fn the_version_rises_once_and_never_falls() {
        let mut ledger = farm();
        assert!(!ledger.has(Feature::LayerParents));
        let raise = |to| Command::RaiseVersion { to };
        assert_eq!(
            ask(&mut ledger, Principal::farm(), raise(2)),
            Ok(CommandReply::Done)
        );
        assert!(ledger.has(Feature::LayerParents) && !ledger.has(Feature::AuditLog));
        for to in [2, 1] {
            assert_eq!(
                ask(&mut ledger, Principal::farm(), raise(to)),
                Ok(CommandReply::Unchanged)
            );
        }
        assert_eq!(ledger.farm().version, 2);
    }

    #[test]
    fn only_the_leader_raises_the_version_and_only_an_administrator_holds_it() {
        let mut ledger = farm();
        let raise = Command::RaiseVersion { to: 2 };
        let hold = |held| Command::HoldVersion { held };
        for who in [user(TeamRole::Admin), Principal::worker("w")] {
            let refused = ask(&mut ledger, who, raise.clone());
            assert!(
                matches!(refused, Err(CommandRejection::Denied(_))),
                "{refused:?}"
            );
        }
        for who in [
            user(TeamRole::Operator),
            user(TeamRole::Viewer),
            Principal::worker("w"),
        ] {
            let refused = ask(&mut ledger, who, hold(true));
            assert!(
                matches!(refused, Err(CommandRejection::Denied(_))),
                "{refused:?}"
            );
        }
        let admin = || user(TeamRole::Admin);
        assert_eq!(
            ask(&mut ledger, admin(), hold(true)),
            Ok(CommandReply::Done)
        );
        assert_eq!(
            ask(&mut ledger, admin(), hold(true)),
            Ok(CommandReply::Unchanged)
        );
        let held = ask(&mut ledger, Principal::farm(), raise.clone());
        assert!(
            matches!(held, Err(CommandRejection::WrongState(_))),
            "{held:?}"
        );
        assert_eq!(
            ask(&mut ledger, admin(), hold(false)),
            Ok(CommandReply::Done)
        );
        assert_eq!(
            ask(&mut ledger, Principal::farm(), raise),
            Ok(CommandReply::Done)
        );
    }

    #[test]
    fn command_kinds_are_assigned_to_cluster_versions_in_order() {
        assert_eq!(Command::HoldVersion { held: true }.since(), 1);
        assert!(LAST_KINDS.is_sorted());
        assert_eq!(
            LAST_KINDS[..4],
            [26, 35, 44, 72],
            "released versions are closed"
        );
        assert_eq!(LAST_KINDS.last(), Some(&Command::LAST_KIND));
        for (key, _) in farm().records() {
            assert!(table_name(key[0]).is_some(), "table {}", key[0]);
        }
    }

    #[test]
    fn positions_lost_in_a_restore_are_rejected() {
        let mut ledger = farm();
        let raise = |to| Command::RaiseVersion { to };
        for _ in 0..9 {
            let _ = ask(&mut ledger, Principal::farm(), raise(1));
        }
        let kept = ledger.seq();
        assert_eq!(kept, Seq::from_u64(10));
        ledger.begin_epoch(100, Timestamp::EPOCH);
        let first = ledger.seq().next();
        let _ = ask(&mut ledger, Principal::farm(), raise(1));
        assert_eq!(ledger.seq(), first, "the first command of the new epoch");
        assert!(first > kept);
        for good in [Seq::ZERO, Seq::from_u64(1), kept, first] {
            assert_eq!(ledger.check_position(good), Ok(()), "{good}");
        }
        let lost = Seq::from_u64(11);
        let why = ledger
            .check_position(lost)
            .expect_err("issued after the snapshot");
        assert!(why.to_string().contains("from another epoch"), "{why}");
        assert!(matches!(
            ledger.check_position(first.next()),
            Err(ForeignPosition::NotYet { .. })
        ));
        // A second restore keeps both stretches apart.
        ledger.begin_epoch(200, Timestamp::EPOCH);
        assert_eq!(ledger.check_position(kept), Ok(()));
        assert_eq!(ledger.check_position(first), Ok(()));
        assert!(ledger.check_position(lost).is_err());
        assert!(ledger.check_position(first.next()).is_err());
    }

    #[test]
    fn a_farm_that_was_never_restored_keeps_the_bytes_of_its_record() {
        let farm = FarmRecord {
            name: "test".into(),
            ..FarmRecord::default()
        };
        let bytes = oast_model::codec::encode(&farm);
        let text = String::from_utf8_lossy(&bytes);
        for field in ["version", "eras", "begun"] {
            assert!(!text.contains(field), "{field}");
        }
        let same: FarmRecord = oast_model::codec::decode(&bytes).expect("readable");
        assert_eq!(same, farm);
    }
}
