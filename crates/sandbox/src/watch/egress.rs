//! Leads the connections of programs that ignore proxy variables to the step's proxy.
//!
//! ```text
//! connect(socket, 203.0.113.7:443) --seccomp--> process 1: connects that socket to the proxy,
//!                                               sends CONNECT, and ends the call with the answer
//! ```
//!
//! This grants nothing: the step could send that request itself, and the worker applies the policy.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::net::{RecvFlags, SendFlags, SocketType, sockopt};
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};

use super::ports::socket_address;
use super::process::{WatchedProcess, read_memory};
use super::reply::respond_to_call;
use crate::proxy::{DNS_PORT, PROXY_PORT, REDIRECTED};

/// The address of `systemd-resolved`, which does not run in a step.
const STUB_RESOLVER: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 53));
/// Only the step's own firewall can delay a connection on loopback.
const LOOPBACK_WAIT: Timespec = Timespec {
    tv_sec: 1,
    tv_nsec: 0,
};
/// More than the head of the proxy's answer.
const HEAD_BYTES: usize = 1024;

/// The `connect` calls that wait for the proxy, each with its id and its socket.
#[derive(Debug, Default)]
pub(super) struct RedirectedCalls(Vec<(u64, OwnedFd)>);

impl RedirectedCalls {
    /// The sockets on which answers are expected.
    pub fn sockets(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        self.0.iter().map(|(_, socket)| socket.as_fd())
    }

    /// Takes over a `connect` to an address outside the sandbox. Returns `None` for any other.
    pub fn on_connect(
        &mut self,
        listener: BorrowedFd<'_>,
        call: &libc::seccomp_notif,
    ) -> Option<()> {
        let written = address_of(call)?;
        let target = SocketAddr::new(written.ip().to_canonical(), written.port());
        let is_stub = target == SocketAddr::new(STUB_RESOLVER, DNS_PORT);
        if !is_stub && !is_outside(target) {
            return None;
        }
        let socket = socket_of(call)?;
        let local = |port: u16| match written {
            SocketAddr::V4(_) => SocketAddr::from((Ipv4Addr::LOCALHOST, port)),
            SocketAddr::V6(_) => SocketAddr::from((Ipv4Addr::LOCALHOST.to_ipv6_mapped(), port)),
        };
        match sockopt::socket_type(&socket).ok()? {
            SocketType::DGRAM if target.port() == DNS_PORT => {
                rustix::net::connect(&socket, &local(DNS_PORT)).ok()?;
                respond_to_call(listener, call.id, Some(Ok(0)));
            }
            // A signal has made the program repeat its call.
            SocketType::STREAM if rustix::net::getpeername(&socket).is_ok() => {
                let inode = |socket: &OwnedFd| rustix::fs::fstat(socket).map(|stat| stat.st_ino);
                match self
                    .0
                    .iter_mut()
                    .find(|(_, other)| inode(other) == inode(&socket))
                {
                    Some((id, _)) => *id = call.id,
                    None => respond_to_call(listener, call.id, Some(Ok(0))),
                }
            }
            SocketType::STREAM if !is_stub => {
                if request_tunnel(&socket, local(PROXY_PORT), target).is_err() {
                    reset_socket(&socket);
                    return None;
                }
                self.0.push((call.id, socket));
            }
            _ => return None,
        }
        Some(())
    }

    /// Ends the calls that the proxy has answered.
    pub fn finish_answered(&mut self, listener: BorrowedFd<'_>) {
        self.0.retain(|(id, socket)| {
            let result = match read_answer(socket) {
                Err(Errno::AGAIN) => return true,
                result => result.inspect_err(|_| reset_socket(socket)),
            };
            let result = result.map(|()| 0).map_err(Errno::raw_os_error);
            respond_to_call(listener, *id, Some(result));
            false
        });
    }
}

/// Lets a name server of the step bind the port of the worker's, and so take its place.
pub(super) fn share_dns_port(call: &libc::seccomp_notif) {
    if address_of(call).is_some_and(|address| address.port() == DNS_PORT)
        && let Some(socket) = socket_of(call)
    {
        let _ = sockopt::set_socket_reuseaddr(socket, true);
    }
}

fn address_of(call: &libc::seccomp_notif) -> Option<SocketAddr> {
    let [_, address, length, ..] = call.data.args;
    let mut bytes = vec![0; size_of::<libc::sockaddr_in6>().min(length.try_into().ok()?)];
    read_memory(call.pid, address, &mut bytes)?;
    let (family, rest) = bytes.split_first_chunk::<2>()?;
    socket_address(u16::from_ne_bytes(*family).into(), rest)
}

fn socket_of(call: &libc::seccomp_notif) -> Option<OwnedFd> {
    let process = WatchedProcess::of_thread(call.pid)?.id.id;
    let process = pidfd_open(
        Pid::from_raw(process.try_into().ok()?)?,
        PidfdFlags::empty(),
    )
    .ok()?;
    let descriptor = call.data.args[0].try_into().ok()?;
    pidfd_getfd(process, descriptor, PidfdGetfdFlags::empty()).ok()
}

/// Whether the sandbox has no route to an IPv4 address. Connecting a UDP socket sends nothing.
fn is_outside(target: SocketAddr) -> bool {
    let probe = || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?.connect(target);
    target.is_ipv4() && probe().is_err_and(|err| err.raw_os_error() == Some(libc::ENETUNREACH))
}

fn request_tunnel(socket: &OwnedFd, proxy: SocketAddr, target: SocketAddr) -> Result<(), Errno> {
    match rustix::net::connect(socket, &proxy) {
        Err(Errno::INPROGRESS) => {
            _ = poll(
                &mut [PollFd::new(socket, PollFlags::OUT)],
                Some(&LOOPBACK_WAIT),
            )?
        }
        result => result?,
    }
    let request = format!("CONNECT {target} HTTP/1.1\r\n{REDIRECTED}: 1\r\n\r\n");
    rustix::net::send(socket, request.as_bytes(), SendFlags::NOSIGNAL).map(drop)
}

/// Reads the answer's head, which the proxy writes at once. What follows it is the program's.
fn read_answer(socket: &OwnedFd) -> Result<(), Errno> {
    let mut head = [0; HEAD_BYTES];
    let (length, _) = rustix::net::recv(socket, &mut head, RecvFlags::PEEK | RecvFlags::DONTWAIT)?;
    let end = head[..length].windows(4).position(|end| end == b"\r\n\r\n");
    match (&head["HTTP/1.1 ".len()..][..3], end) {
        (b"200", Some(end)) => {
            rustix::net::recv(socket, &mut head[..end + 4], RecvFlags::DONTWAIT).map(drop)
        }
        (b"403", _) => Err(Errno::NETUNREACH),
        (b"504", _) => Err(Errno::TIMEDOUT),
        _ => Err(Errno::CONNREFUSED),
    }
}

/// Leaves a socket unconnected and without a pending error, for the program's next attempt.
fn reset_socket(socket: &OwnedFd) {
    let _ = rustix::net::connect_unspec(socket);
    let _ = sockopt::socket_error(socket);
}
