//! The gauge of the members that teams list.

use oast_daemon::metrics::{Metric, MetricsRegistry};
use oast_ledger::state::Ledger;
use oast_model::principal::TeamRole;

use super::status::{LabelledValues, ObjectGauges};
use crate::ledger_client::LedgerClient;

pub(super) fn register_gauges(metrics: &MetricsRegistry, farm: LedgerClient) {
    let gauges = ObjectGauges::new(metrics, Metric::TeamMembers);
    metrics.on_scrape(move || {
        let values = farm.leading().map(|_| member_count_series(&farm.view()));
        gauges.replace(values.unwrap_or_default());
    });
}

/// Every team has every role, so that a team without an administrator shows as 0.
fn member_count_series(view: &Ledger) -> LabelledValues {
    let mut values = LabelledValues::new();
    for (name, team) in view.teams().iter() {
        for role in [TeamRole::Viewer, TeamRole::Operator, TeamRole::Admin] {
            let members = team.spec.members.iter();
            let count = members.filter(|member| member.role == role).count();
            values.insert(
                vec![name.to_string(), role.as_str().to_owned()],
                count as u64,
            );
        }
    }
    values
}
