//! Keeps each team's meter: a lease counts when it ends, and holdings count when they change.
//!
//! The meters are live records, so they outlast pruned history and leaders. See
//! docs/design/scheduling.md#usage-and-quotas.

use std::collections::BTreeMap;

use oast_model::feature::Feature;
use oast_model::meter::{MONTHS_KEPT, TeamHoldings, TeamMeter, UsageMonth};
use oast_model::names::TeamName;
use oast_model::pipeline::BakeEngine;
use oast_model::task::TaskKind;
use oast_model::time::Timestamp;

use crate::state::{ApplyContext, Lease, Ledger, name_with_id};

/// The farm-wide values that meters depend on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MeterSettings {
    is_on: bool,
    has_gallery: bool,
}

impl MeterSettings {
    pub(crate) fn of(ledger: &Ledger) -> MeterSettings {
        MeterSettings {
            is_on: ledger.has(Feature::UsageRecords),
            has_gallery: ledger.farm().has_gallery,
        }
    }
}

/// What a meter needs of a live lease.
struct MeteredLease<'l> {
    team: &'l TeamName,
    since: Timestamp,
    has_vm: bool,
}

impl Ledger {
    /// The usage up to `now`, with that of live leases, for each team. A deleted team's name is
    /// followed by `+` and the number of the command that deleted it.
    pub fn meters_at(&self, now: Timestamp) -> BTreeMap<String, TeamMeter> {
        let teams = self.teams.keys();
        let mut meters: BTreeMap<String, TeamMeter> = teams
            .map(|team| (team.to_string(), TeamMeter::default()))
            .collect();
        for (team, meter) in self.usage.iter() {
            let mut meter = meter.clone();
            meter.advance(now);
            meters.insert(team.clone(), meter);
        }
        let leases = self.leases.iter();
        for lease in leases.filter_map(|(_, lease)| self.metered(lease)) {
            if let Some(meter) = meters.get_mut(lease.team.as_str()) {
                meter.add_lease(lease.since, now, lease.has_vm);
            }
        }
        meters
    }

    fn metered(&self, lease: &Lease) -> Option<MeteredLease<'_>> {
        let task = self.tasks.get(&lease.task)?;
        let engine = self.pipeline_of(task).map(|pipeline| pipeline.bake.engine);
        Some(MeteredLease {
            team: &task.team,
            since: task.attempts.last()?.granted_at,
            has_vm: task.kind == TaskKind::Bake && engine == Some(BakeEngine::AzureVm),
        })
    }

    fn change_meter(&mut self, team: String, change: impl FnOnce(&mut TeamMeter)) {
        if !self.usage.contains(&team) {
            self.usage.insert(team.clone(), TeamMeter::default());
        }
        change(self.usage.get_mut(&team).expect("inserted above"));
    }
}

/// Counts a lease that has just ended.
pub(crate) fn count_lease(ledger: &mut Ledger, cx: &ApplyContext, lease: &Lease) {
    if !ledger.has(Feature::UsageRecords) {
        return;
    }
    // The deletion of gallery copies can outlast its team.
    let metered = ledger.metered(lease);
    let Some(metered) = metered.filter(|lease| ledger.teams.contains(lease.team)) else {
        return;
    };
    let (team, since, has_vm) = (metered.team.to_string(), metered.since, metered.has_vm);
    ledger.change_meter(team, |meter| meter.add_lease(since, cx.now, has_vm));
}

/// Files a team's usage under its new name.
pub(super) fn rename_team_usage(ledger: &mut Ledger, old: &TeamName, new: &TeamName) {
    if let Some(meter) = ledger.usage.remove(&old.to_string()) {
        ledger
            .usage
            .insert(new.to_string(), TeamMeter::clone(&meter));
    }
}

/// Updates the holdings after a command. `before` is from before that command.
pub(crate) fn update_holdings(ledger: &mut Ledger, cx: &ApplyContext, before: MeterSettings) {
    let settings = MeterSettings::of(ledger);
    if !settings.is_on {
        return;
    }
    let teams = ledger.teams.touched();
    for team in &teams {
        if !ledger.teams.contains(team) {
            close_team_usage(ledger, cx, team);
        }
    }
    let recounts_all = settings != before;
    let recounts_fleets = recounts_all || !ledger.fleets.touched().is_empty();
    let recounts_versions = recounts_all || !ledger.versions.touched().is_empty();
    if !recounts_fleets && !recounts_versions {
        return;
    }
    for (team, holdings) in changed_holdings(ledger, recounts_versions) {
        ledger.change_meter(team, |meter| meter.hold(holdings, cx.now));
    }
}

/// The holdings that differ from the meters. Fleets change far more often than the many versions.
fn changed_holdings(ledger: &Ledger, recounts_versions: bool) -> Vec<(String, TeamHoldings)> {
    let recorded = |team: &TeamName| {
        let meter = ledger.usage.get(team.as_str());
        meter.map(|meter| meter.holdings).unwrap_or_default()
    };
    let start = |team: &TeamName| match recounts_versions {
        true => TeamHoldings::default(),
        false => TeamHoldings {
            instances: 0,
            ..recorded(team)
        },
    };
    let teams = ledger.teams.keys();
    let mut all: BTreeMap<&TeamName, TeamHoldings> =
        teams.map(|team| (team, start(team))).collect();
    for (_, fleet) in ledger.fleets.iter() {
        let has_instances = fleet.good.is_some() || fleet.active.is_some();
        if has_instances && let Some(holdings) = all.get_mut(&fleet.spec.team) {
            holdings.instances = holdings.instances.saturating_add(fleet.total());
        }
    }
    if recounts_versions {
        let has_gallery = ledger.farm().has_gallery;
        for (_, version) in ledger.versions.iter() {
            if let Some(holdings) = all.get_mut(&version.team) {
                holdings.stored_bytes = holdings
                    .stored_bytes
                    .saturating_add(version.image.disk_size);
                holdings.gallery_versions +=
                    u32::from(has_gallery || version.image.azure.is_some());
            }
        }
    }
    let changed = all
        .into_iter()
        .filter(|(team, holdings)| *holdings != recorded(team));
    let changed = changed.map(|(team, holdings)| (team.to_string(), holdings));
    changed.collect()
}

/// Keeps a deleted team's usage apart from that of a later team of its name, and drops what has
/// expired of earlier ones.
fn close_team_usage(ledger: &mut Ledger, cx: &ApplyContext, team: &TeamName) {
    if let Some(meter) = ledger.usage.remove(&team.to_string()) {
        let mut meter = TeamMeter::clone(&meter);
        meter.hold(TeamHoldings::default(), cx.now);
        let key = name_with_id(team, cx.seq.as_u64());
        ledger.usage.insert(key, meter);
    }
    let oldest = UsageMonth::of(cx.now).earlier(MONTHS_KEPT - 1);
    let expired = ledger.usage.iter().filter(|(key, meter)| {
        !ledger.teams.contains(key.as_str()) && meter.months.keys().all(|month| *month < oldest)
    });
    for key in expired.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
        ledger.usage.remove(&key);
    }
}
