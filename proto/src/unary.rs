//! One copy of tonic's code for all unary calls.
//!
//! tonic's framing, streams and bodies are generic in the message, so each method would get its own
//! copy, in servers and in clients. `build.rs` sends the generated code here instead, where messages
//! are boxed. That costs a few allocations per call.

use std::any::Any;
use std::pin::Pin;

use tonic::body::Body;
use tonic::client::GrpcService;
use tonic::codec::{BufferSettings, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::codegen::{Body as HttpBody, BoxFuture, StdError, http};
use tonic::server::UnaryService;
use tonic::{Request, Response, Status};

use crate::codec::{Codec, WireMessage, buffer_settings};

struct BoxedMessage(Box<dyn WireMessage>);

type BoxedReply = BoxFuture<Response<BoxedMessage>, Status>;
type HttpReply = Pin<Box<dyn Future<Output = http::Response<Body>> + Send>>;

/// Serves a call. The generated server is passed only so that its type can be inferred.
pub(crate) fn serve<S, T, B>(
    _: &mut tonic::server::Grpc<Codec<S::Response, T>>,
    mut method: S,
    request: http::Request<B>,
    request_max: Option<usize>,
    response_max: Option<usize>,
) -> HttpReply
where
    S: UnaryService<T, Response: WireMessage, Future: Send> + Send + 'static,
    T: WireMessage,
    B: HttpBody<Error: Into<StdError> + Send> + Send + 'static,
{
    let method = BoxedMethod(Box::new(move |request| {
        let reply = method.call(request.map(unbox_message));
        Box::pin(async move {
            match reply.await {
                Ok(response) => Ok(response.map(box_message)),
                Err(status) => Err(status),
            }
        })
    }));
    let server = tonic::server::Grpc::new(BoxedCodec(read_boxed::<T>));
    let server = server.apply_max_message_size_config(request_max, response_max);
    serve_boxed(server, method, request)
}

fn serve_boxed<B>(
    mut server: tonic::server::Grpc<BoxedCodec>,
    method: BoxedMethod,
    request: http::Request<B>,
) -> HttpReply
where
    B: HttpBody<Error: Into<StdError> + Send> + Send + 'static,
{
    Box::pin(async move { server.unary(method, request).await })
}

/// Makes a call. The generated codec is passed only so that its type can be inferred.
pub(crate) async fn call<C, T, U>(
    client: &mut tonic::client::Grpc<C>,
    request: Request<T>,
    path: PathAndQuery,
    _: Codec<T, U>,
) -> Result<Response<U>, Status>
where
    C: GrpcService<Body, ResponseBody: HttpBody<Error: Into<StdError>> + Send + 'static>,
    T: WireMessage,
    U: WireMessage,
{
    let codec = BoxedCodec(read_boxed::<U>);
    let response = client.unary(request.map(box_message), path, codec).await?;
    Ok(response.map(unbox_message))
}

fn box_message<T: WireMessage>(message: T) -> BoxedMessage {
    BoxedMessage(Box::new(message))
}

fn unbox_message<T: WireMessage>(message: BoxedMessage) -> T {
    let message: Box<dyn Any> = message.0;
    *message
        .downcast()
        .expect("the call's codec reads this type")
}

fn read_boxed<T: WireMessage>(buffer: &mut DecodeBuf<'_>) -> Result<BoxedMessage, Status> {
    T::read_from(buffer).map(box_message)
}

struct BoxedMethod(Box<dyn FnMut(Request<BoxedMessage>) -> BoxedReply + Send>);

impl UnaryService<BoxedMessage> for BoxedMethod {
    type Response = BoxedMessage;
    type Future = BoxedReply;

    fn call(&mut self, request: Request<BoxedMessage>) -> BoxedReply {
        self.0(request)
    }
}

/// Writes any message, and reads one type of message with its function.
#[derive(Clone, Copy)]
struct BoxedCodec(fn(&mut DecodeBuf<'_>) -> Result<BoxedMessage, Status>);

impl tonic::codec::Codec for BoxedCodec {
    type Encode = BoxedMessage;
    type Decode = BoxedMessage;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        *self
    }

    fn decoder(&mut self) -> Self {
        *self
    }
}

impl Encoder for BoxedCodec {
    type Item = BoxedMessage;
    type Error = Status;

    fn encode(&mut self, message: BoxedMessage, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        message.0.write_to(buffer)
    }

    fn buffer_settings(&self) -> BufferSettings {
        buffer_settings()
    }
}

impl Decoder for BoxedCodec {
    type Item = BoxedMessage;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<BoxedMessage>, Status> {
        self.0(buffer).map(Some)
    }

    fn buffer_settings(&self) -> BufferSettings {
        buffer_settings()
    }
}
