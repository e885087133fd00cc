//! Stores results by request id, which makes retries idempotent.
//!
//! A result is kept for [`REQUEST_MEMORY`] of command time, up to [`REQUESTS_MAX`] per team. A team
//! at the limit must wait, because evicting a result early would break idempotency. This also caps
//! a team's daily submissions. A request is charged to its principal's team, else to the team that
//! the command affects, else (farm-wide administration) to the principal.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use oast_model::codec;
use oast_model::digest::Digest;
use oast_model::feature::Feature;
use oast_model::names::TeamName;
use oast_model::task::RunOrigin;
use oast_model::time::Timestamp;
use serde::{Deserialize, Serialize};

use super::{
    ApplyContext, Command, CommandRejection, CommandReply, CommandRequest, Ledger, SubmitRun,
};
use crate::table::RecordTable;

/// How long a reply is stored.
pub const REQUEST_MEMORY: Duration = Duration::from_secs(24 * 60 * 60);
/// Maximum stored replies per team.
pub const REQUESTS_MAX: usize = 100_000;
/// Maximum results evicted per command, which bounds its duration.
const FORGET_MAX: usize = 32;

/// Identifies a request.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RequestKey {
    /// Name of the principal.
    #[serde(with = "shared")]
    pub principal: Arc<str>,
    /// The request id that the principal chose.
    #[serde(with = "shared")]
    pub id: Arc<str>,
}

/// Serializes shared strings as plain ones. They are shared because the persistent maps copy their
/// keys on every change.
mod shared {
    use std::sync::Arc;

    use serde::{Deserialize, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(text: &Arc<str>, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(text)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Arc<str>, D::Error> {
        String::deserialize(from).map(Arc::from)
    }
}

/// A request whose result must be stored.
pub(super) struct RequestFingerprint {
    key: RequestKey,
    kind: u32,
    content: Option<u64>,
    team: Option<TeamName>,
}

impl RequestFingerprint {
    pub(super) fn of(ledger: &Ledger, request: &CommandRequest) -> Option<RequestFingerprint> {
        let id = request.request_id.clone()?;
        let team = request.principal.own_team();
        Some(RequestFingerprint {
            key: RequestKey {
                principal: request.principal.name.as_str().into(),
                id: id.into(),
            },
            kind: request.command.idempotency_kind(),
            content: hash_command(ledger, &request.command),
            team: team.or_else(|| request.command.team()).cloned(),
        })
    }

    fn scope(&self) -> RequestScope {
        RequestScope::of(self.team.as_ref(), &self.key.principal)
    }
}

/// Hashes the fields that the caller chose. Values that a member resolves or generates, such as a
/// branch's commit or a channel's version, may differ in a retry and are left out. Commands for
/// tokens, secrets and workers are compared by kind only.
fn hash_command(ledger: &Ledger, command: &Command) -> Option<u64> {
    if !ledger.has(Feature::RequestContents) {
        return None;
    }
    Some(match command {
        Command::SubmitRun(submit) => hash_submission(ledger, submit),
        Command::StartRun { submit, .. } => hash_submission(ledger, submit),
        // The cause has the step to begin with.
        Command::RetryRun(retry) => short_hash(&(retry.run, &retry.submit.cause)),
        Command::CancelRun { run, .. } | Command::PermitRun { run } => short_hash(run),
        Command::ReleaseUser { name } => short_hash(name),
        Command::ChangeMember(change) => short_hash(change),
        Command::PruneResource(target) => short_hash(target),
        Command::ApplyResource { resource, .. } | Command::ApplyHeld { resource, .. } => {
            short_hash(resource)
        }
        Command::DeleteResource { kind, name } => short_hash(&(kind, name)),
        Command::BeginRollout { fleet, .. } => short_hash(fleet),
        Command::AbortRollout { rollout, .. } => short_hash(rollout),
        Command::SteerRollout { rollout, what, .. } => short_hash(&(rollout, what)),
        Command::RestartFleet {
            fleet, instances, ..
        } => short_hash(&(fleet, instances)),
        Command::StartCommand { fleet, start } => short_hash(&(fleet, start)),
        Command::CancelCommand { execution, .. } => short_hash(execution),
        Command::Freeze { fleet, reason } => short_hash(&(fleet, reason.is_some())),
        Command::DecideRestore(decision) => short_hash(&(&decision.fleet, decision.enforces)),
        Command::MoveChannel {
            image,
            channel,
            pinned,
            ..
        } => short_hash(&(image, channel, pinned)),
        Command::RevokeVersion { version, reason } => {
            short_hash(&(&version.image, reason.is_some()))
        }
        Command::StartRescan { version } => short_hash(&version.image),
        Command::DeleteVersion { version, .. } => short_hash(&version.image),
        Command::DeleteChannel { image, channel } => short_hash(&(image, channel)),
        Command::ShareImage { image, change } => short_hash(&(image, change)),
        Command::RevokeLayer { layer, .. } => short_hash(layer),
        Command::PlaceStore(change) => short_hash(change),
        Command::Reorganize(change) => short_hash(change),
        _ => return None,
    })
}

fn hash_submission(ledger: &Ledger, submit: &SubmitRun) -> u64 {
    let options = (&submit.inputs, submit.priority, submit.no_cache);
    let common = (&submit.team, &submit.repository, options);
    match &submit.origin {
        RunOrigin::Upload { .. } => short_hash(&(common, &submit.origin, &submit.path)),
        RunOrigin::Git { branch, .. } => {
            // The default path comes from the repository's declaration, which may change.
            let declared = submit.repository.as_ref();
            let declared = declared.and_then(|name| ledger.repositories.get(name));
            let default = declared.is_some_and(|record| record.spec.path == submit.path);
            short_hash(&(common, branch, (!default).then_some(&submit.path)))
        }
    }
}

/// A collision only hides a caller's mistake, so 64 bits are enough.
fn short_hash(value: &impl Serialize) -> u64 {
    let digest = Digest::of(&codec::encode(value));
    let first = digest.as_bytes().first_chunk();
    u64::from_le_bytes(*first.expect("a digest has 32 bytes"))
}

/// The stored reply to a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RememberedReply {
    /// When it was applied.
    pub at: Timestamp,
    /// The kind of command. Reusing the id for another kind is an error.
    pub kind: u32,
    /// Hash of the fields that the caller chose. Since cluster version 3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub content: Option<u64>,
    /// The result.
    pub result: Result<CommandReply, CommandRejection>,
    /// The team that the principal acts for, or that the command is about; absent for the whole
    /// farm.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub team: Option<TeamName>,
}

/// The unit to which the limit on stored results applies.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum RequestScope {
    Team(TeamName),
    Principal(Arc<str>),
}

impl RequestScope {
    fn of(team: Option<&TeamName>, principal: &Arc<str>) -> RequestScope {
        match team {
            Some(team) => RequestScope::Team(team.clone()),
            None => RequestScope::Principal(Arc::clone(principal)),
        }
    }
}

/// Remembered requests by scope and age. Derived from the table.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct RequestAges {
    scopes: BTreeMap<RequestScope, BTreeSet<(Timestamp, RequestKey)>>,
    /// The oldest entry of each scope.
    oldest: BTreeSet<(Timestamp, RequestScope)>,
}

impl RequestAges {
    pub(super) fn of(requests: &RecordTable<RequestKey, RememberedReply>) -> RequestAges {
        let mut ages = RequestAges::default();
        for (key, kept) in requests.iter() {
            let scope = RequestScope::of(kept.team.as_ref(), &key.principal);
            ages.insert(scope, kept.at, key.clone());
        }
        ages
    }

    fn first(&self, scope: &RequestScope) -> Option<&(Timestamp, RequestKey)> {
        self.scopes.get(scope)?.first()
    }

    fn count(&self, scope: &RequestScope) -> usize {
        self.scopes.get(scope).map_or(0, BTreeSet::len)
    }

    fn insert(&mut self, scope: RequestScope, at: Timestamp, key: RequestKey) {
        let set = self.scopes.entry(scope.clone()).or_default();
        let before = set.first().map(|(at, _)| *at);
        set.insert((at, key));
        let now = set.first().map(|(at, _)| *at);
        self.reorder(scope, before, now);
    }

    fn remove(&mut self, scope: RequestScope, at: Timestamp, key: RequestKey) {
        let Some(set) = self.scopes.get_mut(&scope) else {
            return;
        };
        let before = set.first().map(|(at, _)| *at);
        set.remove(&(at, key));
        let now = set.first().map(|(at, _)| *at);
        if set.is_empty() {
            self.scopes.remove(&scope);
        }
        self.reorder(scope, before, now);
    }

    /// Keeps the order of scopes after one of them changed.
    fn reorder(&mut self, scope: RequestScope, before: Option<Timestamp>, now: Option<Timestamp>) {
        if now == before {
            return;
        }
        if let Some(before) = before {
            self.oldest.remove(&(before, scope.clone()));
        }
        if let Some(now) = now {
            self.oldest.insert((now, scope));
        }
    }
}

fn is_expired(at: Timestamp, now: Timestamp) -> bool {
    now.since(at) >= REQUEST_MEMORY
}

impl Ledger {
    /// Returns the request's earlier result, or why it cannot be accepted.
    pub(super) fn stored_result(
        &self,
        fingerprint: &RequestFingerprint,
        now: Timestamp,
    ) -> Option<Result<CommandReply, CommandRejection>> {
        let before = self.requests.get(&fingerprint.key);
        let Some(before) = before.filter(|kept| !is_expired(kept.at, now)) else {
            return self
                .storage_limit_rejection(&fingerprint.scope(), now)
                .map(Err);
        };
        let differs = before.content.is_some() && before.content != fingerprint.content;
        if before.kind != fingerprint.kind || differs {
            let id = &fingerprint.key.id;
            return Some(Err(match self.has(Feature::RequestContents) {
                true => CommandRejection::Reused(id.to_string()),
                // Stored text: replicas of all versions must produce the same bytes.
                false => CommandRejection::WrongState(format!(
                    "request id `{id}` was used for another kind of request"
                )),
            }));
        }
        Some(before.result.clone())
    }

    fn storage_limit_rejection(
        &self,
        scope: &RequestScope,
        now: Timestamp,
    ) -> Option<CommandRejection> {
        if self.known.ages.count(scope) < REQUESTS_MAX {
            return None;
        }
        // An expired result frees a slot even before it is evicted.
        let (oldest, _) = self
            .known
            .ages
            .first(scope)
            .filter(|(at, _)| !is_expired(*at, now))?;
        let whose = match scope {
            RequestScope::Team(team) => format!("team `{team}`"),
            RequestScope::Principal(name) => format!("`{name}`"),
        };
        let wait = REQUEST_MEMORY.saturating_sub(now.since(*oldest));
        Some(CommandRejection::Exhausted(format!(
            "{REQUESTS_MAX} requests of {whose} are stored, which is the limit: the oldest expires in {} s; wait, or send no request id",
            wait.as_secs() + 1
        )))
    }

    /// Stores a request's result, except for rejections that a later retry may overcome.
    pub(super) fn store_result(
        &mut self,
        cx: &ApplyContext,
        fingerprint: RequestFingerprint,
        result: &Result<CommandReply, CommandRejection>,
    ) {
        if result.is_err() {
            return;
        }
        let scope = fingerprint.scope();
        let RequestFingerprint {
            key,
            kind,
            content,
            team,
        } = fingerprint;
        if self.known.ages.count(&scope) >= REQUESTS_MAX
            && let Some((at, oldest)) = self.known.ages.first(&scope).cloned()
        {
            self.requests.remove(&oldest);
            self.known.ages.remove(scope.clone(), at, oldest);
        }
        // Replace an expired result with the same id.
        if let Some(old) = self.requests.get(&key) {
            let stale = RequestScope::of(old.team.as_ref(), &key.principal);
            self.known.ages.remove(stale, old.at, key.clone());
        }
        self.known.ages.insert(scope, cx.now, key.clone());
        self.requests.insert(
            key,
            RememberedReply {
                at: cx.now,
                kind,
                content,
                result: result.clone(),
                team,
            },
        );
    }

    pub(super) fn evict_expired_requests(&mut self, now: Timestamp) {
        for _ in 0..FORGET_MAX {
            let Some((at, scope)) = self.known.ages.oldest.first().cloned() else {
                return;
            };
            if !is_expired(at, now) {
                return;
            }
            let first = self.known.ages.first(&scope).cloned();
            let (at, key) = first.expect("an ordered scope remembers something");
            self.requests.remove(&key);
            self.known.ages.remove(scope, at, key);
        }
    }
}

#[cfg(test)]
mod tests {
    use oast_model::principal::{Principal, TeamRole};

    use super::*;

    fn admin() -> Principal {
        Principal::user("root", TeamRole::Admin, None)
    }

    fn secret(team: &str, id: &str) -> CommandRequest {
        CommandRequest {
            principal: admin(),
            request_id: Some(id.into()),
            command: Command::SetSecret {
                branches: None,
                pipelines: None,
                team: team.parse().expect("a good name"),
                name: "token".parse().expect("a good name"),
            },
        }
    }

    fn team(name: &str) -> CommandRequest {
        let team = oast_model::resource::TeamSpec::new(name.parse().expect("a good name"));
        CommandRequest {
            principal: admin(),
            request_id: None,
            command: Command::ApplyResource {
                resource: Box::new(oast_model::resource::Resource::Team(team)),
                expected: None,
            },
        }
    }

    #[test]
    fn a_team_with_a_full_request_cache_is_refused_until_an_entry_expires_and_others_are_not() {
        let mut ledger = Ledger::new();
        let began = Timestamp::from_millis(1_000);
        let init = Command::InitFarm {
            name: "test".into(),
            admin: "h".into(),
            worker: "w".into(),
        };
        let request = CommandRequest {
            principal: Principal::farm(),
            request_id: None,
            command: init,
        };
        ledger.apply(began, request).result.expect("a new farm");
        for name in ["full", "other"] {
            ledger.apply(began, team(name)).result.expect("root may");
        }
        let first = ledger.apply(began, secret("full", "first")).result;
        assert!(first.is_ok());
        // The rest as `store_result` leaves it, without a command for each.
        let kept = ledger.requests.iter().next().map(|(_, kept)| kept.clone());
        let kept = kept.expect("the first is remembered");
        for place in 1..REQUESTS_MAX {
            let key = RequestKey {
                principal: "root".into(),
                id: place.to_string().into(),
            };
            ledger.requests.insert(key, kept.clone());
        }
        ledger.finish_loading();

        let later = began + Duration::from_secs(60);
        let refused = ledger.apply(later, secret("full", "new")).result;
        let Err(CommandRejection::Exhausted(why)) = refused else {
            panic!("{refused:?}")
        };
        assert!(
            why.contains("team `full`") && why.contains("86341 s"),
            "{why}"
        );
        // What was answered is answered again, and nobody else is kept waiting.
        assert_eq!(ledger.apply(later, secret("full", "first")).result, first);
        let other = ledger.apply(later, secret("other", "new")).result;
        assert!(other.is_ok(), "{other:?}");
        let day = began + REQUEST_MEMORY;
        assert!(ledger.apply(day, secret("full", "new")).result.is_ok());
        assert!(ledger.indexes_are_consistent());
    }
}
