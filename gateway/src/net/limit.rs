//! Limits the open connections of one listener. `listeners` takes a permit for each connection that it accepts.

use crate::metrics::{CONNECTIONS, CONNECTIONS_REFUSED};
use metrics::{Gauge, counter, gauge};
use rustix::net::SendFlags;
use std::{os::fd::AsFd, sync::Arc};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

const OVERLOADED: &[u8] = b"HTTP/1.1 503 Service Unavailable\r\nconnection: close\r\nretry-after: 1\r\n\
    x-quarry-error: SlowDown\r\ncontent-length: 75\r\n\r\n\
    <Error><Code>SlowDown</Code><Message>too many connections</Message></Error>";

/// Replies without waiting: the socket's buffer is empty.
pub(super) fn reply_overloaded(stream: impl AsFd) {
    let _: rustix::io::Result<usize> = rustix::net::send(stream, OVERLOADED, SendFlags::NOSIGNAL);
}

/// The connections that one listener may still accept.
pub(super) struct ConnectionLimit {
    listener: &'static str,
    free: Arc<Semaphore>,
}

pub(super) struct ConnectionPermit {
    _permit: OwnedSemaphorePermit,
    open: Gauge,
}

impl ConnectionLimit {
    pub(super) fn new(listener: &'static str, count: usize) -> Self {
        Self { listener, free: Arc::new(Semaphore::new(count.min(Semaphore::MAX_PERMITS))) }
    }

    pub(super) fn take(&self) -> Option<ConnectionPermit> {
        let Ok(permit) = Arc::clone(&self.free).try_acquire_owned() else {
            counter!(CONNECTIONS_REFUSED, "listener" => self.listener).increment(1);
            return None;
        };
        let open = gauge!(CONNECTIONS, "listener" => self.listener);
        open.increment(1.0);
        Some(ConnectionPermit { _permit: permit, open })
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.open.decrement(1.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reply_to_an_excess_connection_states_its_length() {
        let (head, body) = str::from_utf8(OVERLOADED).unwrap().split_once("\r\n\r\n").unwrap();
        assert!(head.ends_with(&format!("content-length: {}", body.len())), "{}", body.len());
    }
}
