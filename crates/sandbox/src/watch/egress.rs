//! Leads the connections of programs that ignore proxy variables to the step's proxy.
//!
//! Process 1 connects the program's socket to a [`ConnectionGate`] and passes the gate to the worker,
//! which applies the policy. The kernel does the waiting, so timeouts and signals work as usual.

use std::fs;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};
use rustix::io::Errno;
use rustix::net::{SocketType, sockopt};
use rustix::process::{
    DumpableBehavior, Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open,
    set_dumpable_behavior,
};

use super::filter::install_egress_listener;
use super::ports::socket_address;
use super::process::{WatchedProcess, read_memory};
use super::reply::{SyscallReply, receive_call};
use crate::isolate::proc::{self, ForkSide};
use crate::isolate::{SyscallContext, SyscallError, wire};
use crate::message::FromInside;
use crate::proxy::DNS_PORT;
use crate::proxy::direct::{ConnectionGate, DirectConnection};

/// The address of `systemd-resolved`, which does not run in a step.
const STUB_RESOLVER: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 53));

/// Redirects the connections of this process, which becomes an image's init, and of its descendants.
/// A child answers their calls until the system's shutdown ends it.
pub(crate) fn redirect_own_connections(gates: OwnedFd) -> Result<(), SyscallError> {
    let (ours, theirs) = wire::socket_pair().named("socketpair")?;
    if let ForkSide::Child = proc::fork(0)? {
        // The monitor learns of the start when the last copy of its socket closes.
        proc::close_all_except([&gates, &theirs].into_iter());
        // This process keeps the capabilities that the init loses, so the system's root must not reach
        // into it.
        let is_closed = set_dumpable_behavior(DumpableBehavior::NotDumpable).is_ok();
        // The init takes the console, which hangs up those in its session.
        let _ = rustix::process::setsid();
        if is_closed
            && let Ok(Some((FromInside::Watch, fds))) = wire::recv(&theirs)
            && let [listener] = &fds[..]
        {
            serve_calls(listener.as_fd(), gates.as_fd());
        }
        proc::exit(0);
    }
    let listener = install_egress_listener().named("watch the instance's connections")?;
    wire::send(&ours, &FromInside::Watch, &[listener.as_fd()]).named("hand over the watch")
}

fn serve_calls(listener: BorrowedFd<'_>, gates: BorrowedFd<'_>) {
    loop {
        let mut waiting = [PollFd::from_borrowed_fd(listener, PollFlags::IN)];
        match poll(&mut waiting, None) {
            Ok(_) if waiting[0].revents().contains(PollFlags::IN) => {
                handle_service_call(listener, gates);
            }
            Err(Errno::INTR) => {}
            _ => return,
        }
    }
}

/// Answers one call of a booted system's services. Their failures are not the step's, so nothing
/// else is recorded.
pub(crate) fn handle_service_call(listener: BorrowedFd<'_>, gates: BorrowedFd<'_>) {
    let Some(call) = receive_call(listener) else {
        return;
    };
    let reply = match libc::c_long::from(call.data.nr) {
        libc::SYS_connect => redirect_connect(gates, &call),
        _ => {
            share_dns_port(&call);
            None
        }
    };
    let reply = reply.unwrap_or(SyscallReply::Continue);
    reply.send(listener, &call);
}

/// Takes over a `connect` to an address outside the sandbox. Returns `None` for any other.
pub(super) fn redirect_connect(
    gates: BorrowedFd<'_>,
    call: &libc::seccomp_notif,
) -> Option<SyscallReply> {
    let written = address_of(call)?;
    let is_stub = canonical(written) == SocketAddr::new(STUB_RESOLVER, DNS_PORT);
    if (!is_stub && !is_outside(canonical(written))) || has_own_network(call.pid) {
        return None;
    }
    let socket = socket_of(call)?;
    match sockopt::socket_type(&socket).ok()? {
        SocketType::DGRAM if written.port() == DNS_PORT => {
            rustix::net::connect(&socket, &loopback_like(written, DNS_PORT)).ok()?;
            Some(SyscallReply::Succeed)
        }
        SocketType::STREAM if !is_stub => connect_to_gate(gates, &socket, written).ok(),
        _ => None,
    }
}

fn connect_to_gate(
    gates: BorrowedFd<'_>,
    socket: &OwnedFd,
    written: SocketAddr,
) -> io::Result<SyscallReply> {
    let (gate, port) = ConnectionGate::new()?;
    let flags = fcntl_getfl(socket)?;
    fcntl_setfl(socket, flags | OFlags::NONBLOCK)?;
    // A repeated call ignores the address, and reports on the first.
    let result = rustix::net::connect(socket, &loopback_like(written, port));
    fcntl_setfl(socket, flags)?;
    if result == Err(Errno::INPROGRESS) {
        let source = canonical(rustix::net::getsockname(socket)?.try_into()?);
        gate.hand_over(
            gates,
            DirectConnection {
                source,
                target: canonical(written),
            },
        )?;
    }
    Ok(match result {
        Ok(()) => SyscallReply::Succeed,
        Err(Errno::INPROGRESS | Errno::ALREADY) if !flags.contains(OFlags::NONBLOCK) => {
            SyscallReply::Continue
        }
        Err(errno) => SyscallReply::Fail(errno.raw_os_error()),
    })
}

fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

/// A port of 127.0.0.1, in the address family of `written`.
fn loopback_like(written: SocketAddr, port: u16) -> SocketAddr {
    match written {
        SocketAddr::V4(_) => (Ipv4Addr::LOCALHOST, port).into(),
        SocketAddr::V6(_) => (Ipv4Addr::LOCALHOST.to_ipv6_mapped(), port).into(),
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

/// Whether a thread has left the sandbox's network, as a unit with `PrivateNetwork` does.
fn has_own_network(thread: u32) -> bool {
    let network_of = |process: &str| fs::read_link(format!("/proc/{process}/ns/net")).ok();
    let networks = network_of("self").zip(network_of(&thread.to_string()));
    networks.is_some_and(|(ours, theirs)| ours != theirs)
}

/// Whether the sandbox has no route to an IPv4 address. Connecting a UDP socket sends nothing.
fn is_outside(target: SocketAddr) -> bool {
    let probe = || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?.connect(target);
    target.is_ipv4() && probe().is_err_and(|err| err.raw_os_error() == Some(libc::ENETUNREACH))
}
