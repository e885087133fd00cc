//! The loopback ports that a quickstart farm needs.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::Path;

/// The number of consecutive ports of its processes.
pub const PROCESS_PORTS: u16 = 9;
/// Default offset of the fleet's port from the first member's.
pub const FLEET_PORT_OFFSET: u16 = 637;

/// A port that is already in use, found before anything was started.
#[derive(Debug, thiserror::Error)]
#[error(
    "port {port} on 127.0.0.1 is in use: stop the program that uses it, or choose other ports with --port-base"
)]
pub struct PortTaken {
    port: u16,
}

/// Checks that every port is free.
pub fn check_ports(base: u16) -> Result<(), PortTaken> {
    let offsets = (0..PROCESS_PORTS).chain([FLEET_PORT_OFFSET]);
    let mut ports = offsets.map(|offset| base.saturating_add(offset));
    let taken = ports.find(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, *port)).is_err());
    taken.map_or(Ok(()), |port| Err(PortTaken { port }))
}

/// The `--port-base` with which the farm in `data` last ran, if there is one.
pub fn last_port_base(data: &Path) -> Option<u16> {
    let text = std::fs::read_to_string(data.join("config/member-1.toml")).ok()?;
    let config: toml::Table = text.parse().ok()?;
    let listen: SocketAddr = config.get("listen")?.as_str()?.parse().ok()?;
    Some(listen.port())
}
