//! Background work: every member trims its cache, and the leader merges packs and ends what dead
//! members and abandoned migrations have left.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use oast_daemon::telemetry::error_chain;
use oast_ledger::state::{HOSTED_WRITE_TTL, HostedAction, Ledger};
use tracing::{info, warn};

use super::HostedRepositories;
use super::compact::PACKS_WANTED;
use crate::ledger_client::FarmView;

/// Interval between looks at the ledger.
const TURN: Duration = Duration::from_millis(500);
/// Interval between evictions while no repository changes, and the pause after a failed compaction.
const PAUSE: Duration = Duration::from_secs(60);
/// Bytes of packs that a member keeps.
const CACHE_BYTES_MAX: u64 = 8 << 30;
/// The SSH host keys that scans have accepted, below their home.
const KNOWN_HOSTS: &str = "home/known_hosts";

impl HostedRepositories {
    /// Runs until it is dropped.
    pub async fn maintain(self) {
        tokio::join!(self.trim_cache(), self.lead(), self.keep_host_keys());
    }

    async fn trim_cache(&self) {
        let clock = self.0.farm.clock();
        let mut last: Option<(FarmView, Duration)> = None;
        loop {
            let (view, now) = (self.0.farm.view(), clock.monotonic());
            let is_current = last.as_ref().is_some_and(|(seen, at)| {
                seen.hosted_records().is_same_as(view.hosted_records()) && now < *at + PAUSE
            });
            // A member that has just started may not have applied the commands that name its packs.
            if !is_current && self.0.farm.age().is_some() {
                self.evict(&view).await;
                last = Some((view, now));
            }
            clock.sleep(TURN).await;
        }
    }

    async fn evict(&self, view: &Ledger) {
        let (mut sizes, mut most) = (BTreeMap::new(), 0);
        for (_, record) in view.hosted_records().iter() {
            sizes.extend(record.packs.iter().map(|pack| (pack.blob, pack.bytes)));
            most = most.max(record.packs.len() as u64);
        }
        self.0.meters.packs.set(most);
        // On a small disk, half of the space that Git may use stays free for pushes and loads.
        let (this, cached) = (self.clone(), self.0.meters.cache_bytes.clone());
        let evicting = move || {
            let kept_bytes = this.0.cache.evict(&sizes, CACHE_BYTES_MAX)?;
            match this.room() {
                Ok(room) if room < kept_bytes => {
                    this.0.cache.evict(&sizes, room.midpoint(kept_bytes))
                }
                _ => Ok(kept_bytes),
            }
        };
        match self.0.tasks.blocking("evict-packs", evicting).await {
            Ok(Ok(kept_bytes)) => cached.set(kept_bytes),
            Ok(Err(error)) => warn!(%error, "Failed to trim the Git cache."),
            Err(error) => warn!(%error, "Failed to trim the Git cache."),
        }
    }

    async fn lead(&self) {
        let clock = self.0.farm.clock();
        // When each repository whose compaction has failed is tried again.
        let mut retries: BTreeMap<String, Duration> = BTreeMap::new();
        loop {
            clock.sleep(TURN).await;
            if self.0.farm.leading().is_none() {
                continue;
            }
            let view = self.0.farm.view();
            for (repository, action) in cleanup_actions(&view, clock.wall()) {
                if let Err(error) = self.change(&repository, false, action).await {
                    warn!(repository, %error, "Failed to clean up a hosted repository.");
                }
            }
            retries.retain(|_, at| clock.monotonic() < *at);
            let records = view.hosted_records().iter();
            let crowded = records.filter(|(_, record)| record.packs.len() > PACKS_WANTED);
            let crowded: Vec<&str> = crowded.map(|(key, _)| key.as_str()).collect();
            for repository in crowded {
                let team = view.owner_of_hosted(repository);
                let is_due = view.hosts_repositories() && !retries.contains_key(repository);
                let Some(team) = team.filter(|_| is_due) else {
                    continue;
                };
                match self.compact(repository, team).await {
                    Ok(packs) => {
                        info!(repository, packs, "Merged a repository's packs.");
                        self.0.meters.compacted.inc();
                    }
                    Err(error) => {
                        let error = error_chain(&error).to_string();
                        warn!(repository, error, "Failed to merge packs; will retry.");
                        self.0.meters.not_compacted.inc();
                        retries.insert(repository.to_owned(), clock.monotonic() + PAUSE);
                    }
                }
            }
        }
    }

    /// Copies the known SSH hosts out of `git_dir` when a migration begins. Otherwise scans would
    /// accept any key for them once more.
    async fn keep_host_keys(&self) {
        while !self.0.farm.view().is_store_migrating() {
            self.0.farm.clock().sleep(TURN).await;
        }
        let from = self.0.git_dir.join(KNOWN_HOSTS);
        let to = self.0.home.join(KNOWN_HOSTS);
        let copying = move || match std::fs::read(from) {
            Err(err) if err.kind() == io::ErrorKind::NotFound => Ok(()),
            read => {
                std::fs::create_dir_all(to.parent().unwrap_or(&to))?;
                std::fs::write(to, read?)
            }
        };
        let gate = self.0.farm.git_folder();
        let copied = gate.run(&self.0.tasks, "copy-host-keys", copying).await;
        if let Err(error) = copied.map_err(io::Error::other).and_then(|it| it) {
            warn!(%error, "The SSH host keys in `git_dir` were not copied; set `hostKeys`.");
        }
    }
}

/// The changes that end expired writes, or remove the imports of an abandoned migration.
fn cleanup_actions(view: &Ledger, now: oast_model::time::Timestamp) -> Vec<(String, HostedAction)> {
    let is_abandoned = !view.hosts_repositories() && !view.is_store_migrating();
    let mut changes = Vec::new();
    for (repository, record) in view.hosted_records().iter() {
        if is_abandoned {
            changes.push((repository.clone(), HostedAction::Discard));
            continue;
        }
        for (&write, &began) in &record.writes {
            if now.since(began) >= HOSTED_WRITE_TTL {
                changes.push((repository.clone(), HostedAction::End { write }));
            }
        }
    }
    changes
}
