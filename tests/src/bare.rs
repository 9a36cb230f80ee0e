//! gRPC calls with raw bodies, for sending invalid messages and for forwarding replies unchanged.

use bytes::{Buf as _, BufMut as _, Bytes};
use quarry_proto::protocol::HEADER;
use quarry_wire::limits::{MESSAGE_BYTES_MAX, PROTOCOL_MAX};
use tonic::{
    Request, Response, Status,
    client::Grpc,
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
    codegen::http::uri::PathAndQuery,
    metadata::MetadataValue,
    transport::Channel,
};

/// A codec that passes bodies through unchanged.
#[derive(Clone, Copy, Debug, Default)]
pub struct RawCodec;

impl Codec for RawCodec {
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

impl Encoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, body: Bytes, to: &mut EncodeBuf<'_>) -> Result<(), Status> {
        to.put(body);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        let length = from.remaining();
        Ok(Some(from.copy_to_bytes(length)))
    }
}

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
    grpc.unary(request, method, RawCodec).await
}
