//! Keeps a member's own certificate usable, and gives up leadership while it is not.

use std::time::Duration;

use oast_daemon::task::{TaskPolicy, TaskRegistry};
use oast_model::time::Timestamp;
use oast_tls::{Certificate, CertificateRenewer, OwnIssuer, SignedChain, TlsIdentity};
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::ledger_client::LedgerClient;
use crate::operations::space::best_successor;

/// The clock error from which a member signs nothing. Certificates are backdated by more than this.
const SKEW_MAX: Duration = Duration::from_secs(60);
/// How long after its start a member may need to compare its clock with the others.
const CLOCK_CHECK: Duration = Duration::from_secs(30);
/// A certificate with less time left does not wait for that comparison.
const URGENT: Duration = Duration::from_secs(3_600);
/// The interval between checks.
const INTERVAL: Duration = Duration::from_secs(2);
/// The longest pause between handovers. It grows, because all members may have the same problem.
const HANDOVER_PAUSE_MAX: Duration = Duration::from_secs(3_600);

/// How often the log repeats that a certificate ends.
const REMINDER: Duration = Duration::from_secs(86_400);

/// Starts the tasks. They end only at shutdown.
pub fn spawn(farm: &LedgerClient, identity: &TlsIdentity, life: Duration, tasks: &TaskRegistry) {
    let renewer = MemberRenewer {
        issuer: OwnIssuer {
            identity: identity.clone(),
            life,
        },
        farm: farm.clone(),
        started: farm.clock().monotonic(),
    };
    let renewing = oast_tls::keep_renewed(identity.clone(), renewer, tasks.cancelled());
    tasks.spawn("certificates", TaskPolicy::SERVICE, renewing);
    let watching = hand_over_while_invalid(farm.clone(), identity.clone(), tasks.cancelled());
    tasks.spawn("certificate-handover", TaskPolicy::SERVICE, watching);
    let reminding = remind_of_ends(identity.clone());
    tasks.spawn("certificate-reminder", TaskPolicy::BACKGROUND, reminding);
}

async fn remind_of_ends(identity: TlsIdentity) {
    loop {
        for end in identity.current().near_ends(identity.clock().wall()) {
            warn!(
                problem = end.problem,
                fix = end.fix,
                "A certificate must be replaced."
            );
        }
        identity.clock().sleep(REMINDER).await;
    }
}

/// Whether the other members would reject a certificate that is dated by a clock with this error.
pub fn is_too_skewed(skew_ms: Option<i64>) -> bool {
    skew_ms.is_some_and(|skew| Duration::from_millis(skew.unsigned_abs()) > SKEW_MAX)
}

/// Renews with the member's own issuer, unless its clock is in doubt.
struct MemberRenewer {
    issuer: OwnIssuer,
    farm: LedgerClient,
    started: Duration,
}

impl CertificateRenewer for MemberRenewer {
    fn renew(&self, request: Vec<u8>) -> SignedChain {
        self.issuer.renew(request)
    }

    fn due_at(&self, certificate: &Certificate, now: Timestamp) -> Timestamp {
        let skew_ms = self.farm.status().borrow().skew_ms;
        let uptime = self.farm.clock().monotonic().saturating_sub(self.started);
        let is_usable = is_valid(certificate, now) && is_valid(certificate, now + URGENT);
        match waits_for_clock(skew_ms, uptime, is_usable) {
            true => now + INTERVAL,
            false => self.issuer.due_at(certificate, now),
        }
    }
}

/// Whether renewal waits. It cannot wait forever: a member with an expired certificate loses its
/// connections, and with them the measurement.
fn waits_for_clock(skew_ms: Option<i64>, uptime: Duration, is_usable: bool) -> bool {
    is_too_skewed(skew_ms) || (skew_ms.is_none() && uptime < CLOCK_CHECK && is_usable)
}

fn is_valid(certificate: &Certificate, at: Timestamp) -> bool {
    (certificate.not_before()..=certificate.not_after()).contains(&at)
}

/// Open connections outlive a certificate, so its holder could go on leading although no worker can
/// connect to it.
async fn hand_over_while_invalid(
    farm: LedgerClient,
    identity: TlsIdentity,
    stop: CancellationToken,
) {
    let clock = farm.clock().clone();
    let (mut pause, mut next) = (INTERVAL, Duration::ZERO);
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            () = clock.sleep(INTERVAL) => {}
        }
        if is_valid(identity.current().certificate(), clock.wall()) {
            (pause, next) = (INTERVAL, Duration::ZERO);
            continue;
        }
        if clock.monotonic() < next || farm.leading().is_none() {
            continue;
        }
        let status = farm.status().borrow().clone();
        if let Some(heir) = best_successor(&status, |member| farm.handle().has_room(member)) {
            warn!(
                heir,
                "This member's certificate is not valid; transferring leadership."
            );
            farm.handle().transfer_leadership(heir);
            pause = (pause * 4).min(HANDOVER_PAUSE_MAX);
            next = clock.monotonic() + pause;
        }
    }
}

#[cfg(test)]
mod tests {
    use oast_daemon::clock::{SystemClock, with_timeout};
    use oast_daemon::metrics::MetricsRegistry;
    use oast_tls::{
        CertificateAuthority, CertificateFiles, CertificateLifetime, CertificateRole,
        IdentityOptions, ROOT_LIFE,
    };

    use super::*;
    use crate::api::tests::{Member, PATIENCE};

    #[test]
    fn renewal_waits_for_a_wrong_clock_and_briefly_for_an_unchecked_one() {
        let (starting, running) = (Duration::ZERO, CLOCK_CHECK);
        for skew in [-90_000, 25 * 86_400_000] {
            assert!(waits_for_clock(Some(skew), running, true));
        }
        assert!(!waits_for_clock(Some(2_000), starting, true));
        assert!(waits_for_clock(None, starting, true));
        assert!(!waits_for_clock(None, starting, false), "it is locked out");
        assert!(!waits_for_clock(None, running, true), "it may be alone");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_leader_with_an_expired_issuer_hands_over() {
        let members = Member::farm_of(3).await;
        let farm = members[0].farm.clone();
        let then = farm.clock().wall() - 10 * URGENT;
        let root = CertificateAuthority::create_root("test", then, ROOT_LIFE).unwrap();
        let lives = CertificateLifetime {
            issuer: URGENT,
            ..CertificateLifetime::defaults(then)
        };
        let folder = members[0].folder.path().join("tls");
        let files = CertificateFiles::member(&root, "m1", &["127.0.0.1".to_owned()], lives);
        files.unwrap().create(&folder).unwrap();
        let identity = TlsIdentity::open(IdentityOptions {
            folder,
            farm: None,
            role: CertificateRole::Member,
            name: None,
            clock: farm.clock().clone(),
            metrics: MetricsRegistry::new(),
        });
        let watching =
            hand_over_while_invalid(farm.clone(), identity.unwrap(), CancellationToken::new());
        let (own, mut status) = (farm.handle().member(), farm.status());
        let handed_over = status.wait_for(|status| status.leader.is_some_and(|id| id != own));
        tokio::select! {
            () = watching => panic!("it ends only at shutdown"),
            result = with_timeout(&SystemClock, PATIENCE, handed_over) => assert!(result.is_ok()),
        }
    }
}
