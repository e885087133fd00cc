//! Asks the local cloud whether it permits and can provide a fleet's settings.

use std::time::Duration;

use oast_model::fleet::FleetFinding;
use oast_model::resource::FleetSpec;
use oast_proto::localcloud::v1 as wire;
use tonic::Code;

use super::convert::wire_spec;
use super::{CALL, LocalProvider, request_with_timeout};
use crate::fleets::provider::FleetExamination;
use crate::fleets::provider::sets::set_spec;

/// Permits change when the local cloud restarts. A waiting rollout must notice that in time.
const VALID_FOR: Duration = Duration::from_secs(10);

/// `None` if the fleet has no sets.
pub(super) async fn examine_fleet(
    provider: &LocalProvider,
    fleet: &FleetSpec,
) -> Option<FleetExamination> {
    let is_exposed = fleet.listen.is_some_and(|at| !at.ip().is_loopback());
    let has_domains = !fleet.domains.is_empty();
    let needs_permit = fleet.local.is_some() || is_exposed || has_domains;
    // The settings in question are the same for all of a fleet's sets.
    let spec = Some(wire_spec(&set_spec(fleet, fleet.sets.first()?, None)));
    let call = request_with_timeout(wire::ExamineSetRequest { spec }, CALL);
    let findings = match provider.client.clone().examine_set(call).await {
        Ok(answer) if has_domains && !answer.get_ref().knows_domains => {
            vec![FleetFinding::blocker(
                "the local cloud is too old to support `domains`",
                "upgrade and restart the local cloud",
            )]
        }
        Ok(answer) => findings_of(answer.into_inner()),
        // Any cloud can run such a fleet, and the watch reports one that does not respond.
        Err(_) if !needs_permit => Vec::new(),
        Err(status) if status.code() == Code::Unimplemented => vec![FleetFinding::blocker(
            "the local cloud is too old to support `local` and listens only on loopback",
            "upgrade and restart the local cloud",
        )],
        Err(status) => vec![FleetFinding::blocker(
            format!(
                "the local cloud could not check the fleet: {}",
                status.message()
            ),
            "make sure that the local cloud is running, and check the worker's [local_cloud] \
             section",
        )],
    };
    Some(FleetExamination {
        findings,
        valid_for: VALID_FOR,
    })
}

fn findings_of(answer: wire::ExamineSetResponse) -> Vec<FleetFinding> {
    let warning = |one: wire::Obstacle| FleetFinding::warning(one.problem, one.fix);
    let obstacles = answer.obstacles.into_iter();
    let blockers = obstacles.map(|one| FleetFinding::blocker(one.problem, one.fix));
    let daemon = answer.daemon_obstacle.map(|one| FleetFinding {
        only_with_daemon: true,
        ..warning(one)
    });
    let outages = answer.domain_outages.into_iter().map(|one| FleetFinding {
        is_outage: true,
        ..warning(one)
    });
    blockers
        .chain(outages)
        .chain(daemon)
        .chain(answer.address_obstacle.map(warning))
        .chain(answer.domain_warnings.into_iter().map(warning))
        .collect()
}
