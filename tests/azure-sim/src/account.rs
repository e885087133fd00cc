//! A storage account with containers, for a farm's artifact store.
//!
//! Unlike the rest of the simulator it runs in real time, because a farm compares the times of its
//! blobs with its own clock. It serves its own metadata service, whose tokens it alone accepts.

mod containers;

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::Response;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;

use self::containers::{AccountContainers, error, operation};
use crate::serve::{CutOff, response};
use crate::time::Moment;
use crate::wire::http::{Answer, Method, Reply, Request};

const TOKEN_PATH: &str = "/metadata/identity/oauth2/token";

/// A running account on the loopback address. Dropping it closes its port.
#[derive(Debug)]
pub struct SimulatedAccount {
    address: SocketAddr,
    shared: Arc<SharedAccount>,
    /// Its own, so that a test may block.
    runtime: Option<Runtime>,
}

#[derive(Debug)]
struct SharedAccount {
    state: Mutex<AccountState>,
    delay: watch::Sender<Duration>,
}

#[derive(Debug, Default)]
struct AccountState {
    containers: AccountContainers,
    requests: BTreeMap<&'static str, u64>,
    /// The number of the only valid token.
    token: u64,
    is_unreachable: bool,
    is_full: bool,
    denied: Option<String>,
    to_throttle: u64,
    to_lose: u64,
}

impl Drop for SimulatedAccount {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

impl SimulatedAccount {
    /// Starts an account without containers.
    ///
    /// # Errors
    /// No port or thread is available.
    pub fn start() -> io::Result<SimulatedAccount> {
        let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        listener.set_nonblocking(true)?;
        let address = listener.local_addr()?;
        let shared = Arc::new(SharedAccount {
            state: Mutex::default(),
            delay: watch::Sender::new(Duration::ZERO),
        });
        let mut runtime = Builder::new_multi_thread();
        let runtime = runtime.worker_threads(1).enable_all().build()?;
        runtime.spawn(accept(listener, Arc::clone(&shared)));
        Ok(SimulatedAccount {
            address,
            shared,
            runtime: Some(runtime),
        })
    }

    /// Creates a container unless it exists, and returns its URL.
    #[must_use]
    pub fn create_container(&self, name: &str) -> String {
        self.shared.state().containers.create(name);
        format!("http://{}/{name}", self.address)
    }

    /// The table `store_azure` for this account: a managed identity, and no address but its own.
    #[must_use]
    pub fn settings(&self) -> Value {
        let own = format!("http://{}", self.address);
        json!({ "cloud": { "metadata": own, "authority": own, "manager": own } })
    }

    /// Delays every request to a container. A change also applies to those that are waiting.
    pub fn set_delay(&self, delay: Duration) {
        self.shared.delay.send_replace(delay);
    }

    /// Closes the connection of every request, without executing it.
    pub fn set_unreachable(&self, is_unreachable: bool) {
        self.shared.state().is_unreachable = is_unreachable;
    }

    /// Rejects every request that would store data.
    pub fn set_full(&self, is_full: bool) {
        self.shared.state().is_full = is_full;
    }

    /// Denies every write of the blob with this name, in any container.
    pub fn deny_writes(&self, name: Option<&str>) {
        self.shared.state().denied = name.map(str::to_owned);
    }

    /// Answers the next requests with `ServerBusy`.
    pub fn throttle(&self, requests: u64) {
        self.shared.state().to_throttle = requests;
    }

    /// Executes the next successful changes, and closes their connections without a response.
    pub fn lose_responses(&self, changes: u64) {
        self.shared.state().to_lose = changes;
    }

    /// Rejects every token that has been issued.
    pub fn expire_tokens(&self) {
        self.shared.state().token += 1;
    }

    /// How many requests to containers have arrived.
    #[must_use]
    pub fn requests(&self) -> u64 {
        self.shared.state().requests.values().sum()
    }

    /// The same for each of `stat`, `get`, `put`, `append`, `mark`, `delete` and `list`.
    #[must_use]
    pub fn requests_by_operation(&self) -> BTreeMap<&'static str, u64> {
        self.shared.state().requests.clone()
    }

    /// The names of a container's blobs, sorted.
    #[must_use]
    pub fn names(&self, container: &str) -> Vec<String> {
        self.shared.state().containers.names(container)
    }

    /// The bytes of a blob, if it exists.
    #[must_use]
    pub fn read(&self, container: &str, name: &str) -> Option<Vec<u8>> {
        self.shared.state().containers.read(container, name)
    }

    /// Deletes a blob, and returns its bytes if it existed.
    pub fn remove(&self, container: &str, name: &str) -> Option<Vec<u8>> {
        self.shared.state().containers.remove(container, name)
    }

    /// Creates or replaces a block blob.
    pub fn overwrite(&self, container: &str, name: &str, bytes: &[u8]) {
        let mut state = self.shared.state();
        state.containers.overwrite(container, name, bytes, now());
    }
}

impl SharedAccount {
    fn state(&self) -> MutexGuard<'_, AccountState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn answer(&self, request: &Request) -> Answer {
        if request.path == TOKEN_PATH {
            let token = format!("simulated-{}", self.state().token);
            let issued = json!({ "access_token": token, "expires_in": "86400" });
            return Answer::Reply(Reply::json(200, issued));
        }
        *self.state().requests.entry(operation(request)).or_default() += 1;
        let (arrived, mut delays) = (tokio::time::Instant::now(), self.delay.subscribe());
        loop {
            let delay = *delays.borrow_and_update();
            if delay.is_zero() {
                break;
            }
            tokio::select! {
                () = tokio::time::sleep_until(arrived + delay) => break,
                _ = delays.changed() => {}
            }
        }
        self.state().handle(request)
    }
}

impl AccountState {
    fn handle(&mut self, request: &Request) -> Answer {
        if self.is_unreachable {
            return Answer::Cut;
        }
        let valid = format!("Bearer simulated-{}", self.token);
        if request.header("authorization") != Some(&valid) {
            return Answer::Reply(error(401, "InvalidAuthenticationInfo"));
        }
        if take_one(&mut self.to_throttle) {
            return Answer::Reply(error(503, "ServerBusy"));
        }
        if self.is_full && matches!(operation(request), "put" | "append") {
            return Answer::Reply(error(507, "InsufficientStorage"));
        }
        let is_denied = |name: &String| request.path.ends_with(name.as_str());
        if request.method == Method::Put && self.denied.as_ref().is_some_and(is_denied) {
            return Answer::Reply(error(403, "AuthorizationPermissionMismatch"));
        }
        let reply = self.containers.handle(request, now());
        let is_change = matches!(request.method, Method::Put | Method::Delete);
        match is_change && reply.status < 300 && take_one(&mut self.to_lose) {
            true => Answer::Cut,
            false => Answer::Reply(reply),
        }
    }
}

fn take_one(left: &mut u64) -> bool {
    std::mem::replace(left, left.saturating_sub(1)) > 0
}

fn now() -> Moment {
    let millis = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis();
    Moment(u64::try_from(millis).unwrap_or(u64::MAX))
}

async fn accept(listener: std::net::TcpListener, shared: Arc<SharedAccount>) -> io::Result<()> {
    let listener = TcpListener::from_std(listener)?;
    loop {
        // If accepting fails, the client must retry.
        let Ok((stream, _)) = listener.accept().await else {
            continue;
        };
        // Do not delay small responses.
        let _ = stream.set_nodelay(true);
        let shared = Arc::clone(&shared);
        let service = service_fn(move |request| serve(Arc::clone(&shared), request));
        tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
    }
}

async fn serve(
    shared: Arc<SharedAccount>,
    request: hyper::Request<Incoming>,
) -> Result<Response<Full<Bytes>>, CutOff> {
    let (head, body) = request.into_parts();
    let method = Method::parse(head.method.as_str()).ok_or(CutOff)?;
    let target = head.uri.path_and_query().ok_or(CutOff)?;
    let mut request = Request::at(method, target.as_str());
    request.body = body.collect().await.map_err(|_| CutOff)?.to_bytes();
    for (name, value) in &head.headers {
        let value = String::from_utf8_lossy(value.as_bytes()).into_owned();
        request.headers.push((name.as_str().to_owned(), value));
    }
    match shared.answer(&request).await {
        Answer::Reply(reply) => Ok(response(reply)),
        Answer::Cut => Err(CutOff),
    }
}
