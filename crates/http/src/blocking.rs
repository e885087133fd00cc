//! The client for synchronous code, such as threads that hash and unpack downloads.
//!
//! The caller's thread polls the request, and a runtime of this module serves its sockets and
//! timers. A call therefore works on any thread, whether or not another runtime exists.

use std::io::{self, Read};
use std::pin::pin;
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::Thread;

use bytes::{Buf as _, Bytes};
use http::{HeaderMap, StatusCode};
use tokio::runtime::{Builder, Runtime};
use tokio_util::sync::CancellationToken;

use crate::client::{HttpClient, HttpOptions};
use crate::error::HttpError;
use crate::request::HttpRequest;
use crate::response::HttpResponse;

/// Threads that move and decrypt the bytes of all blocking clients.
const IO_THREADS: usize = 2;

static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    Builder::new_multi_thread()
        .worker_threads(IO_THREADS)
        .thread_name("http")
        .enable_all()
        .build()
        .expect("a process that sends requests can start threads")
});

/// A [`HttpClient`] whose calls block. Threads may share it.
#[derive(Clone, Debug)]
pub struct BlockingHttpClient {
    client: HttpClient,
    cancel: CancellationToken,
}

impl BlockingHttpClient {
    /// Creates a client. `cancel` interrupts every wait, including that for `Retry-After`.
    #[must_use]
    pub fn new(options: HttpOptions, cancel: CancellationToken) -> Self {
        let client = HttpClient::new(options);
        Self { client, cancel }
    }

    /// Creates a client that only its timeouts interrupt.
    #[must_use]
    pub fn without_cancellation(options: HttpOptions) -> Self {
        Self::new(options, CancellationToken::new())
    }

    /// See [`HttpClient::send`].
    ///
    /// # Errors
    /// There is no response.
    pub fn send(&self, request: &HttpRequest) -> Result<BlockingHttpResponse, HttpError> {
        Ok(BlockingHttpResponse {
            response: block_on(&self.cancel, self.client.send(request))??,
            unread: Bytes::new(),
            cancel: self.cancel.clone(),
        })
    }
}

/// A response whose body is read with [`Read`].
#[derive(Debug)]
pub struct BlockingHttpResponse {
    response: HttpResponse,
    unread: Bytes,
    cancel: CancellationToken,
}

impl BlockingHttpResponse {
    /// The status code.
    #[must_use]
    pub fn status(&self) -> StatusCode {
        self.response.status
    }

    /// All headers.
    #[must_use]
    pub fn headers(&self) -> &HeaderMap {
        &self.response.headers
    }

    /// The URL that answered, if a redirect led to another origin.
    #[must_use]
    pub fn foreign_url(&self) -> Option<&url::Url> {
        self.response.foreign_url.as_ref()
    }

    /// See [`HttpResponse::bytes`].
    ///
    /// # Errors
    /// The body exceeds `limit` bytes, or does not arrive completely.
    pub fn into_bytes(mut self, limit: usize) -> Result<Bytes, HttpError> {
        block_on(&self.cancel, self.response.bytes(limit))?
    }

    /// See [`HttpResponse::explanation`].
    #[must_use]
    pub fn explanation(mut self) -> Option<String> {
        block_on(&self.cancel, self.response.explanation()).ok()?
    }

    /// See [`HttpResponse::describe`].
    #[must_use]
    pub fn describe(mut self) -> String {
        let status = self.status();
        block_on(&self.cancel, self.response.describe()).unwrap_or_else(|_| status.to_string())
    }
}

impl Read for BlockingHttpResponse {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.unread.is_empty() {
            let chunk = block_on(&self.cancel, self.response.chunk()).and_then(|chunk| chunk);
            self.unread = chunk.map_err(io::Error::other)?.unwrap_or_default();
        }
        let length = buffer.len().min(self.unread.len());
        self.unread.copy_to_slice(&mut buffer[..length]);
        Ok(length)
    }
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Polls `work` on this thread. `Runtime::block_on` would panic on a thread of another runtime.
fn block_on<T>(cancel: &CancellationToken, work: impl Future<Output = T>) -> Result<T, HttpError> {
    let _context = RUNTIME.enter();
    // Within another runtime's task, an exhausted budget would wait for that task to yield.
    let mut work = pin!(tokio::task::coop::unconstrained(
        cancel.run_until_cancelled(work)
    ));
    let waker = Waker::from(Arc::new(Unpark(std::thread::current())));
    loop {
        match work.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(outcome) => return outcome.ok_or(HttpError::Cancelled),
            Poll::Pending => std::thread::park(),
        }
    }
}
