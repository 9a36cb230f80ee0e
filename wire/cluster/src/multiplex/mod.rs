//! Sends small calls over one open stream per node, and as unary calls while there is none.
//!
//! No call waits for a stream to open: the first successful unary call opens it in the background. A node that is down,
//! untrusted or older therefore causes exactly the errors of unary calls. `stream` has the state of one stream.

mod stream;
#[cfg(test)]
mod tests;

use crate::channels::{Link, Unary};
use parking_lot::Mutex;
use prost::Message;
use quarry_proto::{
    multiplex::{self, BODY_BYTES_MAX},
    v1,
};
use std::{
    ops::{Deref, DerefMut},
    sync::Arc,
    time::Duration,
};
use stream::Stream;
use tokio::{runtime::Handle, task::AbortHandle, time::Instant};
use tonic::{Request, Response, Status};

/// The pause after a stream failed to open. Retrying gives an older node a stream soon after its upgrade.
const REOPEN_PAUSE: Duration = Duration::from_secs(5);

/// A generated client whose calls in [`quarry_proto::multiplexed_calls`] use the node's stream. It dereferences to the
/// client for all other calls.
#[derive(Clone, Debug)]
pub struct Multiplexed<C> {
    client: C,
    peer: Arc<Peer>,
    /// Whether a call on the stream enforces its own deadline.
    sets_timer: bool,
}

impl<C> Multiplexed<C> {
    /// Wraps the client that `client` builds on `link`.
    pub fn new(link: Link, client: impl FnOnce(Link) -> C) -> Self {
        Self { peer: Arc::clone(&link.peer), client: client(link), sets_timer: true }
    }

    /// For a caller that drops each call at its deadline. A second timer would cost a system call.
    #[must_use]
    pub fn without_timer(self) -> Self {
        Self { sets_timer: false, ..self }
    }
}

impl<C> Deref for Multiplexed<C> {
    type Target = C;
    fn deref(&self) -> &C {
        &self.client
    }
}

impl<C> DerefMut for Multiplexed<C> {
    fn deref_mut(&mut self) -> &mut C {
        &mut self.client
    }
}

macro_rules! clients {
    ($($field:ident: $module:ident::$service:ident, $client_module:ident::$client:ident {
        $($name:ident $method:ident($request:ident) -> $reply:ident, $is_immediate:literal;)*
    })*) => {
        $(impl Multiplexed<v1::$client_module::$client<Link>> {
            $(
                #[doc = concat!("Calls `", stringify!($name), "`.\n\n# Errors\nThose of the unary call.")]
                pub async fn $method(
                    &mut self,
                    mut request: Request<v1::$request>,
                ) -> Result<Response<v1::$reply>, Status> {
                    let path = concat!("/quarry.v1.", stringify!($service), "/", stringify!($name));
                    if let Some(reply) = self.peer.call(path, &mut request, self.sets_timer).await {
                        return multiplex::decode(reply?).map(Response::new);
                    }
                    // Boxed to keep the rare path out of every caller's future.
                    let reply = Box::pin(self.client.$method(request)).await?;
                    self.peer.open();
                    Ok(reply)
                }
            )*
        })*
    };
}
quarry_proto::multiplexed_calls!(clients);

/// The stream to one node. Dropping it closes the stream.
#[derive(Debug)]
pub(crate) struct Peer {
    channel: Unary,
    /// The runtime of the channel's own tasks. A caller's runtime may be short-lived or not be driven.
    runtime: Handle,
    latest: Mutex<Option<Attempt>>,
}

/// An attempt to open a stream, and the task that then reads it.
#[derive(Debug)]
struct Attempt {
    stream: Arc<Stream>,
    task: AbortHandle,
    began: Instant,
}

impl Drop for Attempt {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Peer {
    pub(crate) fn new(channel: Unary) -> Self {
        Self { channel, runtime: Handle::current(), latest: Mutex::default() }
    }

    /// Returns the encoded reply, or `None` if the call has not run and needs a unary call.
    async fn call<Q: Message>(
        &self,
        path: &str,
        request: &mut Request<Q>,
        sets_timer: bool,
    ) -> Option<Result<bytes::Bytes, Status>> {
        let stream = self.stream_if_open().filter(|_| request.get_ref().encoded_len() <= BODY_BYTES_MAX)?;
        let body = request.get_ref().encode_to_vec();
        stream.call(path, request.metadata_mut(), body.into(), sets_timer).await
    }

    fn stream_if_open(&self) -> Option<Arc<Stream>> {
        self.latest.lock().as_ref().filter(|it| it.stream.is_open()).map(|it| Arc::clone(&it.stream))
    }

    /// Starts to open a stream, unless there is one or an attempt has just failed.
    fn open(&self) {
        let mut latest = self.latest.lock();
        let is_due =
            |it: &Attempt| it.stream.has_ended() || (!it.stream.is_open() && it.began.elapsed() > REOPEN_PAUSE);
        if latest.as_ref().is_none_or(is_due) {
            let stream = Arc::new(Stream::new());
            let task = self.runtime.spawn(Arc::clone(&stream).run(self.channel.clone())).abort_handle();
            *latest = Some(Attempt { stream, task, began: Instant::now() });
        }
    }
}
