//! A Protobuf codec with buffers sized to the message.

use std::any::Any;
use std::marker::PhantomData;

use prost::Message;
use tonic::Status;
use tonic::codec::{BufferSettings, DecodeBuf, Decoder, EncodeBuf, Encoder};

/// A call holds two of these buffers for its lifetime, and most messages need less. tonic's default
/// is eight times as large, which is 1.5 MB per hundred concurrent calls.
const BUFFER: usize = 1 << 10;
/// A stream is flushed once this many bytes are buffered, as in tonic.
const FLUSH: usize = 32 << 10;

pub(crate) fn buffer_settings() -> BufferSettings {
    BufferSettings::new(BUFFER, FLUSH)
}

/// The request or response of a call. Unlike prost's methods, these are not generic, so they are
/// compiled once, here, instead of in each crate that makes or serves the call.
pub trait WireMessage: Any + Send + Sync {
    /// Appends the encoded message.
    fn write_to(&self, buffer: &mut EncodeBuf<'_>) -> Result<(), Status>;

    /// Decodes the whole buffer.
    fn read_from(buffer: &mut DecodeBuf<'_>) -> Result<Self, Status>
    where
        Self: Sized;
}

/// gRPC prescribes `INTERNAL` for a message that cannot be encoded or decoded.
fn codec_status(error: impl ToString) -> Status {
    Status::internal(error.to_string())
}

macro_rules! wire_messages {
    ($($message:ty),+) => {$(
        impl WireMessage for $message {
            fn write_to(&self, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
                self.encode(buffer).map_err(codec_status)
            }

            fn read_from(buffer: &mut DecodeBuf<'_>) -> Result<Self, Status> {
                Self::decode(buffer).map_err(codec_status)
            }
        }
    )+};
}

include!(concat!(env!("OUT_DIR"), "/messages.rs"));

/// The codec used by the generated services and clients.
#[derive(Debug)]
pub struct Codec<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for Codec<T, U> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<T: WireMessage, U: WireMessage> tonic::codec::Codec for Codec<T, U> {
    type Encode = T;
    type Decode = U;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self::default()
    }

    fn decoder(&mut self) -> Self {
        Self::default()
    }
}

impl<T: WireMessage, U> Encoder for Codec<T, U> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, message: T, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        message.write_to(buffer)
    }

    fn buffer_settings(&self) -> BufferSettings {
        buffer_settings()
    }
}

impl<T, U: WireMessage> Decoder for Codec<T, U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        U::read_from(buffer).map(Some)
    }

    fn buffer_settings(&self) -> BufferSettings {
        buffer_settings()
    }
}
