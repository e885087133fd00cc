//! Forwards ports on an instance's loopback address to targets outside it.
//!
//! The listening socket is in the instance's network, and each connection to the target is made
//! from this process. The instance thus needs no network device, and reaches nothing else.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use oast_daemon::clock::{SharedClock, with_timeout};
use oast_daemon::task::{TaskPolicy, TaskRegistry};
use oast_sandbox::netns::NamespaceDialer;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::balancer::{ACCEPT_PAUSE, reset_on_close};
use crate::runtime::BootError;

/// Open connections of one instance. Further ones wait, so that it cannot use up our descriptors.
const CONNECTIONS_MAX: usize = 1024;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Forwards each port to its target until the guard is dropped.
pub(super) async fn forward_ports(
    dialer: &NamespaceDialer,
    targets: &BTreeMap<u16, String>,
    clock: &SharedClock,
    tasks: &TaskRegistry,
) -> Result<DropGuard, BootError> {
    let stop = CancellationToken::new();
    let guard = stop.clone().drop_guard();
    let slots = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    for (port, target) in targets {
        let v4 = dialer.listen(SocketAddr::from((Ipv4Addr::LOCALHOST, *port)));
        let v4 = v4.await.map_err(|err| {
            BootError::system(format!("listen on port {port} for `local.connect`"), err)
        })?;
        // Some programs try only the first address of `localhost`. The host may have no IPv6.
        let v6 = dialer.listen(SocketAddr::from((Ipv6Addr::LOCALHOST, *port)));
        let route = Arc::new(OutboundRoute {
            target: target.clone(),
            slots: Arc::clone(&slots),
            is_failing: AtomicBool::new(false),
            clock: clock.clone(),
            tasks: tasks.clone(),
            stop: stop.clone(),
        });
        for listener in [v4].into_iter().chain(v6.await.ok()) {
            let (route, stop) = (Arc::clone(&route), stop.clone());
            // Services may use their database while they stop, so this outlasts a shutdown.
            tasks.spawn("outbound port", TaskPolicy::STATEFUL, async move {
                stop.run_until_cancelled(route.accept(listener)).await;
            });
        }
    }
    Ok(guard)
}

/// One forwarded port of one boot.
struct OutboundRoute {
    target: String,
    slots: Arc<Semaphore>,
    /// Whether the last connection failed, so that an outage is logged once.
    is_failing: AtomicBool,
    clock: SharedClock,
    tasks: TaskRegistry,
    stop: CancellationToken,
}

impl OutboundRoute {
    async fn accept(self: Arc<Self>, listener: TcpListener) {
        loop {
            if self.slots.available_permits() == 0 {
                tracing::debug!(address = %self.target, "An instance has reached its limit of outbound connections.");
            }
            let Ok((client, _)) = listener.accept().await else {
                self.clock.sleep(ACCEPT_PAUSE).await;
                continue;
            };
            let Ok(slot) = Arc::clone(&self.slots).acquire_owned().await else {
                return;
            };
            let route = Arc::clone(&self);
            let relaying = async move {
                route.stop.run_until_cancelled(route.relay(client)).await;
                drop(slot);
            };
            self.tasks
                .spawn("outbound connection", TaskPolicy::REQUEST, relaying);
        }
    }

    async fn relay(&self, mut client: TcpStream) {
        let connecting = TcpStream::connect(self.target.as_str());
        let connected = with_timeout(&*self.clock, CONNECT_TIMEOUT, connecting).await;
        let connected = connected.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        let was_failing = self.is_failing.swap(connected.is_err(), Ordering::Relaxed);
        match connected {
            Ok(mut server) => {
                let _ = (client.set_nodelay(true), server.set_nodelay(true));
                let copied = tokio::io::copy_bidirectional(&mut client, &mut server).await;
                // Neither side may mistake a broken connection for a complete one.
                if copied.is_err() {
                    reset_on_close(&client);
                    reset_on_close(&server);
                }
            }
            Err(err) => {
                if !was_failing {
                    tracing::warn!(address = %self.target, %err, "Cannot reach a target listed in \
                        `local.connect`.");
                }
                reset_on_close(&client);
            }
        }
    }
}
