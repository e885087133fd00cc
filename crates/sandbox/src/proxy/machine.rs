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
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};

use oast_daemon::task::{TaskHandle, TaskPolicy};
use tokio::net::{TcpStream, UdpSocket};
use tracing::debug;

use super::policy::ProxyDestination;
use super::{EgressHandle, EgressProxy, ProxyState};
use crate::netns::NamespaceDialer;

/// An address for the sandbox's loopback device ([`crate::SandboxSpec::addresses`]). It is a class
/// A address, so the device also accepts every other address in its network.
pub const NETWORK: Ipv4Addr = Ipv4Addr::new(10, 64, 0, 0);
/// The resolver config for the sandbox. qemu forwards the VM's DNS queries to this server.
pub const RESOLVER: &str = "nameserver 127.0.0.1\n";
const HTTP_PORT: u16 = 80;
const WEB_PORTS: [u16; 2] = [HTTP_PORT, 443];
const DNS_PORT: u16 = 53;
/// Maximum DNS names per VM; further queries get no answer.
const NAMES_MAX: usize = 16_384;
/// Maximum size of a DNS query.
const QUESTION_MAX: usize = 512;
const HEADER: usize = 12;
/// TTL of an answer, in seconds.
const ANSWER_TTL: u32 = 60;
/// The DNS query type for an IPv4 address.
const TYPE_A: [u8; 2] = [0, 1];

/// The names queried so far. Each name's address is derived from its index.
#[derive(Debug, Default)]
struct ResolvedNames(Mutex<Vec<String>>);

impl ResolvedNames {
    fn address(&self, name: &str) -> Option<Ipv4Addr> {
        let mut names = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let place = names.iter().position(|known| known == name);
        let place = match place {
            Some(place) => place,
            None if names.len() < NAMES_MAX => {
                names.push(name.to_owned());
                names.len() - 1
            }
            None => return None,
        };
        let place = u32::try_from(place).ok()?;
        // The device's own address comes first.
        Some(Ipv4Addr::from(u32::from(NETWORK) + 1 + place))
    }

    fn name_of(&self, address: IpAddr) -> Option<String> {
        let IpAddr::V4(address) = address else {
            return None;
        };
        let place = u32::from(address).checked_sub(u32::from(NETWORK) + 1)?;
        let names = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        names.get(usize::try_from(place).ok()?).cloned()
    }
}

impl EgressProxy {
    /// Serves a VM whose qemu runs in the network namespace of `dialer`.
    ///
    /// # Errors
    /// The address is already in use.
    pub async fn serve_machine(&self, dialer: &NamespaceDialer) -> io::Result<EgressHandle> {
        let (shared, names) = (self.shared(), Arc::<ResolvedNames>::default());
        let mut ports: Vec<u16> = self.policy.allow.iter().map(|to| to.port).collect();
        ports.extend(WEB_PORTS);
        ports.sort_unstable();
        ports.dedup();
        let mut tasks = Vec::new();
        for port in ports {
            let address = SocketAddr::from((Ipv4Addr::UNSPECIFIED, port));
            let listener = dialer.listen(address).await?;
            let (shared, names) = (shared.clone(), names.clone());
            tasks.push(self.accept(listener, move |stream| {
                shared.clone().forward_by_name(names.clone(), stream)
            }));
        }
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, DNS_PORT));
        let questions = dialer.bind_udp(address).await?;
        tasks.push(self.serve_dns(questions, names));
        Ok(EgressHandle { shared, tasks })
    }

    fn serve_dns(&self, questions: UdpSocket, names: Arc<ResolvedNames>) -> TaskHandle {
        self.tasks
            .spawn("egress names", TaskPolicy::BACKGROUND, async move {
                let mut buffer = [0; QUESTION_MAX];
                loop {
                    let (len, from) = questions.recv_from(&mut buffer).await?;
                    if let Some(answer) = dns_response(&buffer[..len], |name| names.address(name)) {
                        // The resolver retries if the answer is lost.
                        let _ = questions.send_to(&answer, from).await;
                    }
                }
                #[expect(unreachable_code, reason = "gives the task its type")]
                Ok::<(), io::Error>(())
            })
    }
}

impl ProxyState {
    async fn forward_by_name(self: Arc<Self>, names: Arc<ResolvedNames>, mut machine: TcpStream) {
        let Ok(target_address) = machine.local_addr() else {
            return;
        };
        let destination = ProxyDestination {
            host: names
                .name_of(target_address.ip())
                .unwrap_or_else(|| target_address.ip().to_string()),
            port: target_address.port(),
        };
        let upstream = self
            .upstream
            .settings
            .select(false, &destination.host, HTTP_PORT, &[]);
        if destination.port == HTTP_PORT && upstream.is_some() {
            // Most company proxies tunnel only to port 443, so each request is forwarded.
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

/// Builds the response to a DNS query (RFC 1035): an IPv4 address for every name, and no records of
/// other types.
fn dns_response(question: &[u8], address: impl Fn(&str) -> Option<Ipv4Addr>) -> Option<Vec<u8>> {
    // Accept only a query, with exactly one question.
    if question.len() < HEADER || question[2] & 0x80 != 0 || question[4..6] != [0, 1] {
        return None;
    }
    let mut labels = Vec::new();
    let mut rest = &question[HEADER..];
    loop {
        let (length, after) = rest.split_first()?;
        let (label, after) = after.split_at_checked(usize::from(*length))?;
        rest = after;
        if label.is_empty() {
            break;
        }
        labels.push(std::str::from_utf8(label).ok()?.to_ascii_lowercase());
    }
    let (kind, _) = rest.split_at_checked(4)?;
    let end = question.len() - rest.len() + 4;
    let ip_address = match kind[..2] == TYPE_A && !labels.is_empty() {
        true => Some(address(&labels.join("."))?),
        false => None,
    };
    let mut answer = question[..end].to_vec();
    // Flags: response, recursion available.
    answer[2] = 0x80 | question[2] & 0x79;
    answer[3] = 0x80;
    answer[6..HEADER].copy_from_slice(&[0, u8::from(ip_address.is_some()), 0, 0, 0, 0]);
    if let Some(ip_address) = ip_address {
        // The name is a pointer to the name in the question.
        answer.extend([0xc0, HEADER as u8]);
        answer.extend(&kind[..4]);
        answer.extend(ANSWER_TTL.to_be_bytes());
        answer.extend([0, 4]);
        answer.extend(ip_address.octets());
    }
    Some(answer)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn question(kind: u8) -> Vec<u8> {
        let mut question = vec![7, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
        question.extend(b"\x03DEB\x06debian\x03org\x00");
        question.extend([0, kind, 0, 1]);
        question
    }

    #[test]
    fn names_map_to_stable_addresses_and_back() {
        let names = ResolvedNames::default();
        let one = names.address("deb.debian.org").unwrap();
        let other = names.address("example.com").unwrap();
        assert_ne!(one, other);
        assert_eq!(names.address("deb.debian.org"), Some(one));
        assert_eq!(names.name_of(other.into()).as_deref(), Some("example.com"));
        assert_eq!(names.name_of(NETWORK.into()), None);
        assert_eq!(names.name_of(Ipv4Addr::new(10, 1, 1, 1).into()), None);
    }

    #[test]
    fn dns_answers_only_ipv4_address_queries_with_a_record() {
        let names = ResolvedNames::default();
        let found = dns_response(&question(1), |name| names.address(name)).unwrap();
        assert_eq!(found[..8], [7, 7, 0x81, 0x80, 0, 1, 0, 1]);
        let address = names.address("deb.debian.org").unwrap();
        assert!(found.ends_with(&address.octets()));
        let without = dns_response(&question(28), |name| names.address(name)).unwrap();
        assert_eq!(without[6..8], [0, 0]);
        assert_eq!(without.len(), question(28).len());
    }

    #[test]
    fn a_truncated_query_or_a_response_gets_no_dns_reply() {
        for length in 0..question(1).len() {
            assert_eq!(
                dns_response(&question(1)[..length], |_| Some(NETWORK)),
                None
            );
        }
        let mut answered = question(1);
        answered[2] |= 0x80;
        assert_eq!(dns_response(&answered, |_| Some(NETWORK)), None);
    }
}
