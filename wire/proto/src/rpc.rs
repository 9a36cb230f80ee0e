//! Unary calls as values. Each method has a function here, which encodes its request: `rpc::seal(&request)`.
//!
//! Transports and retry loops handle an [`Encoded`] call and the bytes of its reply. They are therefore compiled once,
//! whereas tonic's generated clients are compiled again for each method and each crate that calls it.

use crate::{confirmation::Confirmation, multiplex, protocol::Announce, v1};
use bytes::{Buf as _, BufMut as _, Bytes};
use http::uri::PathAndQuery;
use quarry_wire::limits::MESSAGE_BYTES_MAX;
use std::{marker::PhantomData, pin::Pin};
use tokio::time::Instant;
use tonic::{
    Request, Status,
    client::Grpc,
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
    metadata::MetadataMap,
    service::interceptor::InterceptedService,
    transport::Channel,
};

/// A call in flight, which yields its encoded reply.
pub type Pending<'a, E = Status> = Pin<Box<dyn Future<Output = Result<Bytes, E>> + Send + 'a>>;

/// The reply of a unary call.
pub trait Reply: Sized {
    /// Decodes it.
    ///
    /// # Errors
    /// `Internal`, as from tonic's clients.
    fn from_bytes(body: Bytes) -> Result<Self, Status>;
}

/// A unary call whose reply is an `R`. It can be sent any number of times.
#[derive(Clone, Debug)]
#[must_use]
pub struct Rpc<R> {
    encoded: Encoded,
    reply: PhantomData<fn() -> R>,
}

impl<R: Reply> Rpc<R> {
    fn new(path: &'static str, request: &impl prost::Message) -> Self {
        let encoded = Encoded { path, body: request.encode_to_vec().into(), add_headers: |_| {} };
        Self { encoded, reply: PhantomData }
    }

    /// Accepts this confirmation of the server's leadership.
    pub fn accepting(mut self, confirmation: Confirmation) -> Self {
        if confirmation == Confirmation::LeaderLease {
            self.encoded.add_headers = |headers| Confirmation::LeaderLease.attach(headers);
        }
        self
    }

    /// Makes a `Describe` fail at any node but the directory's confirmed leader.
    pub fn demanding_majority(mut self) -> Self {
        self.encoded.add_headers = crate::confirmation::demand_majority;
        self
    }

    /// The call without the type of its reply.
    pub fn into_encoded(self) -> Encoded {
        self.encoded
    }

    /// Sends the call once. A `deadline` is also passed to the server.
    ///
    /// # Errors
    /// The server's status, or the transport's.
    pub async fn send(self, channel: Channel, deadline: Option<Instant>) -> Result<R, Status> {
        R::from_bytes(self.encoded.send(channel, deadline).await?)
    }
}

/// A unary call of any method.
#[derive(Clone, Debug)]
pub struct Encoded {
    path: &'static str,
    body: Bytes,
    add_headers: fn(&mut MetadataMap),
}

impl Encoded {
    /// `/package.Service/Method`.
    #[must_use]
    pub const fn path(&self) -> &'static str {
        self.path
    }

    /// The name of the method, such as `Seal`.
    #[must_use]
    pub fn method(&self) -> &'static str {
        self.path.rsplit('/').next().unwrap_or_default()
    }

    /// The request of one attempt.
    #[must_use]
    pub fn request(&self, deadline: Option<Instant>) -> Request<Bytes> {
        let mut request = Request::new(self.body.clone());
        (self.add_headers)(request.metadata_mut());
        if let Some(deadline) = deadline {
            request.set_timeout(deadline.saturating_duration_since(Instant::now()));
        }
        request
    }

    /// Like [`Rpc::send`].
    pub fn send(&self, channel: Channel, deadline: Option<Instant>) -> Pending<'_> {
        Box::pin(async move {
            let mut grpc = Grpc::new(InterceptedService::new(channel, Announce));
            grpc = grpc.max_decoding_message_size(MESSAGE_BYTES_MAX);
            grpc.ready().await.map_err(|error| Status::unknown(format!("Service was not ready: {error}")))?;
            let reply = grpc.unary(self.request(deadline), PathAndQuery::from_static(self.path), Verbatim).await;
            reply.map(tonic::Response::into_inner)
        })
    }
}

/// The codec of messages that are already encoded.
#[derive(Debug)]
pub struct Verbatim;

impl Codec for Verbatim {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Verbatim {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, body: Bytes, to: &mut EncodeBuf<'_>) -> Result<(), Status> {
        to.put_slice(&body);
        Ok(())
    }
}

impl Decoder for Verbatim {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(from.copy_to_bytes(from.remaining())))
    }
}

include!(concat!(env!("OUT_DIR"), "/rpc.rs"));
