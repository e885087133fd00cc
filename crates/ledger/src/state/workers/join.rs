//! Join tokens for workers: short-lived, and valid for one certificate.
//!
//! ```text
//! created -> used by one request => valid only for retries of that request, until it is pruned
//!         -> expired, revoked    => rejected
//! ```
//!
//! The ledger stores the token's hash and the resulting certificate, which is public. The member
//! that handles the request signs before it proposes. Only the certificate that the ledger accepts
//! counts, so a request handled twice yields one certificate. Expiry is checked against the
//! command's `now`.

use std::time::Duration;

use oast_model::digest::Digest;
use oast_model::names::{FleetName, WorkerName};
use oast_model::principal::{AccessVerb, Principal};
use oast_model::time::Timestamp;
use serde::{Deserialize, Serialize};

use super::{removed, reserved};
use crate::state::{ApplyContext, CommandRejection, CommandReply, Ledger};

/// Maximum join tokens per farm, including used and expired ones.
pub const JOIN_TOKENS_MAX: usize = 1_000;
/// Maximum lifetime of a join token.
pub const JOIN_TTL_MAX: Duration = Duration::from_secs(7 * 24 * 60 * 60);
/// How long a token is kept after expiry, so that a retry still gets its response and a reuse gets
/// a specific error.
pub const JOIN_MEMORY: Duration = Duration::from_secs(24 * 60 * 60);
/// Largest chain of certificates that is kept, in bytes.
pub const JOIN_CHAIN_MAX: usize = 16 << 10;
/// Length of the hash prefix that users see as the token's id.
const ID_DIGITS: usize = 12;

/// A single-use join token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinToken {
    /// The only worker that may use the token; absent: the holder chooses a name.
    #[serde(default)]
    pub worker: Option<WorkerName>,
    /// The creator.
    pub created_by: String,
    /// The creation time.
    pub created_at: Timestamp,
    /// The expiry time.
    pub expires_at: Timestamp,
    /// The record of its use, if it was used.
    #[serde(default)]
    pub used: Option<JoinReceipt>,
    /// The worker fleet whose machine received it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fleet: Option<FleetName>,
}

/// The one use of a token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinReceipt {
    /// The worker that joined.
    pub worker: WorkerName,
    /// The worker's request id.
    pub request_id: String,
    /// The hash of the worker's public key.
    pub key: Digest,
    /// The worker's certificate chain (DER), leaf first.
    pub chain: Vec<Vec<u8>>,
    /// The time of use.
    pub at: Timestamp,
}

/// A worker's join request, with the certificate that it gets if the token is valid.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinWorker {
    /// Hash of the token.
    pub token: String,
    /// The joining worker.
    pub worker: WorkerName,
    /// Chosen by the worker, and the same in every retry.
    pub request_id: String,
    /// Hash of the worker's public key, which the request was signed with.
    pub key: Digest,
    /// The certificate chain (DER), leaf first.
    pub chain: Vec<Vec<u8>>,
}

impl JoinToken {
    /// A token's display id: a prefix of its hash.
    pub fn id(hash: &str) -> &str {
        hash.get(..ID_DIGITS).unwrap_or(hash)
    }
}

/// Creates a join token.
pub(crate) fn create_token(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    who: &Principal,
    hash: String,
    (worker, fleet): (Option<WorkerName>, Option<FleetName>),
    ttl: Duration,
) -> Result<CommandReply, CommandRejection> {
    ledger.check_access(who, AccessVerb::Manage, None)?;
    if ttl.is_zero() || ttl > JOIN_TTL_MAX {
        return Err(CommandRejection::Forbidden(format!(
            "a join token can last at most {} hours",
            JOIN_TTL_MAX.as_secs() / 3_600
        )));
    }
    prune_expired(ledger, cx.now);
    if ledger.joins.contains(&hash) {
        return Err(CommandRejection::WrongState(
            "this token is already in use".into(),
        ));
    }
    if ledger.joins.len() >= JOIN_TOKENS_MAX {
        return Err(CommandRejection::Exhausted(format!(
            "a farm can have at most {JOIN_TOKENS_MAX} join tokens: revoke some, or wait until they expire"
        )));
    }
    let token = JoinToken {
        worker,
        created_by: who.name.clone(),
        created_at: cx.now,
        expires_at: cx.now + ttl,
        used: None,
        fleet,
    };
    ledger.joins.insert(hash, token);
    Ok(CommandReply::Done)
}

/// Revokes an unused token. Issued certificates are unaffected.
pub(crate) fn revoke_token(
    ledger: &mut Ledger,
    who: &Principal,
    id: &str,
) -> Result<CommandReply, CommandRejection> {
    ledger.check_access(who, AccessVerb::Manage, None)?;
    let token_entry = ledger
        .joins
        .iter()
        .find(|(hash, _)| JoinToken::id(hash) == id)
        .map(|(hash, token)| (hash.clone(), token.used.is_some()));
    match token_entry {
        None => Err(CommandRejection::NotFound {
            kind: "join token".into(),
            name: id.into(),
        }),
        Some((_, true)) => Err(CommandRejection::WrongState(
            "this join token has already been used and is no longer valid".into(),
        )),
        Some((hash, false)) => {
            ledger.joins.remove(&hash);
            Ok(CommandReply::Done)
        }
    }
}

/// Admits a worker. Idempotent.
pub(crate) fn admit_worker(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    join: JoinWorker,
) -> Result<CommandReply, CommandRejection> {
    let way_out = "an administrator can create another with `oast operator worker-token create`";
    let Some(token) = ledger.joins.get(&join.token) else {
        return Err(CommandRejection::Forbidden(format!(
            "this join token is unknown: it was revoked, has expired, or belongs to another farm; {way_out}"
        )));
    };
    if let Some(used) = &token.used {
        let again = used.request_id == join.request_id
            && used.worker == join.worker
            && used.key == join.key;
        if again {
            return Ok(CommandReply::Unchanged);
        }
        return Err(CommandRejection::Forbidden(format!(
            "this join token was used by worker `{}` at {}: each token admits only one worker; {way_out}",
            used.worker, used.at
        )));
    }
    if let Some(refusal) = removed::worker_rejection(ledger, &join.worker) {
        return Err(refusal);
    }
    if cx.now >= token.expires_at {
        return Err(CommandRejection::Forbidden(format!(
            "this join token was valid until {}, and it is {} by the farm's clock; {way_out}",
            token.expires_at, cx.now
        )));
    }
    if let Some(worker) = &token.worker
        && *worker != join.worker
    {
        return Err(CommandRejection::Forbidden(format!(
            "this join token is for worker `{worker}`, not for `{}`",
            join.worker
        )));
    }
    if let Some(fleet) = &token.fleet {
        check_fleet_name(ledger, fleet, &join.worker)?;
    }
    let bytes: usize = join.chain.iter().map(Vec::len).sum();
    if join.chain.is_empty() || bytes > JOIN_CHAIN_MAX {
        return Err(CommandRejection::Forbidden(format!(
            "a certificate chain must have 1 to {JOIN_CHAIN_MAX} bytes"
        )));
    }
    let token = ledger
        .joins
        .get_mut(&join.token)
        .expect("it was there a moment ago");
    token.used = Some(JoinReceipt {
        worker: join.worker,
        request_id: join.request_id,
        key: join.key,
        chain: join.chain,
        at: cx.now,
    });
    Ok(CommandReply::Done)
}

/// A fleet's team chooses what its machines run, so a machine must not pick a name that is another
/// worker's, that escapes the fleet's reservation, or that a placement lists for another worker.
fn check_fleet_name(
    ledger: &Ledger,
    fleet: &FleetName,
    worker: &WorkerName,
) -> Result<(), CommandRejection> {
    let fleet = fleet.external();
    let is_fleet =
        |name: &&str| *name == fleet || ledger.fleets.keys().any(|key| key.external() == *name);
    let named_after = reserved::fleets_of(worker.as_str()).find(is_fleet);
    let reservation = ledger.reservation(worker.as_str());
    let of_fleet = ledger.reserved.get(&*fleet);
    let is_allowed = match named_after {
        // A machine that is reimaged joins under the name that it had.
        Some(name) => name == fleet && (of_fleet.is_none() || reservation == of_fleet),
        None => of_fleet.is_none() && reservation.is_none() && !ledger.knows_worker(worker),
    };
    match is_allowed && !ledger.lists_as_other_worker(&fleet, worker.as_str()) {
        true => Ok(()),
        false => Err(CommandRejection::Forbidden(format!(
            "this join token is for a machine of fleet `{fleet}`, which cannot use the name `{worker}`: use the machine's name, which starts with `{fleet}--`"
        ))),
    }
}

impl Ledger {
    /// Whether a worker of this name has connected or joined.
    pub(super) fn knows_worker(&self, worker: &WorkerName) -> bool {
        let mut receipts = self.joins.iter().filter_map(|(_, join)| join.used.as_ref());
        self.workers.contains(worker) || receipts.any(|used| used.worker == *worker)
    }
}

/// Deletes long-expired tokens, scanning at most [`JOIN_TOKENS_MAX`].
fn prune_expired(ledger: &mut Ledger, now: Timestamp) {
    let over: Vec<String> = ledger
        .joins
        .iter()
        .filter(|(_, token)| now >= token.expires_at + JOIN_MEMORY)
        .map(|(hash, _)| hash.clone())
        .collect();
    for hash in over {
        ledger.joins.remove(&hash);
    }
}

#[cfg(test)]
mod tests {
    use oast_model::principal::TeamRole;

    use super::*;
    use crate::state::{Command, CommandRequest};

    const HOUR: Duration = Duration::from_secs(3_600);

    struct World {
        ledger: Ledger,
        now: Timestamp,
    }

    impl World {
        fn new() -> World {
            let mut world = World {
                ledger: Ledger::new(),
                now: Timestamp::from_millis(1_000_000),
            };
            let init = Command::InitFarm {
                name: "acme".into(),
                admin: "a".into(),
                worker: "w".into(),
            };
            world.say(Principal::farm(), init).expect("a new farm");
            world
        }

        fn say(
            &mut self,
            principal: Principal,
            command: Command,
        ) -> Result<CommandReply, CommandRejection> {
            let request = CommandRequest {
                principal,
                request_id: None,
                command,
            };
            self.ledger.apply(self.now, request).result
        }

        fn create(
            &mut self,
            hash: &str,
            worker: Option<&str>,
        ) -> Result<CommandReply, CommandRejection> {
            let command = Command::CreateJoinToken {
                hash: hash.into(),
                worker: worker.map(|name| WorkerName::new(name).expect("a name")),
                ttl_ms: 3_600_000,
                fleet: None,
            };
            self.say(user(TeamRole::Admin), command)
        }

        fn join(
            &mut self,
            hash: &str,
            worker: &str,
            id: &str,
            key: &[u8],
        ) -> Result<CommandReply, CommandRejection> {
            let command = Command::JoinWorker(JoinWorker {
                token: hash.into(),
                worker: WorkerName::new(worker).expect("a name"),
                request_id: id.into(),
                key: Digest::of(key),
                chain: vec![vec![1, 2, 3], id.into()],
            });
            self.say(Principal::farm(), command)
        }
    }

    fn user(role: TeamRole) -> Principal {
        Principal::user("ann", role, None)
    }

    fn refusal(result: Result<CommandReply, CommandRejection>) -> String {
        result.expect_err("refused").to_string()
    }

    #[test]
    fn a_join_token_admits_one_worker_and_accepts_only_retries_of_that_request() {
        let mut world = World::new();
        assert_eq!(world.create("t1", None), Ok(CommandReply::Done));
        assert_eq!(world.join("t1", "w1", "r1", b"k1"), Ok(CommandReply::Done));
        let kept = world.ledger.join_token("t1").cloned().expect("kept");
        // The same request, signed again by another member: the first certificate stays.
        assert_eq!(
            world.join("t1", "w1", "r1", b"k1"),
            Ok(CommandReply::Unchanged)
        );
        for (worker, id, key) in [("w2", "r1", "k1"), ("w1", "r2", "k1"), ("w1", "r1", "k2")] {
            let text = refusal(world.join("t1", worker, id, key.as_bytes()));
            assert!(text.contains("was used by worker `w1`"), "{text}");
        }
        assert_eq!(world.ledger.join_token("t1"), Some(&kept));
        assert_eq!(kept.used.expect("used").chain[1], b"r1");
        // A repetition is answered after the token's end too.
        world.now += HOUR * 2;
        assert_eq!(
            world.join("t1", "w1", "r1", b"k1"),
            Ok(CommandReply::Unchanged)
        );
    }

    #[test]
    fn a_join_token_expires_by_the_timestamp_of_the_command() {
        let mut world = World::new();
        world.create("t1", None).expect("made");
        world.create("t2", None).expect("made");
        world.now += HOUR - Duration::from_millis(1);
        assert_eq!(world.join("t1", "w1", "r1", b"k"), Ok(CommandReply::Done));
        world.now += Duration::from_millis(1);
        let text = refusal(world.join("t2", "w2", "r2", b"k"));
        assert!(text.contains("was valid until"), "{text}");
        assert!(text.contains("oast operator worker-token create"), "{text}");
        // Forgotten a day later, when the next one is made.
        world.now += JOIN_MEMORY;
        world.create("t3", None).expect("made");
        assert!(world.ledger.join_token("t1").is_none());
        assert!(refusal(world.join("t1", "w1", "r1", b"k")).contains("is unknown"));
    }

    #[test]
    fn a_join_token_for_one_worker_name_rejects_other_names() {
        let mut world = World::new();
        world.create("t1", Some("w1")).expect("made");
        let text = refusal(world.join("t1", "w2", "r1", b"k"));
        assert!(text.contains("is for worker `w1`, not for `w2`"), "{text}");
        assert_eq!(world.join("t1", "w1", "r1", b"k"), Ok(CommandReply::Done));
    }

    #[test]
    fn only_administrators_manage_join_tokens_and_only_members_admit_workers() {
        let mut world = World::new();
        let make = |ttl_ms| Command::CreateJoinToken {
            hash: "0123456789abcdef".into(),
            worker: None,
            ttl_ms,
            fleet: None,
        };
        for who in [
            user(TeamRole::Viewer),
            user(TeamRole::Operator),
            Principal::worker("w1"),
        ] {
            assert!(matches!(
                world.say(who, make(1_000)),
                Err(CommandRejection::Denied(_))
            ));
        }
        for ttl in [0, 8 * 24 * 3_600_000] {
            assert!(
                refusal(world.say(user(TeamRole::Admin), make(ttl))).contains("at most 168 hours")
            );
        }
        world.say(user(TeamRole::Admin), make(1_000)).expect("made");
        let join = Command::JoinWorker(JoinWorker {
            token: "0123456789abcdef".into(),
            worker: WorkerName::new("w1").expect("a name"),
            request_id: "r".into(),
            key: Digest::of(b"k"),
            chain: vec![vec![1]],
        });
        let denied = world.say(user(TeamRole::Admin), join.clone());
        assert!(matches!(denied, Err(CommandRejection::Denied(_))));
        let revoke = Command::RevokeJoinToken {
            id: "0123456789ab".into(),
        };
        let denied = world.say(user(TeamRole::Operator), revoke.clone());
        assert!(matches!(denied, Err(CommandRejection::Denied(_))));
        assert_eq!(
            world.say(user(TeamRole::Admin), revoke.clone()),
            Ok(CommandReply::Done)
        );
        assert!(refusal(world.say(Principal::farm(), join)).contains("is unknown"));
        let gone = world.say(user(TeamRole::Admin), revoke);
        assert!(matches!(gone, Err(CommandRejection::NotFound { .. })));
    }
}
