//! Reads and writes the memory of one server through its channels. Each transfer runs on a blocking thread.
//!
//! Unlike an operation on the fabric, a transfer ends with its future: once that is dropped, nothing touches its buffers.
//! A transfer that fails or is dropped *breaks* the client, which then refuses new ones. The error says nothing about
//! the server, so the caller repeats the transfer on the fabric.

use super::{
    channel::{Channel, Request, Role, Transfer, ended},
    handshake::{Invitation, PipeError},
};
use crate::{FabricAddress, LocalBuffer, Memory, Pieces, RemoteSpan, backend::raw::Direction};
use bytes::Bytes;
use parking_lot::Mutex;
use std::{
    collections::VecDeque,
    fmt,
    io::{self, ErrorKind},
    sync::Arc,
};
use tokio::{sync::Semaphore, task::spawn_blocking};

/// A client's local path to one server.
pub struct PipeClient {
    /// They take turns, so that none falls silent while the client is in use.
    idle: Mutex<VecDeque<Arc<Channel>>>,
    /// Has a permit for each idle channel. Closed once the client is broken.
    turns: Semaphore,
}

/// A channel in use. Unless its transfer has succeeded, dropping this ends the channel and breaks the client.
struct Turn<'a> {
    client: &'a PipeClient,
    channel: Arc<Channel>,
    has_succeeded: bool,
}

impl PipeClient {
    /// Connects to the server that issued `invitation`. The caller sets the deadline.
    ///
    /// # Errors
    /// See [`PipeError`].
    pub async fn connect(invitation: &Invitation) -> Result<Self, PipeError> {
        let channels = invitation.accept().await?;
        channels[0].check_permitted().map_err(PipeError::Forbidden)?;
        let turns = Semaphore::new(channels.len());
        Ok(Self { idle: Mutex::new(channels.into_iter().map(Arc::new).collect()), turns })
    }

    /// Whether a transfer has failed or was dropped.
    #[must_use]
    pub fn is_broken(&self) -> bool {
        self.turns.is_closed()
    }

    /// Like [`Endpoint::read`](crate::Endpoint::read), from the server's endpoint `peer`. The caller sets the deadline.
    ///
    /// # Errors
    /// If the server refuses the read or ends it, or the client is broken.
    pub async fn read(&self, peer: &FabricAddress, local: &Pieces<LocalBuffer>, remote: RemoteSpan) -> io::Result<()> {
        let request = Request { direction: Direction::Read, endpoint: peer.clone(), remote };
        self.transfer(request, local.iter().cloned().collect()).await
    }

    /// Writes `head` and then `payload` to the server's endpoint `peer`. On success they are in the server's memory. The
    /// caller sets the deadline.
    ///
    /// # Errors
    /// If the server refuses the write or ends it, or the client is broken.
    pub async fn write(
        &self,
        peer: &FabricAddress,
        head: Option<&Pieces<LocalBuffer>>,
        payload: Option<&Bytes>,
        remote: RemoteSpan,
    ) -> io::Result<()> {
        // SAFETY: the memory becomes the source of this write, and of nothing else.
        let body = payload.and_then(|payload| unsafe { Memory::source(payload) });
        let body = body.map(|memory| LocalBuffer::new(&memory, 0..memory.len()));
        let buffers = head.into_iter().flat_map(Pieces::iter).cloned().chain(body).collect();
        self.transfer(Request { direction: Direction::Write, endpoint: peer.clone(), remote }, buffers).await
    }

    async fn transfer(&self, request: Request, buffers: Vec<LocalBuffer>) -> io::Result<()> {
        let is_inside =
            |LocalBuffer { memory, range, .. }: &LocalBuffer| range.start <= range.end && range.end <= memory.len();
        let bytes: u64 = buffers.iter().map(|buffer| buffer.range.len() as u64).sum();
        if !buffers.iter().all(is_inside) || bytes != request.remote.len {
            return Err(ErrorKind::InvalidInput.into());
        }
        let _permit = self.turns.acquire().await.map_err(|_| ended())?;
        let channel = self.idle.lock().pop_front().expect("each permit has a channel");
        let mut turn = Turn { client: self, channel: Arc::clone(&channel), has_succeeded: false };
        channel.begin(Transfer { buffers, endpoint: None })?;
        // The server's thread wakes while ours does.
        channel.request(&request)?;
        let pump = move || match request.direction {
            Direction::Read => channel.pump(Role::Take),
            Direction::Write => channel.pump(Role::Lend).and_then(|()| channel.await_acknowledgement()),
        };
        spawn_blocking(pump).await??;
        turn.channel.finish()?;
        turn.has_succeeded = true;
        Ok(())
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        if self.has_succeeded {
            self.client.idle.lock().push_back(Arc::clone(&self.channel));
        } else {
            self.client.turns.close();
            self.channel.end();
        }
    }
}

impl fmt::Debug for PipeClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PipeClient").field("is_broken", &self.is_broken()).finish_non_exhaustive()
    }
}
