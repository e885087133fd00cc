//! HTTP/1.1 over one stream that the caller opened. It uses no proxy, pool or timeout.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use http::header::{CONNECTION, HOST};
use http::{Request, Response};
use http_body_util::Empty;
use hyper::body::{Body, Incoming};
use hyper::client::conn::http1::{Builder, SendRequest};
use hyper::rt::Executor as _;
use hyper_util::rt::{TokioExecutor, TokioIo};
use oast_daemon::telemetry::error_chain;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::error::HttpError;
use crate::response::{HttpResponse, RequestLimits};

/// A two-way stream of bytes.
pub trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin + 'static> ByteStream for S {}

/// One connection. It closes when it and its last response have been dropped.
#[derive(Debug)]
pub struct HttpConnection<B = Empty<Bytes>> {
    sender: SendRequest<B>,
}

impl<B> HttpConnection<B>
where
    B: Body<Data: Send, Error: Into<Box<dyn std::error::Error + Send + Sync>>> + Send + 'static,
{
    /// Takes over `stream`.
    ///
    /// # Errors
    /// The stream is unusable.
    pub async fn open(stream: impl ByteStream) -> Result<Self, hyper::Error> {
        let stream = WriteFirst {
            stream,
            has_written: false,
            reader: None,
        };
        let (sender, connection) = Builder::new()
            // Minimal servers, such as shell scripts, match and write headers loosely.
            .title_case_headers(true)
            .ignore_invalid_headers_in_responses(true)
            .handshake(TokioIo::new(stream))
            .await?;
        // The task ends with the connection, and its errors reach the pending request.
        TokioExecutor::new().execute(connection.with_upgrades());
        Ok(Self { sender })
    }

    /// Waits for the previous exchange to end, and tells whether the connection is still open.
    pub async fn is_reusable(&mut self) -> bool {
        self.sender.ready().await.is_ok()
    }

    /// Sends a request exactly as given.
    ///
    /// # Errors
    /// The connection broke, or the response is not HTTP.
    pub async fn send(&mut self, request: Request<B>) -> Result<Response<Incoming>, hyper::Error> {
        self.sender.ready().await?;
        self.sender.send_request(request).await
    }
}

impl HttpConnection {
    /// Requests `path` from the virtual host `host`.
    ///
    /// # Errors
    /// The request is invalid, the connection broke, or the response is not HTTP.
    pub async fn get(
        &mut self,
        host: &str,
        path: &str,
        headers: &[(&str, &str)],
    ) -> Result<HttpResponse, HttpError> {
        let mut request = Request::get(path).header(HOST, host.as_bytes());
        for (name, value) in headers {
            // Only bytes may be outside ASCII.
            request = request.header(*name, value.as_bytes());
        }
        let request = request.body(Empty::new()).map_err(|error| {
            let reason = error.to_string();
            HttpError::InvalidRequest { reason }
        })?;
        let response = self
            .send(request)
            .await
            .map_err(|error| HttpError::broken(host, &error))?;
        Ok(HttpResponse::new(
            response,
            host,
            RequestLimits::default(),
            Vec::new(),
        ))
    }

    /// Sends one GET request over `stream` and asks the server to close it.
    ///
    /// # Errors
    /// As for [`HttpConnection::get`].
    pub async fn get_once(
        stream: impl ByteStream,
        host: &str,
        path: &str,
        headers: &[(&str, &str)],
    ) -> Result<HttpResponse, HttpError> {
        let mut connection = Self::open(stream)
            .await
            .map_err(|error| HttpError::Connect {
                host: host.to_owned(),
                reason: error_chain(&error).to_string(),
            })?;
        let headers = [headers, &[(CONNECTION.as_str(), "close")]].concat();
        connection.get(host, path, &headers).await
    }
}

/// Delays reading until a request is written. hyper rejects a response that arrives earlier, but
/// servers such as `nc -l` send theirs as soon as they accept.
struct WriteFirst<S> {
    stream: S,
    has_written: bool,
    reader: Option<Waker>,
}

impl<S: ByteStream> AsyncRead for WriteFirst<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.has_written {
            self.reader = Some(cx.waker().clone());
            return Poll::Pending;
        }
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl<S: ByteStream> AsyncWrite for WriteFirst<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.has_written = true;
        if let Some(reader) = self.reader.take() {
            reader.wake();
        }
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
