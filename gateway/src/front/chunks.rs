//! Bounds the chunks of an aws-chunked body. No I/O.
//!
//! `s3s` buffers each chunk whole, whatever its size. Some clients send an object as one unsigned chunk, so those are
//! cut into the pieces in which they arrive. A signed chunk cannot be cut: its size is limited instead.
//!
//! Such a body is a series of chunks, each after a line with its size in hexadecimal and possibly its signature. A
//! chunk of size 0 and the trailers end it. `body` passes the bytes through here on their way to the S3 library `s3s`.

use crate::rules::errors::refuse;
use bytes::{Buf as _, Bytes};
use s3s::{S3Error, S3Result};
use std::{collections::VecDeque, mem};

const SIGNED_BYTES_MAX: u64 = 8 << 20;
const LINE_BYTES_MAX: usize = 128;
const LINE_END: &[u8] = b"\r\n";

pub(super) struct Chunks {
    is_signed: bool,
    /// The announced bytes that no chunk has claimed yet.
    unclaimed: u64,
    state: State,
    line: Vec<u8>,
    /// The signed chunk so far, with its framing.
    held: Vec<u8>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Size,
    Data {
        left: u64,
    },
    DataEnd,
    /// `s3s` limits and parses the rest.
    Trailers,
}

impl Chunks {
    pub(super) const fn new(is_signed: bool, length: u64) -> Self {
        Self { is_signed, unclaimed: length, state: State::Size, line: Vec::new(), held: Vec::new() }
    }

    pub(super) fn push(&mut self, mut bytes: Bytes, out: &mut VecDeque<Bytes>) -> S3Result {
        while !bytes.is_empty() {
            match self.state {
                State::Size => {
                    if let Some(line) = self.take_line(&mut bytes)? {
                        self.begin(line, out)?;
                    }
                }
                State::Data { left } => {
                    let data = bytes.split_to(usize::try_from(left).unwrap_or(usize::MAX).min(bytes.len()));
                    let left = left - data.len() as u64;
                    self.state = if left == 0 { State::DataEnd } else { State::Data { left } };
                    if self.is_signed {
                        self.held.extend_from_slice(&data);
                    } else {
                        out.extend([format!("{:x}\r\n", data.len()).into(), data, Bytes::from_static(LINE_END)]);
                    }
                }
                State::DataEnd => match self.take_line(&mut bytes)? {
                    Some(line) if line != LINE_END => return Err(malformed()),
                    Some(_) => {
                        self.state = State::Size;
                        if self.is_signed {
                            out.extend([mem::take(&mut self.held).into(), Bytes::from_static(LINE_END)]);
                        }
                    }
                    None => {}
                },
                State::Trailers => out.push_back(mem::take(&mut bytes)),
            }
        }
        Ok(())
    }

    /// `s3s` would accept a body that ends between two chunks.
    pub(super) fn end(self) -> S3Result {
        if self.state == State::Trailers { Ok(()) } else { Err(malformed()) }
    }

    fn take_line(&mut self, bytes: &mut Bytes) -> S3Result<Option<Vec<u8>>> {
        let end = bytes.iter().take(LINE_BYTES_MAX).position(|byte| *byte == b'\n');
        let taken = end.map_or(bytes.len(), |end| end + 1);
        if self.line.len() + taken > LINE_BYTES_MAX {
            return Err(malformed());
        }
        self.line.extend_from_slice(&bytes[..taken]);
        bytes.advance(taken);
        if end.is_some() { Ok(Some(mem::take(&mut self.line))) } else { Ok(None) }
    }

    fn begin(&mut self, line: Vec<u8>, out: &mut VecDeque<Bytes>) -> S3Result {
        let text = str::from_utf8(&line).ok().and_then(|text| text.strip_suffix("\r\n")).ok_or_else(malformed)?;
        let digits = if self.is_signed { text.split_once(';').ok_or_else(malformed)?.0 } else { text };
        // `s3s` reads at most eight digits, and must find the same size.
        if !digits.bytes().all(|byte| byte.is_ascii_hexdigit()) || self.is_signed && digits.len() > 8 {
            return Err(malformed());
        }
        let size = u64::from_str_radix(digits, 16).map_err(|_| malformed())?;
        if self.is_signed && size > SIGNED_BYTES_MAX {
            return Err(refuse(400, "EntityTooLarge", format!("a signed chunk has at most {SIGNED_BYTES_MAX} bytes")));
        }
        self.unclaimed = self.unclaimed.checked_sub(size).ok_or_else(malformed)?;
        if size == 0 {
            self.state = State::Trailers;
            out.push_back(line.into());
        } else {
            self.state = State::Data { left: size };
            if self.is_signed {
                self.held = line;
            }
        }
        Ok(())
    }
}

fn malformed() -> S3Error {
    refuse(400, "IncompleteBody", "the chunks are malformed, or do not add up to x-amz-decoded-content-length")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::testing::code;

    fn pass(mut chunks: Chunks, body: &str, piece: usize) -> S3Result<String> {
        let mut out = VecDeque::new();
        for piece in body.as_bytes().chunks(piece) {
            chunks.push(Bytes::copy_from_slice(piece), &mut out)?;
        }
        chunks.end()?;
        Ok(String::from_utf8(out.into_iter().flatten().collect()).unwrap())
    }

    #[test]
    fn an_unsigned_chunk_is_cut_into_the_pieces_that_arrive() {
        let passed = pass(Chunks::new(false, 7), "7\r\nabcdefg\r\n0\r\nx:y\r\n\r\n", 4).unwrap();
        assert_eq!(passed, "1\r\na\r\n4\r\nbcde\r\n2\r\nfg\r\n0\r\nx:y\r\n\r\n");
    }

    #[test]
    fn signed_chunks_pass_unchanged_however_they_arrive() {
        let body = "3;s=1\r\na\nc\r\n1;s=2\r\nd\r\n0;s=3\r\n\r\n";
        for piece in 1..=body.len() {
            assert_eq!(pass(Chunks::new(true, 4), body, piece).unwrap(), body);
        }
    }

    #[test]
    fn oversized_and_truncated_chunks_are_refused() {
        assert_eq!(code(pass(Chunks::new(true, u64::MAX), "800001;s=1\r\n", 99)), "EntityTooLarge");
        for body in ["2\r\nab\r\n0\r\n", "1\r\na\r\n", "1\r\nab\r\n0\r\n", "+1\r\na\r\n0\r\n", &"0".repeat(200)] {
            assert_eq!(code(pass(Chunks::new(false, 1), body, 7)), "IncompleteBody", "{body:?}");
        }
    }
}
