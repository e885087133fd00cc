//! Applies the address policy to a destination, and connects to it directly or through the
//! company's proxy.
//!
//! The policy applies to both routes. A direct connection goes to a checked address. The company's
//! proxy gets the name, because such proxies filter by name, and resolves it again.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use http::StatusCode;
use oast_daemon::clock::with_timeout;
use oast_http::{HttpDialError, HttpDialer, HttpStream, ProxyServer, ProxySettings, TrustStore};
use tokio::net::{TcpStream, lookup_host};

use super::policy::{EgressRefusal, ProxyDestination};
use super::{HTTP_PORT, ProxyState, RefusedDestination};

/// Timeout for resolving, and again for connecting.
const DIAL_TIMEOUT: Duration = Duration::from_secs(20);
/// Stands in for addresses that a step cannot be given. No real network uses it (RFC 2544).
const STAND_IN_NETWORK: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 0);

/// The company's proxies, through which the egress proxy sends its traffic.
#[derive(Debug)]
pub(super) struct UpstreamProxies {
    pub(super) settings: ProxySettings,
    /// Whether names that this machine cannot resolve, and therefore cannot check, are passed on.
    remote_dns: bool,
    dialer: HttpDialer,
}

impl UpstreamProxies {
    pub(super) fn new(settings: ProxySettings, remote_dns: bool) -> Self {
        Self {
            settings,
            remote_dns,
            dialer: HttpDialer::new(TrustStore::default(), DIAL_TIMEOUT),
        }
    }
}

/// How a permitted destination is reached.
enum Route<'p> {
    Direct(Vec<SocketAddr>),
    Upstream(&'p ProxyServer),
}

#[derive(Debug, thiserror::Error)]
pub(super) enum DialError {
    #[error("{0} is not reachable from a step: it is {1}")]
    Refused(ProxyDestination, EgressRefusal),
    #[error("{0} cannot be resolved: {1}")]
    Resolve(ProxyDestination, io::Error),
    #[error(
        "{0} cannot be resolved on the worker, so its address cannot be checked; if only the \
         corporate proxy resolves it, the operator can set bake.proxy_remote_dns"
    )]
    Unchecked(ProxyDestination),
    #[error("{0} cannot be reached: {1}")]
    Connect(ProxyDestination, io::Error),
    #[error("{0} cannot be reached: {1}")]
    Upstream(ProxyDestination, HttpDialError),
    #[error("{0} did not respond within {DIAL_TIMEOUT:?}")]
    Silent(ProxyDestination),
}

impl DialError {
    /// The response for the step.
    pub(super) fn into_response(self) -> (StatusCode, String) {
        let status = match self {
            Self::Refused(..) => StatusCode::FORBIDDEN,
            Self::Resolve(..) | Self::Unchecked(_) | Self::Connect(..) | Self::Upstream(..) => {
                StatusCode::BAD_GATEWAY
            }
            Self::Silent(_) => StatusCode::GATEWAY_TIMEOUT,
        };
        (status, self.to_string())
    }
}

impl ProxyState {
    /// The address that a step gets for a name; none if no route can reach it.
    pub(super) async fn look_up(&self, host: String) -> Option<Ipv4Addr> {
        if host.rsplit('.').next() == Some("localhost") {
            return Some(Ipv4Addr::LOCALHOST);
        }
        let destination = ProxyDestination { host, port: 0 };
        let host = &destination.host;
        let resolved = match &self.permits {
            Some(permits) => self.permitted_addresses(permits, &destination).await,
            None => self.resolve(&destination).await,
        };
        let is_exception = self
            .policy
            .allow
            .iter()
            .any(|one| one.host.eq_ignore_ascii_case(host));
        let is_passed_on = is_exception || (self.upstream.remote_dns && is_remote_name(host));
        if resolved.is_err() && !is_passed_on {
            return None;
        }
        // The worker's loopback device is not the step's.
        let real = resolved
            .iter()
            .flatten()
            .filter_map(|address| match address.ip() {
                IpAddr::V4(ip) if !ip.is_loopback() && !ip.is_unspecified() => Some(ip),
                _ => None,
            });
        self.names
            .address(host, &Vec::from_iter(real), STAND_IN_NETWORK)
    }

    /// Whether a connection is served request by request. Most company proxies tunnel only to port
    /// 443.
    pub(super) fn forwards_requests(&self, destination: &ProxyDestination) -> bool {
        let settings = &self.upstream.settings;
        destination.port == HTTP_PORT
            && settings
                .select(false, &destination.host, HTTP_PORT, &[])
                .is_some()
    }

    /// Applies the policy without connecting.
    pub(super) async fn check(&self, destination: &ProxyDestination) -> Result<(), DialError> {
        self.route(destination, false).await.map(drop)
    }

    /// Opens a stream to the destination itself, through a tunnel if necessary.
    pub(super) async fn dial(
        &self,
        destination: &ProxyDestination,
    ) -> Result<HttpStream, DialError> {
        match self.route(destination, true).await? {
            Route::Direct(addresses) => self.connect(destination, &addresses).await,
            Route::Upstream(proxy) => {
                let tunnel = self
                    .upstream
                    .dialer
                    .tunnel(proxy, &destination.to_string())
                    .await;
                tunnel.map_err(|error| DialError::Upstream(destination.clone(), error))
            }
        }
    }

    /// Opens a stream for plain HTTP requests. It ends at the returned proxy, if there is one.
    pub(super) async fn dial_http(
        &self,
        destination: &ProxyDestination,
    ) -> Result<(HttpStream, Option<ProxyServer>), DialError> {
        match self.route(destination, false).await? {
            Route::Direct(addresses) => Ok((self.connect(destination, &addresses).await?, None)),
            Route::Upstream(proxy) => match self.upstream.dialer.connect_to_proxy(proxy).await {
                Ok(stream) => Ok((stream, Some(proxy.clone()))),
                Err(error) => Err(DialError::Upstream(destination.clone(), error)),
            },
        }
    }

    /// Resolves once, checks every address, and selects the route.
    async fn route(
        &self,
        destination: &ProxyDestination,
        is_tunnel: bool,
    ) -> Result<Route<'_>, DialError> {
        if let Some(permits) = &self.permits {
            let addresses = self.permitted_addresses(permits, destination).await;
            return addresses.map(Route::Direct);
        }
        let (host, port) = (destination.host.as_str(), destination.port);
        let select = |resolved: &[IpAddr]| {
            self.upstream
                .settings
                .select(is_tunnel, host, port, resolved)
        };
        let is_exception = self.policy.allows(destination);
        let addresses = match (self.resolve(destination).await, select(&[])) {
            (Ok(addresses), _) => addresses,
            (Err(_), Some(proxy)) if is_exception => return Ok(Route::Upstream(proxy)),
            (Err(_), Some(proxy)) if is_remote_name(host) => {
                return match self.upstream.remote_dns {
                    true => Ok(Route::Upstream(proxy)),
                    false => Err(DialError::Unchecked(destination.clone())),
                };
            }
            (Err(error), _) => return Err(error),
        };
        let resolved: Vec<IpAddr> = addresses.iter().map(SocketAddr::ip).collect();
        if !is_exception {
            // Reject the name if any address is forbidden, so that the outcome does not depend on
            // which one is dialled.
            for &address in &resolved {
                if let Some(why) = self.check_address(address) {
                    self.record_refusal(RefusedDestination {
                        destination: destination.clone(),
                        address,
                        why,
                    });
                    return Err(DialError::Refused(destination.clone(), why));
                }
            }
        }
        Ok(select(&resolved).map_or(Route::Direct(addresses), Route::Upstream))
    }

    pub(super) async fn resolve(
        &self,
        destination: &ProxyDestination,
    ) -> Result<Vec<SocketAddr>, DialError> {
        let lookup = lookup_host((destination.host.as_str(), destination.port));
        match with_timeout(&*self.clock, DIAL_TIMEOUT, lookup).await {
            Ok(Ok(addresses)) => Ok(addresses.collect()),
            Ok(Err(error)) => Err(DialError::Resolve(destination.clone(), error)),
            Err(_) => Err(DialError::Silent(destination.clone())),
        }
    }

    async fn connect(
        &self,
        destination: &ProxyDestination,
        addresses: &[SocketAddr],
    ) -> Result<HttpStream, DialError> {
        let stream = with_timeout(&*self.clock, DIAL_TIMEOUT, TcpStream::connect(addresses))
            .await
            .map_err(|_| DialError::Silent(destination.clone()))?
            .map_err(|error| DialError::Connect(destination.clone(), error))?;
        // Do not delay package managers' small requests.
        let _ = stream.set_nodelay(true);
        Ok(Box::new(stream))
    }

    pub(super) fn check_address(&self, address: IpAddr) -> Option<EgressRefusal> {
        self.policy
            .refuses(address)
            .or_else(|| is_own(address).then_some(EgressRefusal::OwnAddress))
    }
}

/// Whether an address is one of this machine's, whatever its interfaces are called: only such an
/// address can be bound to.
fn is_own(address: IpAddr) -> bool {
    UdpSocket::bind((address, 0)).is_ok()
}

/// Whether `host` is a qualified DNS name. A proxy could read anything else, such as `127.0.0.1.`,
/// as a forbidden address.
fn is_remote_name(host: &str) -> bool {
    let is_plain = host
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || "-._".contains(c));
    let name = host.strip_suffix('.').unwrap_or(host);
    let top_level = name.rsplit_once('.').map_or("", |(_, label)| label);
    is_plain
        && top_level.starts_with(|c: char| c.is_ascii_alphabetic())
        && !top_level.eq_ignore_ascii_case("localhost")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_qualified_names_may_be_resolved_remotely() {
        for name in ["deb.debian.org", "a_b.example.com.", "1.example.xn--p1ai"] {
            assert!(is_remote_name(name), "{name}");
        }
        for other in [
            "127.0.0.1.",
            "0x7f.0x1",
            "127.0.0.%31",
            "::1",
            "proxy",
            "a.LOCALHOST.",
        ] {
            assert!(!is_remote_name(other), "{other}");
        }
    }
}
