//! A blocking client, for tests and tools. Workers perform the same steps asynchronously.

use std::io::{self, Read, Write};

use rustls::{ClientConnection, StreamOwned};
use serde::Serialize;

use crate::keys::GuestKeyPair;
use crate::message::{GuestReply, WorkerHello};
use crate::proof::{InstanceProof, ProofChallenge, SessionBinding};
use crate::{frame, tls};

/// An authenticated connection that is ready for its one request.
#[derive(Debug)]
pub struct BlockingGuestClient<S: Read + Write> {
    stream: StreamOwned<ClientConnection, S>,
}

impl<S: Read + Write> BlockingGuestClient<S> {
    /// Presents `ticket` and lets `verify` judge the instance's proof. If the daemon refuses, the
    /// error contains a [`crate::GuestRefusal`].
    pub fn connect(
        socket: S,
        key: &GuestKeyPair,
        ticket: &str,
        verify: impl FnOnce(&SessionBinding, &InstanceProof) -> bool,
    ) -> io::Result<Self> {
        let connection = ClientConnection::new(tls::client_config(key), tls::server_name());
        let stream = StreamOwned::new(connection.map_err(io::Error::other)?, socket);
        let mut client = Self { stream };
        let challenge = ProofChallenge::generate();
        client.send(&WorkerHello {
            ticket: ticket.to_owned(),
            commitment: Some(challenge.commitment()),
        })?;
        let GuestReply::Hello { random, .. } = client.receive()? else {
            return Err(io::Error::other("the guest daemon did not send a greeting"));
        };
        let session = tls::session_secret(&client.stream.conn).map_err(io::Error::other)?;
        let (reveal, binding) = challenge.reveal(&session, &random);
        client.send(&reveal)?;
        match client.receive()? {
            GuestReply::Proof(proof) if verify(&binding, &proof) => Ok(client),
            _ => Err(io::Error::other(
                "the instance's proof of identity is invalid",
            )),
        }
    }

    /// Sends the request, or input for a command.
    pub fn send<T: Serialize>(&mut self, message: &T) -> io::Result<()> {
        frame::write(&mut self.stream, message)
    }

    /// Returns the next reply other than `Waiting`. A refusal becomes an error that contains it.
    pub fn receive(&mut self) -> io::Result<GuestReply> {
        loop {
            match frame::read(&mut self.stream, frame::MAX_REPLY)? {
                GuestReply::Waiting => {}
                GuestReply::Refused(refusal) => return Err(io::Error::other(refusal)),
                reply => return Ok(reply),
            }
        }
    }
}
