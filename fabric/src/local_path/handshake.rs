//! How a client gets its channel. It has an [`Invitation`] from an authenticated connection to the server.
//!
//! 1. The client connects to the invitation's socket. The server answers with one byte, its [`Verdict`].
//! 2. The client sends the first half of the secret, which proves that it was invited.
//! 3. The server sends the second half, with the descriptor of the channel. Any process can bind a socket's name on
//!    another host, so without that proof a stranger could receive the client's writes.

use super::channel::{self, Channel};
use std::{
    ffi::OsStr,
    io,
    os::{fd::AsFd as _, unix::ffi::OsStrExt as _},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, Interest},
    net::UnixStream,
};

const HALF_BYTES: usize = 16;

/// Half of a secret.
pub(super) type Half = [u8; HALF_BYTES];

/// Lets one client connect to a [`LocalPathServer`](crate::LocalPathServer), once.
pub struct Invitation {
    /// The path of the server's socket. An abstract name begins with a zero byte.
    pub socket: Vec<u8>,
    /// Random bytes that only the server and this client know.
    pub secret: [u8; 2 * HALF_BYTES],
}

/// The server's first answer.
#[derive(Clone, Copy)]
pub(super) enum Verdict {
    Welcome = 0,
    OtherUser = 1,
}

/// Why a client cannot use the local path.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LocalPathError {
    /// The socket does not exist here, or nobody listens on it.
    #[error("this process cannot reach the node's socket: {0}")]
    Unreachable(io::Error),
    /// The server does not trust this process with its memory.
    #[error("this process runs neither as the node's user nor in its fabric.local_group")]
    OtherUser,
    /// The other side does not know the secret.
    #[error("the process behind the socket is not the node")]
    Stranger,
    /// The connection broke.
    #[error("the handshake failed: {0}")]
    Handshake(#[from] io::Error),
}

impl Invitation {
    /// What the client sends, and what the server replies.
    pub(super) fn halves(&self) -> (Half, Half) {
        let halves = self.secret.as_chunks().0;
        (halves[0], halves[1])
    }

    /// The client's part.
    pub(super) async fn accept(&self) -> Result<Channel, LocalPathError> {
        let stream = UnixStream::connect(OsStr::from_bytes(&self.socket)).await;
        let mut stream = stream.map_err(LocalPathError::Unreachable)?;
        if stream.read_u8().await? != Verdict::Welcome as u8 {
            return Err(LocalPathError::OtherUser);
        }
        let (token, expected) = self.halves();
        stream.write_all(&token).await?;
        let mut proof = Half::default();
        let receive = || channel::receive(stream.as_fd(), &mut proof);
        let (length, mut descriptors) = stream.async_io(Interest::READABLE, receive).await?;
        if length < HALF_BYTES {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
        if proof != expected {
            return Err(LocalPathError::Stranger);
        }
        Ok(Channel::of(descriptors.pop().ok_or_else(|| io::Error::from_raw_os_error(libc::EMFILE))?))
    }
}
