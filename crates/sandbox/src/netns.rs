//! Creates sockets in another network namespace without moving the caller into it.
//!
//! A socket belongs for life to the namespace it was created in, so one thread per namespace that
//! only creates sockets is enough: the caller connects and uses them from its own runtime. This
//! needs neither a virtual network device nor real root.

use std::io;
use std::net::{SocketAddr, TcpListener as StdListener, UdpSocket as StdDatagrams};
use std::os::fd::{AsFd, FromRawFd, IntoRawFd, OwnedFd};
use std::path::PathBuf;

use rustix::net::{AddressFamily, SocketFlags, SocketType};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};
use tokio::sync::{mpsc, oneshot};

/// Capacity of the request queue. The thread handles each request in microseconds.
const QUEUE: usize = 64;
/// Connections that may wait to be accepted.
const BACKLOG: i32 = 128;

/// Opens sockets inside one namespace. Clones share the thread, which ends with the last of them.
#[derive(Debug, Clone)]
pub struct NamespaceDialer {
    requests: mpsc::Sender<SocketRequest>,
    /// The thread's directory in `/proc`, which describes the namespace.
    thread: PathBuf,
}

#[derive(Debug)]
struct SocketRequest {
    family: AddressFamily,
    kind: SocketType,
    answer: oneshot::Sender<io::Result<OwnedFd>>,
}

impl NamespaceDialer {
    /// Starts the thread and moves it into the namespace (see [`super::Sandbox::namespace`]).
    ///
    /// # Errors
    /// No thread could be started, or entering the namespace is not permitted.
    pub async fn enter(namespace: OwnedFd) -> io::Result<Self> {
        let (requests, mut queue) = mpsc::channel::<SocketRequest>(QUEUE);
        let (tell, entered) = oneshot::channel();
        std::thread::Builder::new()
            .name("netns-dialer".into())
            .stack_size(128 * 1024)
            .spawn(move || {
                let moved =
                    move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network));
                let failed = moved.is_err();
                let thread =
                    moved.map(|()| std::fs::canonicalize("/proc/thread-self").unwrap_or_default());
                if tell.send(thread.map_err(io::Error::from)).is_err() || failed {
                    return;
                }
                while let Some(request) = queue.blocking_recv() {
                    // A caller that stopped waiting drops its socket unused.
                    let _ = request
                        .answer
                        .send(nonblocking_socket(request.family, request.kind));
                }
            })?;
        let thread = entered.await.map_err(|_gone| thread_gone())??;
        Ok(Self { requests, thread })
    }

    /// Whether a TCP port has listeners inside, and all of them on loopback addresses.
    pub fn is_loopback_only(&self, port: u16) -> bool {
        let read =
            |table: &str| std::fs::read_to_string(self.thread.join(table)).unwrap_or_default();
        let tables = ["net/tcp", "net/tcp6"].map(read).concat();
        let mut listeners = parse_listeners(&tables)
            .filter(|one| one.port() == port)
            .peekable();
        listeners.peek().is_some() && listeners.all(|one| one.ip().to_canonical().is_loopback())
    }

    /// Connects to an address as seen inside.
    ///
    /// # Errors
    /// The error from `connect(2)` inside the namespace.
    pub async fn connect(&self, address: SocketAddr) -> io::Result<TcpStream> {
        let stream = self.socket(address).await?.connect(address).await?;
        stream.set_nodelay(true)?;
        Ok(stream)
    }

    /// Listens on an address inside.
    ///
    /// # Errors
    /// The error from `bind(2)` or `listen(2)` inside the namespace.
    pub async fn listen(&self, address: SocketAddr) -> io::Result<TcpListener> {
        let socket = self.socket(address).await?;
        socket.set_reuseaddr(true)?;
        socket.bind(address)?;
        socket.listen(BACKLOG as u32)
    }

    /// Binds a UDP socket to an address inside.
    ///
    /// # Errors
    /// The error from `bind(2)` inside the namespace.
    pub async fn bind_udp(&self, address: SocketAddr) -> io::Result<UdpSocket> {
        let socket = StdDatagrams::from(self.open(address, SocketType::DGRAM).await?);
        rustix::net::bind(&socket, &address)?;
        UdpSocket::from_std(socket)
    }

    async fn socket(&self, address: SocketAddr) -> io::Result<TcpSocket> {
        let fd = self.open(address, SocketType::STREAM).await?;
        // SAFETY: the descriptor is a fresh non-blocking TCP socket whose ownership moves over.
        Ok(unsafe { TcpSocket::from_raw_fd(fd.into_raw_fd()) })
    }

    async fn open(&self, address: SocketAddr, kind: SocketType) -> io::Result<OwnedFd> {
        let family = match address {
            SocketAddr::V4(_) => AddressFamily::INET,
            SocketAddr::V6(_) => AddressFamily::INET6,
        };
        let (answer, fd) = oneshot::channel();
        self.requests
            .send(SocketRequest {
                family,
                kind,
                answer,
            })
            .await
            .map_err(|_gone| thread_gone())?;
        fd.await.map_err(|_gone| thread_gone())?
    }
}

/// The listening addresses in the text of `/proc/net/tcp` and `tcp6`.
pub(crate) fn parse_listeners(tables: &str) -> impl Iterator<Item = SocketAddr> {
    const LISTEN: &str = "0A";
    tables.lines().filter_map(|line| {
        let mut fields = line.split_whitespace();
        let (host, port) = fields.nth(1)?.split_once(':')?;
        fields.nth(1).filter(|state| *state == LISTEN)?;
        // The kernel prints each four bytes of an address as one number.
        let mut bytes = Vec::new();
        for start in (0..host.len()).step_by(8) {
            bytes.extend(
                u32::from_str_radix(host.get(start..start + 8)?, 16)
                    .ok()?
                    .to_ne_bytes(),
            );
        }
        let port = u16::from_str_radix(port, 16).ok()?;
        Some(match bytes.first_chunk::<16>() {
            Some(host) => (*host, port).into(),
            None => (*bytes.first_chunk::<4>()?, port).into(),
        })
    })
}

/// Makes the listening socket that a sandbox handed over usable here.
///
/// # Errors
/// The descriptor is not a socket, or there is no runtime.
pub fn adopt_listener(listener: StdListener) -> io::Result<TcpListener> {
    listener.set_nonblocking(true)?;
    TcpListener::from_std(listener)
}

fn nonblocking_socket(family: AddressFamily, kind: SocketType) -> io::Result<OwnedFd> {
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    Ok(rustix::net::socket_with(family, kind, flags, None)?)
}

fn thread_gone() -> io::Error {
    io::Error::other("this network namespace's thread has exited")
}
