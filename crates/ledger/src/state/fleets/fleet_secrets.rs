//! The secrets of a fleet. Only tasks that deliver one of that fleet's releases receive them.
//!
//! Setting one adds a version and changes no instance. An older version stays for as long as a
//! release that names it is in use.

use std::collections::BTreeSet;

use oast_model::names::{FleetName, SecretName};
use oast_model::principal::{AccessVerb, Principal, PrincipalKind};
use oast_model::release::ReleaseRef;
use oast_model::task::{SecretAccess, TaskAssignment};
use serde::{Deserialize, Serialize};

use super::revisions::{self, PinnedSecret};
use crate::state::{
    ApplyContext, CommandRejection, CommandReply, FleetRecord, Ledger, SecretRecord, SecretScope,
    SecretVersionId, StoreSecret,
};

/// The maximum number of secrets of one fleet.
const SECRETS_MAX: usize = 250;

/// A fleet's secret without its value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FleetSecret {
    /// Its newest version. It has no limits to branches or pipelines.
    pub record: SecretRecord,
    /// The URL of that version's value, if it comes from a key vault.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reference: Option<String>,
    /// It was deleted. The entry stays while a revision names it, so that no number is used twice.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_deleted: bool,
}

impl FleetSecret {
    pub(crate) fn newest(&self) -> PinnedSecret {
        PinnedSecret {
            version: self.record.version,
            reference: self.reference.clone(),
        }
    }
}

impl FleetRecord {
    /// The fleet's secrets.
    pub fn secrets(&self) -> impl Iterator<Item = (&SecretName, &FleetSecret)> {
        let all = self.releases.secrets.iter();
        all.filter(|(_, secret)| !secret.is_deleted)
    }

    /// The fleet's secret of this name.
    pub fn secret(&self, name: &SecretName) -> Option<&FleetSecret> {
        let secret_record = self.releases.secrets.get(name);
        secret_record.filter(|secret| !secret.is_deleted)
    }

    /// Identifies a version of one of the fleet's secrets.
    pub fn secret_id(&self, name: &SecretName, version: u64) -> SecretVersionId {
        SecretVersionId {
            scope: SecretScope::Fleet(self.spec.team.clone(), self.spec.name.clone()),
            name: name.clone(),
            version,
        }
    }
}

impl Ledger {
    /// The versions of fleet secrets that an assignment may receive: those of the release that it
    /// delivers.
    pub fn fleet_secrets_for(&self, assignment: &TaskAssignment) -> Vec<SecretVersionId> {
        let may_receive = assignment.work.work().policy().secrets == SecretAccess::FleetSecrets
            && !self.is_misplaced(assignment.token);
        let Some(settings) = assignment.work.settings().filter(|_| may_receive) else {
            return Vec::new();
        };
        let fleet = self.fleets.get(&settings.fleet);
        let Some(fleet) = fleet.filter(|fleet| fleet.spec.team == assignment.team) else {
            return Vec::new();
        };
        let secrets = settings.secrets.iter();
        let ids = secrets.map(|(name, version)| fleet.secret_id(name, *version));
        ids.collect()
    }

    /// The version of a secret that the fleet's good release has.
    pub fn running_secret(&self, fleet: &FleetRecord, name: &SecretName) -> Option<u64> {
        let good = self.revision(&fleet.spec.name, fleet.releases.good);
        good.secrets.get(name).map(|pinned| pinned.version)
    }

    /// The secrets that have a newer version than the fleet's good release.
    pub fn outdated_secrets<'a>(&self, fleet: &'a FleetRecord) -> Vec<&'a SecretName> {
        let outdated = fleet.secrets().filter(|(name, secret)| {
            let running = self.running_secret(fleet, name);
            running.is_some_and(|running| running != secret.record.version)
        });
        outdated.map(|(name, _)| name).collect()
    }

    /// Each secret version that a release in use names, with that release.
    fn secrets_in_use(&self, fleet: &FleetRecord) -> Vec<(SecretVersionId, ReleaseRef)> {
        let mut used = Vec::new();
        for release in self.releases_in_use(fleet) {
            for (name, pinned) in &self.revision(&fleet.spec.name, release.revision).secrets {
                used.push((fleet.secret_id(name, pinned.version), release.clone()));
            }
        }
        used
    }
}

fn not_found(kind: &str, name: &str) -> CommandRejection {
    CommandRejection::NotFound {
        kind: kind.to_owned(),
        name: name.to_owned(),
    }
}

/// Stores the next version of a fleet's secret. The caller has checked access and the key.
pub(crate) fn store_secret(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    who: &Principal,
    name: &FleetName,
    secret: StoreSecret,
) -> Result<CommandReply, CommandRejection> {
    let fleet = ledger.fleets.get(name);
    let fleet = fleet.filter(|fleet| fleet.spec.team == *secret.team());
    let fleet = fleet.ok_or_else(|| not_found("fleet", name.as_str()))?;
    if let Some(notice) = fleet.deletion_notice() {
        return Err(CommandRejection::WrongState(notice));
    }
    if secret.branches.is_some() || secret.pipelines.is_some() {
        return Err(CommandRejection::Forbidden(
            "no step receives a fleet's secret, so it has no branches or pipelines".into(),
        ));
    }
    let current = fleet.secret(&secret.name);
    if current.is_none() && fleet.secrets().count() >= SECRETS_MAX {
        return Err(CommandRejection::Exhausted(format!(
            "a fleet can have at most {SECRETS_MAX} secrets: delete some"
        )));
    }
    let last = fleet.releases.secrets.get(&secret.name);
    let version = ledger.next_number(last.map_or(0, |last| last.record.version));
    let origin = secret.origin.as_ref();
    let followed = current.and_then(|current| current.record.vault.clone());
    let stored = FleetSecret {
        record: SecretRecord {
            version,
            set_at: cx.now,
            set_by: who.name.clone(),
            branches: Vec::new(),
            pipelines: Vec::new(),
            pull_requests: false,
            vault: origin.map(|origin| origin.vault.clone()).or(followed),
            expires_at: origin.and_then(|origin| origin.expires_at),
        },
        reference: origin.and_then(|origin| origin.reference.clone()),
        is_deleted: false,
    };
    let id = fleet.secret_id(&secret.name, version);
    ledger.adopt_encryption_key(&secret.value);
    ledger.secret_values.insert(id, secret.value);
    let fleet = ledger.fleets.get_mut(name).expect("found above");
    fleet.releases.secrets.insert(secret.name, stored);
    fleet.changed = cx.seq;
    revisions::collect_unused(ledger, name);
    Ok(CommandReply::Revision(version))
}

/// Deletes a secret. A user cannot delete one that is in use. If its key vault withdraws it, the
/// releases that use it keep their versions, because they could not be repaired otherwise.
pub(crate) fn delete_secret(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    who: &Principal,
    name: &FleetName,
    secret: &SecretName,
) -> Result<CommandReply, CommandRejection> {
    let no_fleet = || not_found("fleet", name.as_str());
    let fleet = ledger.fleets.get(name).ok_or_else(no_fleet)?;
    ledger.check_access_to(who, AccessVerb::Manage, &fleet.spec.team, no_fleet)?;
    if fleet.secret(secret).is_none() {
        return Err(not_found("secret", secret.as_str()));
    }
    let used = ledger.secrets_in_use(fleet);
    if let Some((_, release)) = used.iter().find(|(id, _)| id.name == *secret)
        && who.kind != PrincipalKind::Farm
    {
        return Err(CommandRejection::WrongState(format!(
            "release {release} of fleet `{name}` uses secret `{secret}`: roll out settings without it first"
        )));
    }
    let fleet = ledger.fleets.get_mut(name).expect("found above");
    if let Some(entry) = fleet.releases.secrets.get_mut(secret) {
        entry.is_deleted = true;
    }
    fleet.changed = cx.seq;
    revisions::collect_unused(ledger, name);
    Ok(CommandReply::Done)
}

/// Deletes the values that are neither the newest nor in use.
pub(crate) fn collect_unused(ledger: &mut Ledger, name: &FleetName) {
    let mut used_versions: BTreeSet<SecretVersionId> = BTreeSet::new();
    let mut forgotten: Vec<SecretName> = Vec::new();
    if let Some(fleet) = ledger.fleets.get(name) {
        used_versions.extend(ledger.secrets_in_use(fleet).into_iter().map(|(id, _)| id));
        for (secret, entry) in &fleet.releases.secrets {
            let mut revisions = ledger.revisions_of(name);
            if !entry.is_deleted {
                used_versions.insert(fleet.secret_id(secret, entry.record.version));
            } else if !revisions.any(|(_, record)| record.secrets.contains_key(secret)) {
                forgotten.push(secret.clone());
            }
        }
    }
    let stored = ledger.secret_values.keys();
    let unused = stored.filter(|id| id.scope.fleet() == Some(name) && !used_versions.contains(*id));
    for id in unused.cloned().collect::<Vec<SecretVersionId>>() {
        ledger.secret_values.remove(&id);
    }
    for secret in forgotten {
        let fleet = ledger.fleets.get_mut(name).expect("it has the secret");
        fleet.releases.secrets.remove(&secret);
    }
}
