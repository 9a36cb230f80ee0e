//! Lets the kernel end the connections of a host that has vanished.
//!
//! HTTP/2 pings do not suffice: clients send none, and a server cannot say goodbye through a full send buffer.

use rustix::net::sockopt;
use std::{io, os::fd::AsFd, time::Duration};

/// The kernel ends a connection whose peer's host has acknowledged neither data nor keepalive probes for this long.
/// TCP's backoff resumes up to 60 s after a cut of 30 s began, so that such a cut ends none. The fabric uses the same times.
const SILENCE_MAX_MS: u32 = 90_000;
const PROBE_AFTER: Duration = Duration::from_secs(30);
const PROBE_INTERVAL: Duration = Duration::from_secs(10);

/// Accepted sockets inherit this from their listener.
pub(crate) fn detect_silence(socket: impl AsFd) -> io::Result<()> {
    sockopt::set_tcp_user_timeout(&socket, SILENCE_MAX_MS)?;
    sockopt::set_tcp_keepidle(&socket, PROBE_AFTER)?;
    sockopt::set_tcp_keepintvl(&socket, PROBE_INTERVAL)?;
    Ok(sockopt::set_socket_keepalive(&socket, true)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Expect, Trust, listen, stream::Inner};

    #[tokio::test]
    async fn accepted_and_dialled_connections_detect_a_silent_host() {
        let listener = listen(([127, 0, 0, 1], 0).into()).unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let dialled = Trust::off().connector(Expect::META).connect(&address).await.unwrap();
        let Inner::Plain { socket: dialled, .. } = dialled.inner else { panic!("TLS is off") };
        for socket in [dialled, listener.accept().await.unwrap().0] {
            assert!(sockopt::socket_keepalive(&socket).unwrap());
            assert_eq!(sockopt::tcp_keepidle(&socket).unwrap(), PROBE_AFTER);
            assert_eq!(sockopt::tcp_user_timeout(&socket).unwrap(), SILENCE_MAX_MS);
        }
    }
}
