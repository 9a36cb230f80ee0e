//! Encodes and decodes the messages of a multiplexed stream, which carries many calls inside one gRPC call. The client
//! and the server of the stream both use it.

use super::BODY_BYTES_MAX;
use crate::{refusal::Refusal, v1};
use bytes::{Buf as _, Bytes, BytesMut};
use prost::Message;
use tonic::{Code, Status};

/// Size of the gRPC message prefix: a compression flag and a four-byte length.
pub const PREFIX_BYTES: usize = 5;
/// Room for the fields beside the body.
const ENVELOPE_BYTES_MAX: usize = 1 << 10;

/// Appends `message` with its gRPC prefix.
pub fn append(message: &impl Message, to: &mut Vec<u8>) {
    let length = message.encoded_len();
    to.reserve(PREFIX_BYTES + length);
    to.push(0);
    to.extend_from_slice(&u32::try_from(length).expect("a message is far below 4 GiB").to_be_bytes());
    message.encode(to).expect("a vector grows");
}

/// Cuts the received bytes of a stream into messages.
#[derive(Debug, Default)]
pub struct Inbox(BytesMut);

impl Inbox {
    /// Adds received bytes. To bound the buffer, call this only after [`Self::pop`] has returned `None`.
    pub fn push(&mut self, data: &[u8]) {
        self.0.extend_from_slice(data);
    }

    /// The next whole message. It shares no memory with the buffer.
    ///
    /// # Errors
    /// If the message is too large, compressed or invalid. The stream must then end.
    pub fn pop<M: Message + Default>(&mut self) -> Result<Option<M>, Refusal> {
        let Some(&[flag, ref length @ ..]) = self.0.first_chunk::<PREFIX_BYTES>() else { return Ok(None) };
        let length = u32::from_be_bytes(*length) as usize;
        let limit = BODY_BYTES_MAX + ENVELOPE_BYTES_MAX;
        if flag != 0 {
            return Err(Refusal::malformed("a message of the stream", "uncompressed", format!("the flag {flag}")));
        }
        if length > limit {
            let what = "a message of the stream".to_owned();
            return Err(Refusal::TooLarge(v1::TooLarge { what, limit: limit as u64, found: length as u64 }));
        }
        let Some(encoded) = self.0.get(PREFIX_BYTES..PREFIX_BYTES + length) else { return Ok(None) };
        let message = M::decode(encoded).map_err(|error| Refusal::malformed("a message of the stream", "valid", error));
        self.0.advance(PREFIX_BYTES + length);
        message.map(Some)
    }
}

/// The code and the whole body of the reply for `result`.
#[must_use]
pub fn encode_result(result: Result<Bytes, Status>) -> (i32, Bytes) {
    match result {
        Ok(body) => (Code::Ok.into(), body),
        Err(status) => {
            let details = Bytes::copy_from_slice(status.details());
            let failure = v1::MultiplexFailure { message: status.message().to_owned(), details };
            let code = if status.code() == Code::Ok { Code::Unknown } else { status.code() };
            (code.into(), failure.encode_to_vec().into())
        }
    }
}

/// The inverse of [`encode_result`].
///
/// # Errors
/// The status of a call that failed.
pub fn decode_result(code: i32, body: Bytes) -> Result<Bytes, Status> {
    match Code::from(code) {
        Code::Ok => Ok(body),
        code => {
            let failure: v1::MultiplexFailure = decode(body)?;
            Err(Status::with_details(code, failure.message, failure.details))
        }
    }
}

/// Decodes a request or a reply.
///
/// # Errors
/// `Internal`, as from a unary call.
pub fn decode<M: Message + Default>(body: Bytes) -> Result<M, Status> {
    M::decode(body).map_err(|error| Status::internal(error.to_string()))
}

/// The status with which tonic ends a unary call at its deadline.
#[must_use]
pub fn timed_out() -> Status {
    Status::cancelled(tonic::TimeoutExpired(()).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_survive_every_cut_and_an_oversized_one_is_refused_by_its_prefix() {
        let sent = [1, 300].map(|id| v1::MultiplexReply { id, body: "body".into(), ..Default::default() });
        let mut bytes = Vec::new();
        for message in &sent {
            append(message, &mut bytes);
        }
        for size in 1..=bytes.len() {
            let (mut inbox, mut received) = (Inbox::default(), Vec::new());
            for data in bytes.chunks(size) {
                inbox.push(data);
                received.extend(std::iter::from_fn(|| inbox.pop::<v1::MultiplexReply>().unwrap()));
            }
            assert_eq!(received, sent);
        }
        let mut inbox = Inbox::default();
        inbox.push(&[0, 0, 2, 0, 0]);
        assert!(matches!(inbox.pop::<v1::MultiplexReply>(), Err(Refusal::TooLarge(_))));
    }
}
