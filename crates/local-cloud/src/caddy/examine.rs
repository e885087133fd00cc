//! Finds why a set's domains cannot be served, or do not answer over HTTPS.

use std::net::Ipv4Addr;
use std::time::Duration;

use futures_util::future::join_all;
use oast_daemon::clock::{Clock, with_timeout};
use oast_http::{HttpDialer, TrustStore};
use tokio::net::lookup_host;

use super::CaddyState;
use crate::examine::SetObstacle;

/// The timeout of a lookup, a connection and a handshake. All must fit into the worker's call.
const CHECK_TIMEOUT: Duration = Duration::from_millis(1500);
const HTTPS_PORT: u16 = 443;

/// What keeps this cloud from serving the domains at all. `caddy` is `None` without that table.
#[must_use]
pub fn domain_obstacles(caddy: Option<&CaddyState>, domains: &[String]) -> Vec<SetObstacle> {
    let Some(caddy) = caddy else {
        return Vec::from_iter(domains.first().map(|_| {
            SetObstacle {
            problem: "this local cloud has no Caddy, so it cannot serve `domains`".to_owned(),
            fix: "use `listen` instead, or ask the operator to add `[caddy]` to the local cloud's \
                configuration"
                .to_owned(),
        }
        }));
    };
    let taken = domains.iter().filter(|domain| caddy.is_own_site(domain));
    let obstacle = |domain: &String| SetObstacle {
        problem: format!("{domain} belongs to one of the operator's sites in the Caddyfile"),
        fix: "choose another domain".to_owned(),
    };
    taken.map(obstacle).collect()
}

/// Why domains do not answer as declared.
#[derive(Debug, Default)]
pub struct DomainFindings {
    /// Changes that have not reached Caddy.
    pub warnings: Vec<SetObstacle>,
    /// The domains at which visitors get an error.
    pub outages: Vec<SetObstacle>,
}

/// `current` is what the set has, if it exists.
pub async fn examine_domains(
    caddy: &CaddyState,
    declared: &[String],
    current: Option<&[String]>,
    clock: &dyn Clock,
) -> DomainFindings {
    let mut warnings = Vec::from_iter(current.and_then(|now| of_pending_change(declared, now)));
    if let Some(problem) = caddy.problem.as_ref().filter(|_| !declared.is_empty()) {
        warnings.push(SetObstacle {
            problem: format!("the local cloud cannot configure Caddy: {problem}"),
            fix: "ask the operator to check `systemctl status caddy`".to_owned(),
        });
    }
    let dialer = HttpDialer::new(TrustStore::default(), CHECK_TIMEOUT);
    let checks = declared.iter().map(|domain| {
        // A Caddy that is down since the cloud's start has never confirmed its port.
        let is_due = caddy.problem.is_some() && current.is_some_and(|now| now.contains(domain));
        let port = caddy.served.get(domain).copied();
        let port = port.or_else(|| is_due.then_some(HTTPS_PORT));
        of_domain(&dialer, domain, port, clock)
    });
    let outages = join_all(checks).await.into_iter().flatten().collect();
    DomainFindings { warnings, outages }
}

fn of_pending_change(declared: &[String], current: &[String]) -> Option<SetObstacle> {
    let added = declared.iter().find(|domain| !current.contains(domain));
    let removed = current.iter().find(|domain| !declared.contains(domain));
    let problem = match (added, removed) {
        (Some(domain), _) => format!("{domain} is not served yet"),
        (None, Some(domain)) => format!("{domain} is still served"),
        (None, None) => return None,
    };
    let fix =
        "a change of `domains` comes with the next rollout or `oast fleet restart`".to_owned();
    Some(SetObstacle { problem, fix })
}

/// `port` is where Caddy serves the domain, if it does. A host behind NAT does not know its public
/// address, so only a missing certificate shows that a name leads elsewhere.
async fn of_domain(
    dialer: &HttpDialer,
    domain: &str,
    port: Option<u16>,
    clock: &dyn Clock,
) -> Option<SetObstacle> {
    let mut failure = None;
    if let Some(port) = port {
        let Ok(stream) = dialer.connect(&Ipv4Addr::LOCALHOST.to_string(), port).await else {
            return Some(SetObstacle {
                problem: format!("Caddy does not listen on port {port}, so {domain} is down"),
                fix: "ask the operator to check `systemctl status caddy`".to_owned(),
            });
        };
        failure = Some(dialer.start_tls(stream, domain).await.err()?);
    }
    let addresses = with_timeout(clock, CHECK_TIMEOUT, lookup_host((domain, 0))).await;
    let addresses = addresses.ok().and_then(Result::ok).into_iter().flatten();
    let mut addresses: Vec<String> = addresses.map(|at| at.ip().to_string()).collect();
    addresses.sort();
    addresses.dedup();
    match failure {
        _ if addresses.is_empty() => Some(SetObstacle {
            problem: format!("{domain} has no address, so it cannot get a certificate"),
            fix: "add a DNS record that points it at the local cloud's host".to_owned(),
        }),
        Some(failure) => Some(SetObstacle {
            problem: format!("{domain} has no valid certificate yet ({failure})"),
            fix: format!(
                "it points at {}, which must be the local cloud's host with the ports 80 and 443 \
                 open; `journalctl -u caddy` there shows each attempt",
                addresses.join(", ")
            ),
        }),
        None => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_domain_needs_caddy_and_must_not_be_the_operators() {
        let domains = ["farm.example".to_owned(), "shop.example".to_owned()];
        assert_eq!(domain_obstacles(None, &[]), []);
        assert!(
            domain_obstacles(None, &domains)[0]
                .fix
                .contains("`[caddy]`")
        );
        let caddy = CaddyState {
            own_sites: vec!["farm.example".to_owned()],
            ..CaddyState::default()
        };
        let found = domain_obstacles(Some(&caddy), &domains);
        assert_eq!(found.len(), 1);
        assert!(found[0].problem.starts_with("farm.example belongs to"));
    }

    #[test]
    fn a_change_that_waits_for_a_rollout_is_named() {
        let both = ["a.example".to_owned(), "b.example".to_owned()];
        let problem = |declared, current| of_pending_change(declared, current).map(|o| o.problem);
        assert_eq!(problem(&both, &both), None);
        assert_eq!(
            problem(&both, &both[..1]).unwrap(),
            "b.example is not served yet"
        );
        assert_eq!(
            problem(&both[..1], &both).unwrap(),
            "b.example is still served"
        );
    }
}
