//! TCP services on the sandbox's loopback interface.

use std::collections::BTreeSet;
use std::fs;
use std::net::{IpAddr, SocketAddr};

use crate::netns::parse_listeners;
use crate::proxy::PROXY_PORT;

/// Ports that libraries try and do without: DNS, rpcbind and the step's proxy.
const OPTIONAL: [u16; 3] = [53, 111, PROXY_PORT];
/// The kernel assigns ports from here on. Build tools use them for their own daemons.
const EPHEMERAL_MIN: u16 = 32768;
/// Programs that scripts use to test whether a port is open. Bash does it with `/dev/tcp`.
const PROBES: [&str; 7] = ["bash", "busybox", "nc", "ncat", "netcat", "nmap", "telnet"];

/// Reads an IP socket address. `address` is the part after the family.
pub(super) fn socket_address(family: i32, address: &[u8]) -> Option<SocketAddr> {
    let (port, rest) = address.split_first_chunk::<2>()?;
    let host = match family {
        libc::AF_INET => IpAddr::from(*rest.first_chunk::<4>()?),
        // The flow label precedes the address.
        libc::AF_INET6 => IpAddr::from(*rest.get(4..)?.first_chunk::<16>()?),
        _ => return None,
    };
    Some(SocketAddr::new(host, u16::from_be_bytes(*port)))
}

/// The port of a socket address on loopback.
pub(super) fn service_port(family: i32, address: &[u8]) -> Option<u16> {
    let address = socket_address(family, address)?;
    let (host, port) = (address.ip().to_canonical(), address.port());
    let is_service = (1..EPHEMERAL_MIN).contains(&port) && !OPTIONAL.contains(&port);
    (is_service && (host.is_loopback() || host.is_unspecified())).then_some(port)
}

/// Whether a descriptor is a TCP socket. `getaddrinfo` connects UDP sockets to sort its results.
pub(super) fn is_tcp(thread: u32, descriptor: u64) -> bool {
    let mut protocol = [0_u8; 32];
    let path = format!("/proc/{thread}/fd/{descriptor}");
    let read = rustix::fs::getxattr(path, "system.sockprotoname", &mut protocol[..]);
    read.is_ok() && (protocol.starts_with(b"TCP") || protocol.starts_with(b"MPTCP"))
}

/// Whether a process only tests ports, so that a closed port is a result and not a failure.
pub(super) fn is_probe(process: u32) -> bool {
    let program = fs::read_link(format!("/proc/{process}/exe")).unwrap_or_default();
    // Debian installs `nc` as `nc.openbsd` or `nc.traditional`.
    let name = program.file_stem().and_then(|name| name.to_str());
    name.is_some_and(|name| PROBES.contains(&name))
}

/// The ports that have a listener now.
pub(super) fn listening_ports() -> BTreeSet<u16> {
    let tables = ["/proc/self/net/tcp", "/proc/self/net/tcp6"];
    let tables = tables.map(|table| fs::read_to_string(table).unwrap_or_default());
    parse_listeners(&tables.concat())
        .map(|address| address.port())
        .collect()
}
