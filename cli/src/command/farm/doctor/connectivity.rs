//! Checks that configured addresses are internal ports of this farm, and compares clocks.

use std::path::Path;
use std::time::Duration;

use jiff::fmt::rfc2822::DateTimeParser;
use oast_daemon::clock::{Clock as _, SystemClock, with_timeout};
use oast_proto::worker::v1::LookRequest;
use oast_proto::worker::v1::store_client::StoreClient;
use oast_sandbox::preflight::{PreflightFinding, PreflightOutcome};
use oast_tls::{CA_FILE, MemberDialer, PemBundle};
use tonic::transport::Endpoint;
use tonic::{Code, Status};

use super::new_finding;

/// Timeout for a member's response.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Smaller differences cannot be measured: the `Date` header has whole seconds and may be as old
/// as [`TIMEOUT`].
const SKEW_MAX_SECONDS: u64 = 5;
pub(super) const CLOCK_FIX: &str = "synchronize the clocks of all hosts: timedatectl set-ntp true";

/// One finding per member, and one for the clock. An unreachable member is only a warning if
/// another one responds, because it may have been replaced.
pub(super) async fn check_connectivity(
    members: &[String],
    tls_dir: Option<&Path>,
) -> Vec<PreflightFinding> {
    let dialer = match tls_dir.map_or_else(|| Ok(MemberDialer::plain()), dialer_trusting_ca) {
        Ok(dialer) => dialer,
        Err(err) => {
            let fix = "copy the farm's ca.pem into `tls.dir`";
            return vec![new_finding(
                "authority",
                PreflightOutcome::Failed,
                format!("{err:#}"),
                Some(fix),
            )];
        }
    };
    let (mut findings, mut unreachable, mut skews) = (Vec::new(), Vec::new(), Vec::new());
    for address in members {
        let failed = |why: &str, fix| {
            new_finding(
                "member",
                PreflightOutcome::Failed,
                format!("{address}: {why}"),
                Some(fix),
            )
        };
        let answer = with_timeout(
            &SystemClock,
            TIMEOUT,
            call_without_credentials(address, &dialer),
        )
        .await;
        match answer.unwrap_or_else(|late| Err(anyhow::anyhow!("{late}"))) {
            Ok(status) if status.code() == Code::Unauthenticated => {
                let detail = format!("{address} is reachable");
                findings.push(new_finding(
                    "member",
                    PreflightOutcome::Passed,
                    detail,
                    None,
                ));
                let now = SystemClock.wall().as_millis() / 1000;
                skews
                    .extend(member_time_seconds(&status).map(|date| (date.abs_diff(now), address)));
            }
            Ok(status) => findings.push(failed(status.message(), "use the member's internal port")),
            Err(err) => {
                match oast_tls::find_tls_refusal(err.as_ref())
                    .filter(|why| why.problem.is_distrust())
                {
                    Some(why) => {
                        let fix = "check that the address and the files in `tls.dir` belong to \
                             the same farm";
                        findings.push(failed(&why.problem.to_string(), fix));
                    }
                    None => {
                        let fix = "start the member, or open its port to this host";
                        unreachable.push(failed(&err.root_cause().to_string(), fix));
                    }
                }
            }
        }
    }
    if findings
        .iter()
        .any(|one| one.outcome == PreflightOutcome::Passed)
    {
        for one in &mut unreachable {
            one.outcome = PreflightOutcome::Limited;
        }
    }
    findings.extend(unreachable);
    findings.extend(
        skews
            .into_iter()
            .max()
            .map(|(skew, member)| clock_skew_finding(skew, member)),
    );
    findings
}

fn dialer_trusting_ca(folder: &Path) -> anyhow::Result<MemberDialer> {
    let roots = PemBundle::read(&folder.join(CA_FILE))?.chain;
    Ok(MemberDialer::trusting(&roots, SystemClock::shared())?)
}

/// Makes a worker's call without credentials. The rejection shows which port this is.
async fn call_without_credentials(address: &str, dialer: &MemberDialer) -> anyhow::Result<Status> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))?;
    let channel = endpoint.connect_with_connector(dialer.connector()).await?;
    let answer = StoreClient::new(channel).look(LookRequest::default()).await;
    Ok(answer
        .err()
        .unwrap_or_else(|| Status::unknown("the server is not a farm member")))
}

/// The member's time, in seconds since 1970.
fn member_time_seconds(status: &Status) -> Option<u64> {
    let header = status.metadata().get("date")?.to_str().ok()?;
    let date = DateTimeParser::new().parse_timestamp(header).ok()?;
    date.as_second().try_into().ok()
}

fn clock_skew_finding(skew: u64, member: &str) -> PreflightFinding {
    if skew <= SKEW_MAX_SECONDS {
        let detail = format!("within {SKEW_MAX_SECONDS} s of the members");
        return new_finding("clock", PreflightOutcome::Passed, detail, None);
    }
    let detail = format!("differs by {skew} s from {member}");
    new_finding("clock", PreflightOutcome::Failed, detail, Some(CLOCK_FIX))
}
