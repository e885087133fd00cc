//! Converts what a Windows instance prints about its services to the model's report.

use oast_model::fleet::{GuestReport, ServiceCondition, ServiceReport};
use oast_model::release::ReleaseRef;
use oast_model::time::Timestamp;

use super::guest::report::one_line;

/// Reads the output of [`crate::windows::app::status_script`], which arrived at `now`.
pub fn parse_status(output: &str, now: Timestamp) -> Option<GuestReport> {
    let mut lines = output.lines().map(str::trim).filter(|it| !it.is_empty());
    let release: ReleaseRef = lines.next()?.parse().ok()?;
    let services = lines.map(|line| parse_service(line, now));
    Some(GuestReport {
        revision: Some(release.revision.0),
        services: services.collect::<Option<_>>()?,
        ..GuestReport::default()
    })
}

fn parse_service(line: &str, now: Timestamp) -> Option<ServiceReport> {
    let mut fields = line.splitn(5, ' ');
    let name = one_line(fields.next()?);
    let state = match fields.next()? {
        "active" => ServiceCondition::Active,
        "starting" => ServiceCondition::Starting,
        "failed" => ServiceCondition::Failed,
        _ => return None,
    };
    let restarts: u32 = fields.next()?.parse().ok()?;
    let age_ms: u64 = fields.next()?.parse().ok()?;
    let exited_at = Timestamp::from_millis(now.as_millis().saturating_sub(age_ms));
    Some(ServiceReport {
        name,
        state,
        restarts,
        last_exit: fields
            .next()
            .map(|cause| format!("{}; with `azure.logs`, see `oast logs`", one_line(cause))),
        restarted_at: (restarts > 0).then_some(exited_at),
        ..ServiceReport::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_that_is_not_a_whole_status_gives_no_report() {
        let now = Timestamp::from_millis(9000);
        let report = parse_status("shop:2+7\r\nqueue failed 2 1500 exit code 3\r\n", now);
        let report = report.expect("a report");
        assert_eq!(report.revision, Some(7));
        let exited_at = report.services[0].restarted_at;
        assert_eq!(exited_at, Some(Timestamp::from_millis(7500)));
        let fault = "service queue is failed (exit code 3; with `azure.logs`, see `oast logs`)";
        assert_eq!(report.fault().as_deref(), Some(fault));
        for bad in [
            "",
            "web active 0 0",
            "shop:2+7\nweb active 0",
            "shop:2+7\nweb paused 0 0",
        ] {
            assert_eq!(parse_status(bad, now), None, "{bad}");
        }
    }
}
