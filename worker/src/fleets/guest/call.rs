//! The frames of one connection to a guest daemon.

use std::io;
use std::time::Duration;

use oast_daemon::clock::{SharedClock, with_timeout};
use oast_guest_protocol::{GuestReply, GuestStatus, frame};
use serde::Serialize;
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio_rustls::client::TlsStream;

use super::GuestError;
use crate::fleets::provider::DaemonStream;

/// The silence after which a connection counts as broken. A daemon sends something every 5 s.
const SILENCE_MAX: Duration = Duration::from_secs(20);
/// The room that is offered to one read.
const READ_BYTES: usize = 2 << 10;
/// A larger buffer is freed once it is empty, because thousands of streams are idle.
const KEPT_BYTES: usize = 16 << 10;

/// A request that was sent, with its replies. Dropping it closes the connection.
#[derive(Debug)]
pub struct GuestCall {
    reader: GuestCallReader,
    writer: GuestCallWriter,
}

/// The receiving half of a [`GuestCall`].
pub struct GuestCallReader {
    stream: ReadHalf<TlsStream<DaemonStream>>,
    buffer: Vec<u8>,
    clock: SharedClock,
    heard_at: Duration,
}

/// The sending half of a [`GuestCall`].
pub struct GuestCallWriter {
    stream: WriteHalf<TlsStream<DaemonStream>>,
}

impl std::fmt::Debug for GuestCallReader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("GuestCallReader").finish_non_exhaustive()
    }
}

impl std::fmt::Debug for GuestCallWriter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("GuestCallWriter").finish_non_exhaustive()
    }
}

impl GuestCall {
    pub(super) fn new(stream: TlsStream<DaemonStream>, clock: SharedClock) -> GuestCall {
        let (read, write) = tokio::io::split(stream);
        GuestCall {
            reader: GuestCallReader {
                stream: read,
                buffer: Vec::new(),
                heard_at: clock.monotonic(),
                clock,
            },
            writer: GuestCallWriter { stream: write },
        }
    }

    /// See [`GuestCallReader::next`].
    pub async fn next(&mut self) -> Result<Option<GuestReply>, GuestError> {
        self.reader.next().await
    }

    /// The next reply, which must be a status. Cancel-safe.
    pub async fn next_status(&mut self) -> Result<GuestStatus, GuestError> {
        match self.expect().await? {
            GuestReply::Status(status) => Ok(*status),
            _ => Err(GuestError::Protocol("no status".to_owned())),
        }
    }

    /// See [`GuestCallWriter::send`].
    pub async fn send<T: Serialize + Sync>(&mut self, message: &T) -> Result<(), GuestError> {
        self.writer.send(message).await?;
        // The daemon owes no heartbeat for the time before it was asked.
        self.reader.heard_at = self.reader.clock.monotonic();
        Ok(())
    }

    /// Separates the directions, for a command with input.
    pub fn split(self) -> (GuestCallReader, GuestCallWriter) {
        (self.reader, self.writer)
    }

    /// The next reply, which must exist.
    pub(super) async fn expect(&mut self) -> Result<GuestReply, GuestError> {
        let closed = || GuestError::Unreachable("it closed the connection".to_owned());
        self.next().await?.ok_or_else(closed)
    }
}

impl GuestCallReader {
    /// The next reply other than a heartbeat, or `None` once the connection is closed. A refusal
    /// is an error. Cancel-safe.
    pub async fn next(&mut self) -> Result<Option<GuestReply>, GuestError> {
        loop {
            match self.take_frame() {
                Ok(Some(GuestReply::Waiting)) => continue,
                Ok(Some(GuestReply::Refused(refusal))) => return Err(GuestError::Refused(refusal)),
                Ok(Some(reply)) => return Ok(Some(reply)),
                Ok(None) => {}
                Err(error) => return Err(GuestError::Protocol(error.to_string())),
            }
            self.buffer.reserve(READ_BYTES);
            let left = (self.heard_at + SILENCE_MAX).saturating_sub(self.clock.monotonic());
            let reading = self.stream.read_buf(&mut self.buffer);
            match with_timeout(&*self.clock, left, reading).await {
                Ok(Ok(0)) => return Ok(None),
                Ok(Ok(_)) => self.heard_at = self.clock.monotonic(),
                // Every request has a last reply, by which its caller detects a truncation.
                Ok(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
                Ok(Err(error)) => return Err(GuestError::Unreachable(error.to_string())),
                Err(_) => {
                    let why = format!("it did not respond for {} s", SILENCE_MAX.as_secs());
                    return Err(GuestError::Unreachable(why));
                }
            }
        }
    }

    fn take_frame(&mut self) -> io::Result<Option<GuestReply>> {
        let Some((header, rest)) = self.buffer.split_first_chunk::<4>() else {
            return Ok(None);
        };
        let length = frame::body_length(*header, frame::MAX_REPLY)?;
        let Some(body) = rest.get(..length) else {
            return Ok(None);
        };
        let reply = frame::decode(body)?;
        self.buffer.drain(..4 + length);
        if self.buffer.is_empty() && self.buffer.capacity() > KEPT_BYTES {
            self.buffer = Vec::new();
        }
        Ok(Some(reply))
    }
}

impl GuestCallWriter {
    /// Sends one frame, such as input for a command. It waits while the daemon does not read. Not
    /// cancel-safe.
    pub async fn send<T: Serialize + Sync>(&mut self, message: &T) -> Result<(), GuestError> {
        let broken = |error: io::Error| GuestError::Unreachable(error.to_string());
        let bytes = frame::encode(message);
        self.stream.write_all(&bytes).await.map_err(broken)?;
        self.stream.flush().await.map_err(broken)
    }
}
