//! `GetFleetUsage`: the figures in the leader's observation, per instance and per release.

use std::collections::BTreeMap;

use oast_ledger::status::InstanceCondition;
use oast_model::fleet::{GuestReport, InstanceView};
use oast_model::names::FleetName;
use oast_proto::v1;
use oast_proto::v1::diagnosis_client::DiagnosisClient;
use tonic::Status;

use super::release_of;
use crate::api::DiagnosisApi;
use crate::api::auth::ApiCaller;
use crate::api::fleets::service::find_fleet;
use crate::api::runs::service::parse_required_field;

impl DiagnosisApi {
    pub(super) async fn fleet_usage(
        &self,
        caller: &ApiCaller,
        params: v1::GetFleetUsageRequest,
    ) -> Result<v1::FleetUsage, Status> {
        if let Some(leader) = self.leader_channel(caller)? {
            let request = self.forwarded_request(params, caller)?;
            let usage = DiagnosisClient::new(leader)
                .get_fleet_usage(request)
                .await?;
            return Ok(usage.into_inner());
        }
        let name: FleetName = parse_required_field("fleet", &params.fleet)?;
        let view = self.read_ledger(caller).await?.view;
        let fleet = find_fleet(&view, &name, caller)?;
        let observation = self.diagnosable(&view, fleet)?;
        let has_daemon = |one: &&InstanceView| {
            let version = one.version.as_ref();
            version.is_some_and(|version| view.may_have_daemon(fleet, version))
        };
        let instances = observation.instances.iter().filter(has_daemon);
        let mut instances: Vec<v1::InstanceUsage> = instances.map(of_instance).collect();
        // So that a-2 precedes a-10.
        instances.sort_by_cached_key(|one| {
            let (set, number) = one.name.rsplit_once('-').unwrap_or_default();
            (set.to_owned(), number.parse::<u32>().ok())
        });
        Ok(v1::FleetUsage {
            fleet: fleet.spec.name.to_string(),
            releases: by_release(&instances),
            instances,
        })
    }
}

fn of_instance(instance: &InstanceView) -> v1::InstanceUsage {
    let report = instance.guest.as_ref();
    let services = report.iter().flat_map(|report| &report.services);
    let units = services.map(|service| v1::UnitStatus {
        name: service.name.clone(),
        state: service.state.as_str().to_owned(),
        restarts: service.restarts,
        oom_kills: service.oom_kills,
        last_exit: service.last_exit.clone().unwrap_or_default(),
        last_error: service.last_error.clone().unwrap_or_default(),
    });
    v1::InstanceUsage {
        name: instance.name.to_string(),
        release: release_of(instance),
        condition: InstanceCondition::of(instance).as_str().to_owned(),
        figures: report.and_then(usage_figures),
        units: units.collect(),
        modified: report.is_some_and(|report| report.modified),
        unreachable: match report {
            Some(report) => report.unreachable.clone().unwrap_or_default(),
            None => "it is not running".to_owned(),
        },
    }
}

fn usage_figures(report: &GuestReport) -> Option<v1::UsageFigures> {
    let figures = report.figures.as_ref()?;
    Some(v1::UsageFigures {
        cpu_millicores: report.cpu_millicores.map(u64::from),
        cpu_limit_millicores: figures.millicores.into(),
        memory_bytes: figures.memory_bytes,
        memory_limit_bytes: figures.memory_limit_bytes,
        restarts: figures.restarts,
        oom_kills: figures.oom_kills,
        error_lines: figures.error_lines,
    })
}

fn by_release(instances: &[v1::InstanceUsage]) -> Vec<v1::ReleaseUsage> {
    let mut releases: BTreeMap<&str, v1::ReleaseUsage> = BTreeMap::new();
    for instance in instances {
        let sum = releases.entry(&instance.release).or_default();
        sum.release.clone_from(&instance.release);
        sum.instances += 1;
        sum.serving += u32::from(instance.condition == InstanceCondition::Serving.as_str());
        if let Some(figures) = &instance.figures
            && instance.unreachable.is_empty()
        {
            add_usage_figures(sum.figures.get_or_insert_default(), figures);
        }
    }
    releases.into_values().collect()
}

/// Saturates, because an instance can report any number.
fn add_usage_figures(sum: &mut v1::UsageFigures, one: &v1::UsageFigures) {
    if let Some(cpu) = one.cpu_millicores {
        sum.cpu_millicores = Some(sum.cpu_millicores.unwrap_or(0).saturating_add(cpu));
    }
    for (total, part) in [
        (&mut sum.cpu_limit_millicores, one.cpu_limit_millicores),
        (&mut sum.memory_bytes, one.memory_bytes),
        (&mut sum.memory_limit_bytes, one.memory_limit_bytes),
        (&mut sum.restarts, one.restarts),
        (&mut sum.oom_kills, one.oom_kills),
        (&mut sum.error_lines, one.error_lines),
    ] {
        *total = total.saturating_add(part);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_release_sums_the_instances_that_respond() {
        let instance = |release: &str, condition: &str, unreachable: &str| v1::InstanceUsage {
            release: release.into(),
            condition: condition.into(),
            unreachable: unreachable.into(),
            figures: Some(v1::UsageFigures {
                cpu_millicores: Some(250),
                memory_bytes: u64::MAX - 1,
                restarts: 2,
                ..v1::UsageFigures::default()
            }),
            ..v1::InstanceUsage::default()
        };
        let sums = by_release(&[
            instance("web:1", "serving", ""),
            instance("web:1+2", "unhealthy", "timed out"),
            instance("web:1", "drained", ""),
        ]);
        let (old, new) = (&sums[0], &sums[1]);
        assert_eq!((old.instances, old.serving), (2, 1));
        let figures = old.figures.unwrap();
        assert_eq!((figures.cpu_millicores, figures.restarts), (Some(500), 4));
        assert_eq!(figures.memory_bytes, u64::MAX);
        assert_eq!((new.release.as_str(), new.figures), ("web:1+2", None));
    }
}
