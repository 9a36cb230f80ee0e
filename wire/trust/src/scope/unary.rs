//! Buffers the body of a gRPC request or reply that has at most one message. `limited.rs` checks or edits the
//! namespaces in that message, and then passes the buffer on as the body.

use bytes::Bytes;
use http::HeaderMap;
use http_body::{Body as _, Frame};
use quarry_proto::refusal::Refusal;
use std::{
    future::poll_fn,
    pin::Pin,
    task::{Context, Poll},
};
use tonic::{Status, body::Body};

/// A compression flag and a four-byte length.
const PREFIX_BYTES: usize = 5;

/// A whole body, in memory.
#[derive(Default)]
pub(super) struct Unary {
    /// Empty, or a message with its prefix.
    data: Vec<u8>,
    trailers: Option<HeaderMap>,
}

impl Unary {
    /// Reads no more than the announced length, which admission control has charged to the caller.
    pub(super) async fn read(mut body: Body) -> Result<Self, Status> {
        let mut unary = Self::default();
        while let Some(frame) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
            match frame?.into_data() {
                Ok(data) => unary.data.extend_from_slice(&data),
                Err(frame) => unary.trailers = frame.into_trailers().ok(),
            }
            if unary.announced().is_some_and(|length| unary.data.len() > length) {
                break;
            }
        }
        if unary.data.first().is_some_and(|flag| *flag != 0 || unary.announced() != Some(unary.data.len())) {
            return Err(Refusal::malformed("the body", "one whole uncompressed message", "other bytes").into());
        }
        Ok(unary)
    }

    fn announced(&self) -> Option<usize> {
        let [_, length @ ..] = *self.data.first_chunk::<PREFIX_BYTES>()?;
        Some(PREFIX_BYTES + u32::from_be_bytes(length) as usize)
    }

    /// The encoded message. A refusal has none.
    pub(super) fn message(&self) -> Option<&[u8]> {
        self.data.get(PREFIX_BYTES..)
    }

    pub(super) fn set_message(&mut self, message: &[u8]) {
        let length = u32::try_from(message.len()).expect("a filtered message is no longer than the original");
        self.data = [&[0][..], &length.to_be_bytes(), message].concat();
    }
}

impl http_body::Body for Unary {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = if self.data.is_empty() {
            self.trailers.take().map(Frame::trailers)
        } else {
            Some(Frame::data(std::mem::take(&mut self.data).into()))
        };
        Poll::Ready(frame.map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        self.data.is_empty() && self.trailers.is_none()
    }
}
