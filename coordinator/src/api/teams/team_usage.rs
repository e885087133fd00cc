//! Reports what teams have used, by month.

use oast_model::feature::Feature;
use oast_model::meter::{MONTHS_KEPT, UsageMonth};
use oast_model::names::TeamName;
use oast_model::principal::{AccessVerb, TeamRole};
use oast_proto::v1;
use tonic::Status;

use crate::api::auth::ApiCaller;
use crate::api::runs::service::optional_name;
use crate::api::{ResourcesApi, status};
use crate::ledger_client::WriteError;

impl ResourcesApi {
    pub(crate) async fn team_usage(
        &self,
        caller: &ApiCaller,
        request: &v1::ListUsageRequest,
    ) -> Result<v1::ListUsageResponse, Status> {
        let team_filter = self.optional_team(caller, &request.team)?;
        if let Some(team) = &team_filter {
            caller.may(AccessVerb::View, Some(team))?;
        }
        let now = self.farm.clock().wall();
        let current = UsageMonth::of(now);
        let (first, last) = requested_months(request, current)?;
        let view = self.read_ledger(caller).await?.view;
        let needed = Feature::UsageRecords.cluster_version();
        let supported = self.farm.check_cluster_version(needed);
        supported.map_err(WriteError::TooNew)?;
        let sees_all = caller.principal.has_farm_role(TeamRole::Viewer);
        let mut response = v1::ListUsageResponse::default();
        let mut is_known = false;
        for (key, mut meter) in view.meters_at(now) {
            let (name, deletion) = key.split_once('+').unwrap_or((&key, ""));
            let Ok(team) = name.parse::<TeamName>() else {
                continue;
            };
            let deleted = !deletion.is_empty();
            let may_see = sees_all || (!deleted && caller.can_view(&team));
            if !may_see
                || team_filter
                    .as_ref()
                    .is_some_and(|team_filter| *team_filter != team)
            {
                continue;
            }
            is_known = true;
            if !deleted {
                meter.months.entry(current).or_default();
                let standings = view.quota_standings(&team).into_iter();
                response.quotas.extend(standings.map(|quota| v1::QuotaUse {
                    team: team.to_string(),
                    resource: quota.resource.to_owned(),
                    used: quota.used,
                    limit: quota.limit,
                }));
            }
            for (month, usage) in meter.months.range(first..=last) {
                response.usage.push(v1::MonthlyUsage {
                    team: team.to_string(),
                    deleted,
                    month: month.to_string(),
                    slot_ms: usage.slot_ms,
                    stored_bytes: usage.stored_bytes,
                    gallery_versions: usage.gallery_versions,
                    bake_vm_ms: usage.bake_vm_ms,
                    instance_ms: usage.instance_ms,
                });
            }
        }
        match team_filter.filter(|_| !is_known) {
            Some(team) => Err(status::not_found("team", team)),
            None => Ok(response),
        }
    }
}

/// The first and last month of a request.
fn requested_months(
    request: &v1::ListUsageRequest,
    current: UsageMonth,
) -> Result<(UsageMonth, UsageMonth), Status> {
    let last = optional_name::<UsageMonth>("month", &request.month)?.unwrap_or(current);
    let oldest = current.earlier(MONTHS_KEPT - 1);
    if !(oldest..=current).contains(&last) {
        let why = format!("the farm has usage data only from {oldest} to {current}");
        return Err(status::invalid_field("month", why));
    }
    if request.months > MONTHS_KEPT {
        let why = format!("the farm keeps usage data for only {MONTHS_KEPT} months");
        return Err(status::invalid_field("months", why));
    }
    Ok((last.earlier(request.months.saturating_sub(1)), last))
}
