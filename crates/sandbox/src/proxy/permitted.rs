//! Applies the operator's list of permitted targets, which holds for instances.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use oast_http::permit::OutboundTargets;

use super::policy::{EgressRefusal, ProxyDestination};
use super::route::DialError;
use super::{ProxyState, RefusedDestination};

impl ProxyState {
    /// The addresses of a destination that may be dialled. Port 0 stands for any permitted port.
    pub(super) async fn permitted_addresses(
        &self,
        permits: &OutboundTargets,
        destination: &ProxyDestination,
    ) -> Result<Vec<SocketAddr>, DialError> {
        let ports: Vec<u16> = match destination.port {
            0 => permits.ports().collect(),
            port => vec![port],
        };
        let is_named = ports.iter().any(|&port| {
            let host = destination.host.clone();
            permits.names_target(&ProxyDestination { host, port }.to_string())
        });
        if is_named {
            return self.resolve(destination).await;
        }
        // A lookup carries the name out of the host, so none is made in vain.
        let mut addresses = match permits.has_addresses() {
            true => self.resolve(destination).await?,
            false => Vec::new(),
        };
        let first = addresses.first().map(SocketAddr::ip);
        addresses.retain(|address| {
            ports.iter().any(|&port| {
                let target = SocketAddr::new(address.ip(), port).to_string();
                permits.names_target(&target)
                    || (permits.allows_target(&target)
                        && self.check_address(address.ip()).is_none())
            })
        });
        if !addresses.is_empty() {
            return Ok(addresses);
        }
        let why = EgressRefusal::Unlisted;
        self.record_refusal(RefusedDestination {
            destination: destination.clone(),
            address: first.unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED)),
            why,
        });
        Err(DialError::Refused(destination.clone(), why))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use oast_daemon::clock::SystemClock;
    use oast_daemon::task::TaskRegistry;

    use super::*;
    use crate::proxy::EgressProxy;

    /// Whether the rule lets an instance dial the target. Nothing is dialled.
    async fn is_permitted(rule: &str, target: &str) -> bool {
        let permits = Arc::new(OutboundTargets(vec![rule.parse().unwrap()]));
        let clock = SystemClock::shared();
        let tasks = TaskRegistry::new(clock.clone(), Default::default());
        let proxy = EgressProxy::new(Default::default(), tasks, clock).restricted_to(permits);
        proxy.shared().check(&target.parse().unwrap()).await.is_ok()
    }

    #[tokio::test]
    async fn only_listed_targets_are_reachable() {
        for (rule, target, expected) in [
            ("0.0.0.0/0:443", "192.0.2.7:443", true),
            ("0.0.0.0/0:443", "192.0.2.7:80", false),
            ("0.0.0.0/0:443", "localhost:443", false),
            ("0.0.0.0/0:443", "224.0.0.1:443", false),
            ("192.0.2.7:25", "192.0.2.8:25", false),
            ("127.0.0.1:5432", "localhost:5432", true),
            ("127.0.0.1:5432", "localhost:7443", false),
            ("mail.invalid:25", "192.0.2.7:25", false),
        ] {
            assert_eq!(
                is_permitted(rule, target).await,
                expected,
                "{rule} {target}"
            );
        }
    }
}
