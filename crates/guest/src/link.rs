//! One connection: frames over TLS from a worker, or plain frames from root in this machine.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsRawFd, OwnedFd, RawFd};

use oast_guest_protocol::{GuestRefusal, GuestReply, frame};
use rustls::ServerConnection;

use crate::system::sys;

/// The longest silence on a connection that waits for something.
pub(crate) const HEARTBEAT_MS: u64 = 5000;
/// How long the peer may take to close the connection after the last reply.
const LINGER_MS: u64 = 5000;

/// Why a request ended early.
#[derive(Debug)]
pub(crate) enum RequestError {
    /// The peer is told why.
    Refused(GuestRefusal),
    /// The connection is closed or unusable.
    Closed,
}

impl From<GuestRefusal> for RequestError {
    fn from(refusal: GuestRefusal) -> Self {
        Self::Refused(refusal)
    }
}

impl From<io::Error> for RequestError {
    fn from(_: io::Error) -> Self {
        Self::Closed
    }
}

pub(crate) struct GuestLink {
    /// It blocks, and has a timeout for writing.
    socket: File,
    tls: Option<ServerConnection>,
    /// Plain text that is not yet taken as a frame.
    inbound: Vec<u8>,
    sent_ms: u64,
}

impl GuestLink {
    pub(crate) fn new(socket: impl Into<OwnedFd>, mut tls: Option<ServerConnection>) -> Self {
        if let Some(tls) = &mut tls {
            // Each frame is written out before the next one is queued.
            tls.set_buffer_limit(None);
        }
        Self {
            socket: File::from(socket.into()),
            tls,
            inbound: Vec::new(),
            sent_ms: sys::now_ms(),
        }
    }

    pub(crate) fn tls(&self) -> Option<&ServerConnection> {
        self.tls.as_ref()
    }

    pub(crate) fn descriptor(&self) -> RawFd {
        self.socket.as_raw_fd()
    }

    /// Reads once from the socket, which must be readable. The end of the input is an error.
    pub(crate) fn fill(&mut self) -> io::Result<()> {
        let count = if let Some(tls) = &mut self.tls {
            let count = tls.read_tls(&mut self.socket)?;
            let processed = tls.process_new_packets();
            // This sends the handshake's messages, or the alert for an error.
            while tls.wants_write() {
                tls.write_tls(&mut self.socket)?;
            }
            let available = processed
                .map_err(io::Error::other)?
                .plaintext_bytes_to_read();
            tls.reader()
                .take(available as u64)
                .read_to_end(&mut self.inbound)?;
            count
        } else {
            let mut buffer = [0; 4096];
            let count = self.socket.read(&mut buffer)?;
            self.inbound.extend_from_slice(&buffer[..count]);
            count
        };
        if count == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(())
    }

    /// Returns the body of the next frame, if it has arrived completely.
    pub(crate) fn take_frame(&mut self, limit: usize) -> io::Result<Option<Vec<u8>>> {
        let Some(header) = self.inbound.first_chunk() else {
            return Ok(None);
        };
        let end = 4 + frame::body_length(*header, limit)?;
        if self.inbound.len() < end {
            return Ok(None);
        }
        let rest = self.inbound.split_off(end);
        let mut body = std::mem::replace(&mut self.inbound, rest);
        body.drain(..4);
        Ok(Some(body))
    }

    /// Waits until `deadline_ms` on the monotonic clock for the body of the next frame.
    pub(crate) fn receive(&mut self, limit: usize, deadline_ms: u64) -> io::Result<Vec<u8>> {
        loop {
            if let Some(body) = self.take_frame(limit)? {
                return Ok(body);
            }
            let left = deadline_ms.saturating_sub(sys::now_ms());
            if left == 0 || !sys::is_readable(&self.socket, left) {
                return Err(io::ErrorKind::TimedOut.into());
            }
            self.fill()?;
        }
    }

    pub(crate) fn send(&mut self, reply: &GuestReply) -> Result<(), RequestError> {
        let frame = frame::encode(reply);
        if let Some(tls) = &mut self.tls {
            tls.writer().write_all(&frame)?;
            while tls.wants_write() {
                tls.write_tls(&mut self.socket)?;
            }
        } else {
            self.socket.write_all(&frame)?;
        }
        self.sent_ms = sys::now_ms();
        Ok(())
    }

    /// Sends `Waiting` if nothing was sent for a while.
    pub(crate) fn heartbeat(&mut self) -> Result<(), RequestError> {
        if sys::now_ms() >= self.sent_ms + HEARTBEAT_MS {
            self.send(&GuestReply::Waiting)?;
        }
        Ok(())
    }

    /// Waits for at most `ms` until `other` is readable. Fails if the peer has closed the connection.
    pub(crate) fn wait_for(&mut self, other: RawFd, ms: u64) -> Result<(), RequestError> {
        match sys::poll(
            [(self.descriptor(), libc::POLLRDHUP), (other, libc::POLLIN)],
            ms,
        ) {
            [0, _] => self.heartbeat(),
            _ => Err(RequestError::Closed),
        }
    }

    /// Ends the connection. Closing a socket with unread input would reset it, and the peer could
    /// lose the last reply.
    pub(crate) fn close(mut self) {
        if let Some(tls) = &mut self.tls {
            tls.send_close_notify();
            while tls.wants_write() && tls.write_tls(&mut self.socket).is_ok() {}
        }
        sys::shut_down(&self.socket, libc::SHUT_WR);
        let deadline_ms = sys::now_ms() + LINGER_MS;
        while sys::now_ms() < deadline_ms
            && sys::is_readable(&self.socket, deadline_ms.saturating_sub(sys::now_ms()))
            && matches!(self.socket.read(&mut [0; 4096]), Ok(1..))
        {}
    }
}
