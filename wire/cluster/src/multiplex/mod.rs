//! Sends small calls over one open stream per node, and as unary calls while there is none.
//!
//! No call waits for a stream to open: the first successful unary call opens it in the background. A node that is down
//! or untrusted therefore causes exactly the errors of unary calls. `stream` has the state of one stream.

mod stream;
#[cfg(test)]
mod tests;

use bytes::Bytes;
use parking_lot::Mutex;
use quarry_proto::{
    multiplex::{BODY_BYTES_MAX, Route},
    protocol::Announce,
    rpc::Encoded,
};
use std::{sync::Arc, time::Duration};
use stream::Stream;
use tokio::{runtime::Handle, task::AbortHandle, time::Instant};
use tonic::{Status, service::interceptor::InterceptedService, transport::Channel};

/// The pause after a stream failed to open.
const REOPEN_PAUSE: Duration = Duration::from_secs(5);

/// The stream to one node. Dropping it closes the stream.
#[derive(Debug)]
pub(crate) struct Peer {
    channel: Channel,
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
    pub(crate) fn new(channel: Channel) -> Self {
        Self { channel, runtime: Handle::current(), latest: Mutex::default() }
    }

    /// Sends `call` once. With `sets_timer`, a call on the stream enforces its own deadline, as a unary call does.
    pub(crate) async fn call(&self, call: &Encoded, deadline: Instant, sets_timer: bool) -> Result<Bytes, Status> {
        // Only the methods that have a `Route` may travel on a stream.
        if Route::at(call.path()).is_none() {
            return call.send(self.channel.clone(), Some(deadline)).await;
        }
        let (mut headers, _, body) = call.request(Some(deadline)).into_parts();
        if let Some(stream) = self.stream_if_open()
            && body.len() <= BODY_BYTES_MAX
            && let Some(reply) = stream.call(call.path(), &mut headers, body, sets_timer).await
        {
            return reply;
        }
        // No stream is open, the request is too large for it, or the stream has returned the call without running it.
        let reply = call.send(self.channel.clone(), Some(deadline)).await?;
        self.open();
        Ok(reply)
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
            let channel = InterceptedService::new(self.channel.clone(), Announce);
            let task = self.runtime.spawn(Arc::clone(&stream).run(channel)).abort_handle();
            *latest = Some(Attempt { stream, task, began: Instant::now() });
        }
    }
}
