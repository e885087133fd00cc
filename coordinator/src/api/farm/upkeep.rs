//! What will stop the farm unless an administrator acts: end dates and full disks.

use std::time::Duration;

use oast_daemon::metrics::Metric;
use oast_daemon::telemetry::error_chain;
use oast_ledger::state::AccessToken;
use oast_model::principal::{AccessVerb, authorize_access};
use oast_model::time::Timestamp;
use oast_proto::v1;
use oast_tls::{Certificate, ExtensionError, OwnIssuer};
use tonic::Status;

use crate::api::auth::ApiCaller;
use crate::api::{OperatorApi, status};

const DAY: Duration = Duration::from_secs(86_400);
/// The notice for a token's end, and the time within which it counts as being in use.
const TOKEN_NOTICE_DAYS: u32 = 14;
/// Tokens of shorter lives are meant to end, like those of sign-ins.
const TOKEN_LIFE_MIN_DAYS: u32 = 31;
/// Room for a few bakes of a new base.
const STORE_FREE_MIN: u64 = 5 << 30;
const MEMBER_FREE_MIN: u64 = 2 << 30;

impl OperatorApi {
    /// This member's warnings. Only farm administrators get any.
    pub(crate) fn upkeep_warnings(&self, caller: &ApiCaller) -> Vec<v1::UpkeepWarning> {
        if authorize_access(&caller.principal, AccessVerb::Manage, None).is_err() {
            return Vec::new();
        }
        let (member, now) = (self.farm.handle().member(), self.farm.clock().wall());
        let mut warnings = Vec::new();
        let mut warn = |subject: &str, problem: String, fix: &str| {
            let (subject, fix) = (subject.to_owned(), fix.to_owned());
            warnings.push(v1::UpkeepWarning {
                subject,
                problem,
                fix,
            });
        };
        for end in self
            .identity
            .iter()
            .flat_map(|own| own.current().near_ends(now))
        {
            warn(
                "certificate",
                format!("on member {member}, {}", end.problem),
                end.fix,
            );
        }
        if let Some(free) = self
            .farm
            .store()
            .report()
            .free
            .filter(|free| *free < STORE_FREE_MIN)
        {
            let problem = format!("the store has {} MiB free", free >> 20);
            warn("disk", problem, "see docs/runbooks/shared-store.md");
        }
        // The gauge is zero until the first measurement.
        let free = self.metrics.gauge(Metric::DiskFreeBytes).get() as u64;
        if (1..MEMBER_FREE_MIN).contains(&free) {
            let problem = format!("member {member} has {} MiB free", free >> 20);
            warn("disk", problem, "see docs/runbooks/no-space.md");
        }
        for (_, token) in self.farm.view().tokens().iter() {
            if let Some(end) = near_end(token, now) {
                let problem = format!("`{}` is in use, and ends at {end}", token.principal.name);
                warn(
                    "token",
                    problem,
                    "replace it, then revoke it with `oast operator token revoke`",
                );
            }
        }
        warnings
    }

    /// Installs the issuer's new certificate, if there is one, and returns the present one.
    pub(super) fn extend_issuer(&self, offered: &[u8]) -> Result<v1::RenewIssuerResponse, Status> {
        let no_issuer = || Status::failed_precondition("this member has no issuer");
        let identity = self.identity.as_ref().ok_or_else(no_issuer)?;
        if !offered.is_empty() {
            let certificate = Certificate::read(&offered.to_vec().into());
            let certificate =
                certificate.map_err(|err| status::invalid_field("certificate", err.to_string()))?;
            let is_new = identity
                .extend_issuer(certificate)
                .map_err(|err| match err {
                    ExtensionError::Refused(why) => status::invalid_field("certificate", why),
                    err => status::internal_error(&err),
                })?;
            if is_new {
                tracing::info!("This member's issuer was renewed.");
                // The regular renewal may be backing off for minutes.
                if let Err(err) = OwnIssuer::new(identity.clone()).renew_if_expired() {
                    tracing::warn!(error = %error_chain(&err), "Failed to renew the certificate; will retry.");
                }
            }
        }
        let current = identity.current();
        let issuer = current.issuer().ok_or_else(no_issuer)?;
        Ok(v1::RenewIssuerResponse {
            certificate: issuer.certificate().der().to_vec().into(),
        })
    }
}

fn near_end(token: &AccessToken, now: Timestamp) -> Option<Timestamp> {
    let (end, notice) = (token.expires_at?, DAY * TOKEN_NOTICE_DAYS);
    let is_lasting = end.since(token.created_at) >= DAY * TOKEN_LIFE_MIN_DAYS;
    let is_in_use = token.last_used.is_some_and(|used| now <= used + notice);
    (is_lasting && is_in_use && now < end && end <= now + notice).then_some(end)
}

#[cfg(test)]
mod tests {
    use oast_model::principal::Principal;

    use super::*;

    #[test]
    fn a_lasting_token_that_is_in_use_is_announced_two_weeks_ahead() {
        let day = |number: u32| Timestamp::EPOCH + DAY * number;
        let warns = |life: u32, used: u32, now: u32| {
            let token = AccessToken {
                principal: Principal::farm(),
                created_at: day(0),
                created_by: None,
                expires_at: Some(day(life)),
                person: None,
                earlier_creators: Vec::new(),
                last_used: Some(day(used)),
            };
            near_end(&token, day(now)).is_some()
        };
        assert!(warns(90, 75, 76) && !warns(90, 75, 75) && !warns(90, 89, 90));
        assert!(!warns(90, 10, 80), "it is not in use");
        assert!(!warns(7, 1, 2), "it was meant to end");
    }
}
