//! Independent observers: one polls every instance directly, and one receives calls from bake
//! steps.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use oast_daemon::clock::{Clock, SystemClock, with_timeout};
use oast_daemon::task::{TaskPolicy, TaskRegistry};
use oast_http::HttpConnection;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;

use super::load::read_version;

/// Pause between two rounds over the instances.
const ROUND: Duration = Duration::from_millis(50);
/// Timeout for an instance's response to the observer.
const PATIENCE: Duration = Duration::from_millis(300);
/// Longest request line that the counter reads.
const LINE_MAX: usize = 4096;

/// Polls the instances directly and records which versions each one served.
#[derive(Clone, Debug, Default)]
pub struct VersionObserver {
    instances: Arc<Mutex<BTreeMap<String, SocketAddr>>>,
    seen: Arc<Mutex<BTreeSet<(String, String)>>>,
}

impl VersionObserver {
    /// Polls until `stopped`. [`VersionObserver::watch`] sets the instances to poll.
    pub fn start(stopped: CancellationToken, tasks: &TaskRegistry) -> VersionObserver {
        let observer = VersionObserver::default();
        let own = observer.clone();
        tasks.spawn("observer", TaskPolicy::BACKGROUND, async move {
            let clock = SystemClock;
            while !stopped.is_cancelled() {
                own.round().await;
                clock.sleep(ROUND).await;
            }
        });
        observer
    }

    /// Sets the instances to poll, with their direct addresses.
    pub fn watch(&self, instances: BTreeMap<String, SocketAddr>) {
        *self
            .instances
            .lock()
            .unwrap_or_else(PoisonError::into_inner) = instances;
    }

    /// Instances that were ever seen with `version`.
    pub fn with(&self, version: &str) -> Vec<String> {
        let observations = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        observations
            .iter()
            .filter(|(_, v)| v == version)
            .map(|(name, _)| name.clone())
            .collect()
    }

    async fn round(&self) {
        let instances = self
            .instances
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone();
        for (name, address) in instances {
            if let Some(version) = fetch_version(address).await {
                let mut observations = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
                observations.insert((name, version));
            }
        }
    }
}

/// The version that an instance serves, if it responds.
async fn fetch_version(address: SocketAddr) -> Option<String> {
    let request = async {
        let stream = TcpStream::connect(address).await.ok()?;
        let response = HttpConnection::get_once(stream, "instance", "/version", &[]).await;
        let mut response = response.ok().filter(|response| response.status == 200)?;
        read_version(&mut response).await.ok()
    };
    with_timeout(&SystemClock, PATIENCE, request).await.ok()?
}

/// Counts how often each step of the last push ran. Each step calls it on completion, through the
/// engine's proxy.
#[derive(Clone, Debug)]
pub struct StepCounter {
    address: SocketAddr,
    counts: Arc<Mutex<BTreeMap<String, u32>>>,
}

impl StepCounter {
    /// Listens on a loopback port of the kernel's choice.
    pub async fn start(tasks: &TaskRegistry) -> io::Result<StepCounter> {
        let listener = TcpListener::bind((std::net::Ipv4Addr::LOCALHOST, 0)).await?;
        let counter = StepCounter {
            address: listener.local_addr()?,
            counts: Arc::default(),
        };
        let (own, spawner) = (counter.clone(), tasks.clone());
        tasks.spawn("counter", TaskPolicy::BACKGROUND, async move {
            // Runs until the process exits: a loopback listener does not fail on its own.
            while let Ok((stream, _)) = listener.accept().await {
                let own = own.clone();
                spawner.spawn("counter-call", TaskPolicy::BACKGROUND, async move {
                    own.handle_call(stream).await;
                });
            }
        });
        Ok(counter)
    }

    /// The address that the steps call.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// How often each step ran.
    pub fn counts(&self) -> BTreeMap<String, u32> {
        self.counts
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    async fn handle_call(&self, mut stream: TcpStream) {
        let mut bytes = Vec::new();
        while !bytes.windows(4).any(|window| window == b"\r\n\r\n") && bytes.len() < LINE_MAX {
            match stream.read_buf(&mut bytes).await {
                Ok(0) | Err(_) => return,
                Ok(_) => {}
            }
        }
        let line = String::from_utf8_lossy(&bytes);
        let step = line
            .split(' ')
            .nth(1)
            .map(|path| path.trim_start_matches('/').to_owned());
        if let Some(step) = step {
            let mut counts = self.counts.lock().unwrap_or_else(PoisonError::into_inner);
            *counts.entry(step).or_default() += 1;
        }
        // Ignore errors: the step only needs an acknowledgement and may have exited already.
        let _ = stream
            .write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
            .await;
    }
}
