//! Serves the connections that programs make without knowing of the proxy.
//!
//! ```text
//! program's socket --SYN--> gate, which ignores it             the program sees "in progress"
//!                           the worker dials the destination
//! program's socket <--SYN-- peer, at the gate's address        a simultaneous open (RFC 9293, 3.5)
//! ```
//!
//! If dialling fails, the gate closes, and the kernel refuses the program's next SYN.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use oast_daemon::task::{TaskHandle, TaskPolicy};
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};
use serde::{Deserialize, Serialize};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tracing::debug;

use super::policy::ProxyDestination;
use super::{MAX_CONNECTIONS, ProxyState};
use crate::isolate::wire;

/// Open connections of one sandbox. Further ones are refused, so that it cannot use up our
/// descriptors.
const OPEN_MAX: usize = 4096;

/// Keeps one connection in progress. Both sockets belong to the sandbox's network.
#[derive(Debug)]
pub(crate) struct ConnectionGate {
    listener: OwnedFd,
    peer: OwnedFd,
}

/// A program's socket at `source` that waits for a connection to `target`.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct DirectConnection {
    pub source: SocketAddr,
    pub target: SocketAddr,
}

impl ConnectionGate {
    /// Returns a gate and its port on loopback.
    pub fn new() -> io::Result<(Self, u16)> {
        let bind = |port: u16| -> io::Result<OwnedFd> {
            let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
            let socket =
                rustix::net::socket_with(AddressFamily::INET, SocketType::STREAM, flags, None)?;
            sockopt::set_socket_reuseaddr(&socket, true)?;
            rustix::net::bind(&socket, &SocketAddr::from((Ipv4Addr::LOCALHOST, port)))?;
            Ok(socket)
        };
        let listener = bind(0)?;
        let port = SocketAddr::try_from(rustix::net::getsockname(&listener)?)?.port();
        let peer = bind(port)?;
        drop_all_packets(&listener)?;
        rustix::net::listen(&listener, 1)?;
        Ok((Self { listener, peer }, port))
    }

    /// Asks the worker to complete a connection that waits at this gate.
    pub fn hand_over(self, worker: BorrowedFd<'_>, connection: DirectConnection) -> io::Result<()> {
        wire::send(
            worker,
            &connection,
            &[self.listener.as_fd(), self.peer.as_fd()],
        )
    }

    /// Completes the connection. Fails if the program has given up.
    async fn open(self, source: SocketAddr) -> io::Result<TcpStream> {
        let socket = TcpSocket::from_std_stream(self.peer.into());
        socket.set_nodelay(true)?;
        socket.connect(source).await
    }
}

fn drop_all_packets(socket: &OwnedFd) -> io::Result<()> {
    /// `BPF_RET | BPF_K`: keep `k` bytes of the packet.
    const RETURN: u16 = 6;
    let mut keep_nothing = libc::sock_filter {
        code: RETURN,
        jt: 0,
        jf: 0,
        k: 0,
    };
    let program = libc::sock_fprog {
        len: 1,
        filter: &raw mut keep_nothing,
    };
    let size = libc::socklen_t::try_from(size_of_val(&program)).map_err(io::Error::other)?;
    let (fd, value) = (socket.as_raw_fd(), (&raw const program).cast());
    // SAFETY: the kernel copies the program and its one instruction, which outlive the call.
    match unsafe { libc::setsockopt(fd, libc::SOL_SOCKET, libc::SO_ATTACH_FILTER, value, size) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

impl ProxyState {
    /// Serves the gates that arrive on `channel`, and dials for a limited number at a time.
    pub(super) fn serve_gates(self: Arc<Self>, channel: OwnedFd) -> io::Result<TaskHandle> {
        rustix::io::ioctl_fionbio(&channel, true)?;
        // SAFETY: the AsyncFd owns the descriptor, which is never replaced or lent out mutably.
        let channel = unsafe { AsyncFd::register(channel) }?;
        let tasks = self.tasks.clone();
        let serving = async move {
            let room = Arc::new(Semaphore::new(MAX_CONNECTIONS));
            let slots = Arc::new(Semaphore::new(OPEN_MAX));
            let receive = |channel: &OwnedFd| wire::recv::<DirectConnection>(channel);
            while let Ok(permit) = room.clone().acquire_owned().await
                && let Some((connection, fds)) =
                    channel.async_io(Interest::READABLE, receive).await?
            {
                // Descriptors get lost if this process has too many. The connection is then refused.
                let Ok([listener, peer]) = <[OwnedFd; 2]>::try_from(fds) else {
                    continue;
                };
                let Ok(slot) = slots.clone().try_acquire_owned() else {
                    self.failed.fetch_add(1, Ordering::Relaxed);
                    continue;
                };
                let relay =
                    self.clone()
                        .relay(connection, ConnectionGate { listener, peer }, permit);
                self.tasks
                    .spawn("egress tunnel", TaskPolicy::CONNECTION, async move {
                        if let Err(error) = relay.await {
                            debug!(%error, "a step's connection failed");
                        }
                        drop(slot);
                    });
            }
            Ok::<(), io::Error>(())
        };
        Ok(tasks.spawn("egress gates", TaskPolicy::BACKGROUND, serving))
    }

    async fn relay(
        self: Arc<Self>,
        DirectConnection { source, target }: DirectConnection,
        gate: ConnectionGate,
        dialling: OwnedSemaphorePermit,
    ) -> io::Result<()> {
        let mut destination = ProxyDestination {
            host: target.ip().to_string(),
            port: target.port(),
        };
        let name = self.names.name_of(target.ip());
        if let Some(name) = name.filter(|_| !self.policy.allows(&destination)) {
            destination.host = name;
        }
        let remote = match self.forwards_requests(&destination) {
            true => self.check(&destination).await.map(|()| None),
            false => self.dial(&destination).await.map(Some),
        };
        let remote = remote.map_err(|error| {
            if !matches!(error, super::DialError::Refused(..)) {
                self.failed.fetch_add(1, Ordering::Relaxed);
            }
            io::Error::other(error)
        })?;
        let mut program = gate.open(source).await?;
        drop(dialling);
        match remote {
            Some(mut remote) => {
                self.tunnels.fetch_add(1, Ordering::Relaxed);
                tokio::io::copy_bidirectional(&mut program, &mut remote).await?;
            }
            None => self.connection(program, Some(destination)).await,
        }
        Ok(())
    }
}
