//! Mirrors the secrets that a tag assigns to a fleet. The team's steps never receive those.
//!
//! A new value becomes a new version of the fleet's secret, as if a user had set it. That starts no
//! rollout.

use std::collections::BTreeMap;

use oast_daemon::telemetry::error_chain;
use oast_ledger::state::{Command, Ledger, ScopedKind, SecretScope, VaultOrigin};
use oast_model::feature::Feature;
use oast_model::names::{FleetName, SecretName, scoped};
use oast_model::time::Timestamp;

use super::{VaultEntry, VaultSync};
use crate::secrets::SecretError;

/// The tag that names the fleet.
const FLEET_TAG: &str = "oast-fleet";
/// The tag that names the secret in that fleet, because a vault has each name only once.
const NAME_TAG: &str = "oast-name";

type FleetSecretKey = (FleetName, SecretName);

impl VaultEntry {
    /// Azure ignores the case of a tag's name.
    fn tag(&self, name: &str) -> Option<&str> {
        let mut tags = self.tags.iter();
        let tag_entry = tags.find(|(key, _)| key.eq_ignore_ascii_case(name));
        tag_entry.map(|(_, value)| value.trim())
    }

    pub(super) fn is_for_fleet(&self) -> bool {
        self.tag(FLEET_TAG).is_some()
    }

    pub(super) fn name_in_farm(&self) -> &str {
        let renamed = self.tag(NAME_TAG).filter(|_| self.is_for_fleet());
        renamed.unwrap_or(&self.name)
    }
}

impl VaultSync {
    /// Makes the secrets of the team's fleets follow the list. Returns the names that do not, with
    /// the cause.
    pub(super) async fn mirror_fleets(
        &mut self,
        entries: Vec<VaultEntry>,
        now: Timestamp,
    ) -> BTreeMap<String, String> {
        let view = self.secrets.farm.view();
        let mut skipped = BTreeMap::new();
        let mut offered: BTreeMap<FleetSecretKey, VaultEntry> = BTreeMap::new();
        for entry in entries {
            let key = self.fleet_of(&view, &entry);
            let key = key.and_then(|fleet| Ok((fleet, entry.usable_name(now)?)));
            let key = key.and_then(|key| match offered.get(&key) {
                Some(first) => Err(format!(
                    "`{}` has the same tags: change the tags on one of them",
                    first.name
                )),
                None => Ok(key),
            });
            match key {
                Ok(key) => drop(offered.insert(key, entry)),
                Err(why) => drop(skipped.insert(entry.name, why)),
            }
        }
        self.copied_to_fleets
            .retain(|key, _| offered.contains_key(key));
        let mut withdrawn: Vec<FleetSecretKey> = Vec::new();
        for (key, fleet) in view.fleets().iter() {
            for (name, secret) in fleet.secrets() {
                let is_ours =
                    fleet.spec.team == self.vault.team && self.vault.supplies(&secret.record);
                withdrawn.extend(is_ours.then(|| (key.clone(), name.clone())));
            }
        }
        withdrawn.retain(|key| !offered.contains_key(key));
        for (fleet, name) in withdrawn {
            let label = format!("{name} of fleet {fleet}");
            let command = Command::DeleteFleetSecret { fleet, name };
            if let Err(err) = self.change("deleted", &label, command).await {
                let why = format!("its copy could not be removed: {}", error_chain(&err));
                skipped.insert(label, why);
            }
        }
        for (key, entry) in offered {
            match self.copy_to_fleet(&key, &entry).await {
                Ok(()) => drop(self.copied_to_fleets.insert(key, entry)),
                Err(why) => drop(skipped.insert(entry.name, why)),
            }
        }
        skipped
    }

    /// The key of the team's fleet that an entry names.
    fn fleet_of(&self, view: &Ledger, entry: &VaultEntry) -> Result<FleetName, String> {
        if !view.has(Feature::Releases) {
            return Err("fleet secrets require cluster version 4: upgrade every member".to_owned());
        }
        let (team, fleet_tag) = (&self.vault.team, entry.tag(FLEET_TAG).unwrap_or_default());
        let (prefix, bare) = scoped::split_team(fleet_tag);
        let key = view.key_for(ScopedKind::Fleet, team, bare);
        let is_own = prefix
            .is_none_or(|prefix| prefix == team.as_str() || view.renamed_to(prefix) == Some(team));
        let fleet = view.fleets().get(key.as_str());
        let fleet = fleet.filter(|fleet| is_own && fleet.spec.team == *team);
        let missing = || {
            format!(
                "team `{team}` has no fleet `{fleet_tag}`, which the `{FLEET_TAG}` tag refers to"
            )
        };
        Ok(fleet.ok_or_else(missing)?.spec.name.clone())
    }

    async fn copy_to_fleet(&self, key: &FleetSecretKey, entry: &VaultEntry) -> Result<(), String> {
        let describe = |err: SecretError| error_chain(&err).to_string();
        let ((fleet, name), view) = (key, self.secrets.farm.view());
        let copied_url = view.fleets().get(fleet).and_then(|record| {
            let secret = record.secret(name)?;
            let id = record.secret_id(name, secret.record.version);
            let reference = secret.reference.clone();
            reference.filter(|_| self.secrets.can_open(&view, &id))
        });
        if copied_url.is_some() && self.copied_to_fleets.get(key) == Some(entry) {
            return Ok(());
        }
        let (value, url) = self.vault.source.value(&entry.name).await?;
        // A version in a vault never changes its value.
        if copied_url.as_ref() == Some(&url) {
            return Ok(());
        }
        self.vault.check_team(&self.secrets.farm.view())?;
        let origin = VaultOrigin {
            vault: self.vault.host.clone(),
            expires_at: None,
            reference: Some(url),
        };
        let scope = SecretScope::Fleet(self.vault.team.clone(), fleet.clone());
        let value = value.expose().as_bytes();
        let storing = self
            .secrets
            .prepare_for_fleet(scope, name.clone(), value, Some(origin));
        let command = storing.await.map_err(describe)?;
        let label = format!("{name} of fleet {fleet}");
        self.change("set", &label, command)
            .await
            .map_err(describe)?;
        Ok(())
    }
}
