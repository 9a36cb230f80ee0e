//! Sets the options of an endpoint's TCP sockets.
//!
//! libfabric hides its sockets. `net` and `tcp` watch them with an epoll instance below the queue's descriptor, and
//! `/proc` lists what an instance watches. Accepted sockets inherit the listener's options.

use crate::{CongestionControl, Provider};
use rustix::net::sockopt;
use std::{
    fs,
    net::IpAddr,
    os::fd::{BorrowedFd, RawFd},
    time::Duration,
};

/// The queue's epoll instance watches the provider's, which watches the sockets.
const EPOLL_DEPTH: u32 = 2;

/// The kernel ends a connection whose peer's host has acknowledged neither data nor keepalive probes for this long.
/// TCP's backoff resumes up to 60 s after a cut of 30 s began, so that such a cut ends none. gRPC uses the same times.
const SILENCE_MAX_MS: u32 = 90_000;
const PROBE_AFTER: Duration = Duration::from_secs(30);
const PROBE_INTERVAL: Duration = Duration::from_secs(10);

/// The options of all sockets of one endpoint.
pub(super) struct SocketOptions {
    /// `None` keeps the host's default.
    congestion_control: Option<CongestionControl>,
}

impl SocketOptions {
    /// Sets the options on the listener of a new endpoint. `None` if the endpoint has no sockets that `/proc` shows.
    pub(super) fn set_on_listener(provider: &Provider, bind: IpAddr, queue: RawFd) -> Option<Self> {
        if provider.is_card() {
            return None;
        }
        let chosen = provider.congestion_control().cloned();
        let congestion_control =
            if chosen.is_none() && bind.is_loopback() { CongestionControl::for_loopback() } else { chosen };
        let options = Self { congestion_control };
        if options.set(queue) > 0 {
            return Some(options);
        }
        if provider.congestion_control().is_some() {
            tracing::warn!("an endpoint keeps the host's congestion control: /proc does not show its sockets");
        }
        None
    }

    /// Sets the options on the TCP sockets below a queue's descriptor that lack them. Returns how many those were.
    pub(super) fn set(&self, queue: RawFd) -> usize {
        let mut count = 0;
        for descriptor in watched(queue, EPOLL_DEPTH) {
            // SAFETY: the borrow only passes the number to system calls. If libfabric has just closed the socket and
            // its number is reused, they fail or change only these options of another socket of this process.
            let socket = unsafe { BorrowedFd::borrow_raw(descriptor) };
            if sockopt::tcp_user_timeout(socket).is_ok_and(|found| found != SILENCE_MAX_MS) {
                // A socket that refuses an option still works.
                let _: rustix::io::Result<()> = detect_silence(socket);
                if let Some(algorithm) = &self.congestion_control {
                    drop(algorithm.set(descriptor));
                }
                count += 1;
            }
        }
        count
    }
}

/// The host answers the probes, so an idle connection to a frozen process stays open.
fn detect_silence(socket: BorrowedFd<'_>) -> rustix::io::Result<()> {
    sockopt::set_tcp_user_timeout(socket, SILENCE_MAX_MS)?;
    sockopt::set_tcp_keepidle(socket, PROBE_AFTER)?;
    sockopt::set_tcp_keepintvl(socket, PROBE_INTERVAL)?;
    sockopt::set_socket_keepalive(socket, true)
}

/// The descriptors that `epoll` watches, through up to `depth` levels. Empty for any other kind of descriptor.
fn watched(epoll: RawFd, depth: u32) -> Vec<RawFd> {
    if depth == 0 {
        return Vec::new();
    }
    let info = fs::read_to_string(format!("/proc/self/fdinfo/{epoll}")).unwrap_or_default();
    let target = |line: &str| line.strip_prefix("tfd:")?.split_whitespace().next()?.parse::<RawFd>().ok();
    info.lines().filter_map(target).flat_map(|it| watched(it, depth - 1).into_iter().chain([it])).collect()
}

/// For each TCP socket below a queue's descriptor: its algorithm, and whether it detects a silent host.
#[cfg(test)]
pub(super) fn in_use(queue: RawFd) -> Vec<(String, bool)> {
    let options = |descriptor| {
        // SAFETY: the test keeps the endpoint and its connections open.
        let socket = unsafe { BorrowedFd::borrow_raw(descriptor) };
        let detects_silence = sockopt::socket_keepalive(socket).ok()?
            && sockopt::tcp_keepidle(socket).ok()? == PROBE_AFTER
            && sockopt::tcp_user_timeout(socket).ok()? == SILENCE_MAX_MS;
        Some((sockopt::tcp_congestion(socket).ok()?, detects_silence))
    };
    watched(queue, EPOLL_DEPTH).into_iter().filter_map(options).collect()
}
