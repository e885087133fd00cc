//! Transparent egress for virtual machines, whose programs are not proxy-aware.
//!
//! ```text
//! VM: resolve deb.debian.org    --DNS---> an address unique to this name, such as 10.64.0.7
//! VM: connect to 10.64.0.7:80   --qemu--> the sandbox's loopback device, which has all of 10/8
//!                                         here: map it to its name; filter and dial as for a step
//! ```
//!
//! A VM can reach the same host names as a step, on the HTTP and HTTPS ports and those that the
//! operator allows. Literal IP addresses are unreachable.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use tokio::net::TcpStream;
use tracing::debug;

use super::policy::ProxyDestination;
use super::{DNS_PORT, EgressHandle, EgressProxy, HTTP_PORT, ProxyState};
use crate::netns::NamespaceDialer;

/// An address for the sandbox's loopback device ([`crate::SandboxSpec::addresses`]). It is a class
/// A address, so the device also accepts every other address in its network.
pub const NETWORK: Ipv4Addr = Ipv4Addr::new(10, 64, 0, 0);
/// The resolver config for the sandbox. qemu forwards the VM's DNS queries to this server.
pub const RESOLVER: &str = "nameserver 127.0.0.1\n";
const WEB_PORTS: [u16; 2] = [HTTP_PORT, 443];

impl EgressProxy {
    /// Serves a VM whose qemu runs in the network namespace of `dialer`.
    ///
    /// # Errors
    /// The address is already in use.
    pub async fn serve_machine(&self, dialer: &NamespaceDialer) -> io::Result<EgressHandle> {
        let shared = self.shared();
        let mut ports: Vec<u16> = self.policy.allow.iter().map(|to| to.port).collect();
        ports.extend(WEB_PORTS);
        ports.sort_unstable();
        ports.dedup();
        let mut tasks = Vec::new();
        for port in ports {
            let address = SocketAddr::from((Ipv4Addr::UNSPECIFIED, port));
            let listener = dialer.listen(address).await?;
            let shared = shared.clone();
            tasks.push(self.accept(listener, move |stream| {
                shared.clone().forward_by_name(stream)
            }));
        }
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, DNS_PORT));
        let questions = dialer.bind_udp(address).await?;
        let state = shared.clone();
        tasks.push(self.serve_dns(questions, move |name| {
            std::future::ready(state.names.address(&name, &[], NETWORK))
        }));
        Ok(EgressHandle { shared, tasks })
    }
}

impl ProxyState {
    async fn forward_by_name(self: Arc<Self>, mut machine: TcpStream) {
        let Ok(target_address) = machine.local_addr() else {
            return;
        };
        let destination = ProxyDestination {
            host: self
                .names
                .name_of(target_address.ip())
                .unwrap_or_else(|| target_address.ip().to_string()),
            port: target_address.port(),
        };
        if self.forwards_requests(&destination) {
            return self.connection(machine, Some(destination)).await;
        }
        match self.dial(&destination).await {
            Ok(mut remote) => {
                self.tunnels
                    .fetch_add(1, std::sync::atomic::Ordering::Relaxed);
                let copied = tokio::io::copy_bidirectional(&mut machine, &mut remote).await;
                if let Err(error) = copied {
                    debug!(%error, %destination, "a machine's connection ended early");
                }
            }
            Err(error) => {
                self.failed
                    .fetch_add(1, std::sync::atomic::Ordering::Relaxed);
                debug!(%error, "a machine's connection was not established");
            }
        }
    }
}
