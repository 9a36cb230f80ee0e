//! gRPC calls with raw bodies, for sending invalid messages and for forwarding replies unchanged.

use bytes::Bytes;
use futures::channel::mpsc::{UnboundedSender, unbounded};
use prost::Message as _;
use quarry_proto::{multiplex, protocol::HEADER, rpc::Verbatim, v1};
use quarry_wire::limits::{MESSAGE_BYTES_MAX, PROTOCOL_MAX};
use tonic::{
    Request, Response, Status, Streaming, client::Grpc, codegen::http::uri::PathAndQuery, metadata::MetadataValue,
    transport::Channel,
};

/// Calls `method` (`/quarry.v1.Service/Method`) with `body` and the newest protocol version.
///
/// # Errors
/// If the server refuses the call or the transport fails.
pub async fn call(channel: Channel, method: &'static str, body: Bytes) -> Result<Bytes, Status> {
    let mut request = Request::new(body);
    request.metadata_mut().insert(HEADER, MetadataValue::from(PROTOCOL_MAX));
    Ok(forward(channel, PathAndQuery::from_static(method), request).await?.into_inner())
}

/// Forwards a request with its metadata.
///
/// # Errors
/// If the server refuses the call or the transport fails.
pub async fn forward(
    channel: Channel,
    method: PathAndQuery,
    request: Request<Bytes>,
) -> Result<Response<Bytes>, Status> {
    let mut grpc = Grpc::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
    grpc.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
    grpc.unary(request, method, Verbatim).await
}

/// A multiplexed stream on which a test sends any bytes as a message. Dropping it ends the stream.
#[derive(Debug)]
pub struct BareStream {
    requests: Option<UnboundedSender<Bytes>>,
    replies: Streaming<Bytes>,
}

impl BareStream {
    /// Opens a stream with the newest protocol version.
    ///
    /// # Errors
    /// If the server refuses the stream or the transport fails.
    pub async fn open(channel: Channel) -> Result<Self, Status> {
        let (requests, receiver) = unbounded();
        let mut request = Request::new(receiver);
        request.metadata_mut().insert(HEADER, MetadataValue::from(PROTOCOL_MAX));
        let mut grpc = Grpc::new(channel);
        grpc.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
        let replies = grpc.streaming(request, PathAndQuery::from_static(multiplex::PATH), Verbatim).await?;
        Ok(Self { requests: Some(requests), replies: replies.into_inner() })
    }

    /// Queues a message. It is lost if the stream has ended.
    pub fn send(&self, message: impl Into<Bytes>) {
        if let Some(requests) = &self.requests {
            drop(requests.unbounded_send(message.into()));
        }
    }

    /// Ends the caller's side. The server still replies.
    pub fn finish(&mut self) {
        self.requests = None;
    }

    /// The next reply, or `None` if the stream has ended with OK.
    ///
    /// # Errors
    /// If the stream has ended with another status.
    pub async fn reply(&mut self) -> Result<Option<v1::MultiplexReply>, Status> {
        self.replies.message().await?.map(multiplex::decode).transpose()
    }

    /// Makes one call with a small reply. No other call may be open.
    ///
    /// # Errors
    /// If the call or the stream fails.
    pub async fn call(&mut self, id: u64, method: &str, body: Bytes) -> Result<Bytes, Status> {
        self.send(v1::MultiplexRequest { id, method: method.to_owned(), body, ..Default::default() }.encode_to_vec());
        match self.reply().await? {
            Some(reply) if reply.id == id && !reply.declined => multiplex::decode_result(reply.code, reply.body),
            other => Err(Status::aborted(format!("call {id} has not run: {other:?}"))),
        }
    }
}
