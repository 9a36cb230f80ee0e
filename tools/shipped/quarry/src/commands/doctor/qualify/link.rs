//! The control connection between the two hosts of `quarry qualify`, with one line of JSON per message. The host that
//! runs the checks sends requests to the *target*, which offers memory over the fabric.

use crate::commands::doctor::finding::State;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::time::Duration;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::TcpStream,
    time::timeout,
};

/// The size of the target's memory.
pub(super) const MEMORY_BYTES: usize = 16 << 20;
const MESSAGE_BYTES_MAX: u64 = 64 << 10;

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) enum Request {
    /// Answered by a [`Host`].
    Describe,
    /// Clears the memory and offers it on a new endpoint. Answered by [`Keys`].
    Open,
    /// Closes the endpoint, and clears the memory at once.
    Fence,
    /// Replaces the keys on the open endpoint. Answered by [`Keys`].
    Rotate,
    /// Answered by the CRC-32C of the memory.
    Sum,
    End,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Host {
    pub(super) provider: String,
    pub(super) findings: Vec<(State, String, Option<String>)>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Keys {
    pub(super) address: Vec<u8>,
    pub(super) base: u64,
    pub(super) read: u64,
    pub(super) write: u64,
}

pub(super) struct Link {
    stream: BufReader<TcpStream>,
    limit: Duration,
}

impl Link {
    pub(super) fn new(stream: TcpStream, limit: Duration) -> Self {
        // A delayed request would only make the checks slower.
        drop(stream.set_nodelay(true));
        Self { stream: BufReader::new(stream), limit }
    }

    pub(super) async fn call<T: DeserializeOwned>(&mut self, request: Request) -> Result<T, String> {
        self.send(&request).await?;
        self.receive::<Result<T, String>>().await?.map_err(|why| format!("on the other host: {}", printable(&why)))
    }

    pub(super) async fn send(&mut self, message: &impl Serialize) -> Result<(), String> {
        let line = serde_json::to_string(message).map_err(|error| error.to_string())? + "\n";
        let sent = timeout(self.limit, self.stream.write_all(line.as_bytes())).await;
        sent.unwrap_or_else(|elapsed| Err(elapsed.into()))
            .map_err(|error| format!("sending to the other host: {error}"))
    }

    pub(super) async fn receive<T: DeserializeOwned>(&mut self) -> Result<T, String> {
        let mut line = Vec::new();
        let read = timeout(self.limit, (&mut self.stream).take(MESSAGE_BYTES_MAX).read_until(b'\n', &mut line)).await;
        match read.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok(0) => Err("the other host has closed the connection".to_owned()),
            Ok(_) => serde_json::from_slice(&line)
                .map_err(|_| "the other host runs no quarry qualify of this version".to_owned()),
            Err(error) => Err(format!("waiting for the other host: {error}")),
        }
    }
}

/// A text of the other host, without control characters.
pub(super) fn printable(text: &str) -> String {
    text.replace(char::is_control, " ")
}
