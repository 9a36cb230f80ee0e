//! How a client gets its channels. It has an [`Invitation`] from an authenticated connection to the server.
//!
//! 1. The client connects to the invitation's socket. The server answers with one byte, its [`Verdict`].
//! 2. The client sends the first half of the secret, which proves that it was invited.
//! 3. The server sends the second half, with the descriptors of the channels. Any process can bind a socket's name on
//!    another host, so without that proof a stranger could receive the client's writes.

use super::channel::Channel;
use rustix::{
    cmsg_space,
    net::{
        RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags,
        recvmsg, sendmsg,
    },
};
use std::{
    ffi::OsStr,
    io::{self, IoSlice, IoSliceMut},
    mem::MaybeUninit,
    os::{
        fd::{AsFd as _, OwnedFd},
        unix::ffi::OsStrExt as _,
    },
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, Interest},
    net::UnixStream,
};

/// The channels of one client, and so the threads that copy for it at once.
pub(super) const CHANNELS: usize = 4;
/// Each channel has a socket and two ends of a pipe.
const DESCRIPTORS: usize = 3 * CHANNELS;
const HALF_BYTES: usize = 16;

/// Half of a secret.
pub(super) type Half = [u8; HALF_BYTES];

/// Lets one client connect to a [`PipeServer`](crate::PipeServer), once.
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
    Full = 2,
}

/// Why a client cannot use the local path.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PipeError {
    /// The socket does not exist here, or nobody listens on it.
    #[error("this process cannot reach the node's socket: {0}")]
    Unreachable(io::Error),
    /// The server does not trust this process with its memory.
    #[error("this process runs neither as the node's user nor in its fabric.local_group")]
    OtherUser,
    /// The server has as many clients as it takes, or its user has no room for further pipes.
    #[error("the node has reached its limit of pipes")]
    Full,
    /// The other side does not know the secret.
    #[error("the process behind the socket is not the node")]
    Stranger,
    /// A security policy refuses the system call.
    #[error("this process may not call vmsplice: {0}")]
    Forbidden(io::Error),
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
    pub(super) async fn accept(&self) -> Result<Vec<Channel>, PipeError> {
        let mut stream = UnixStream::connect(OsStr::from_bytes(&self.socket)).await.map_err(PipeError::Unreachable)?;
        match stream.read_u8().await? {
            verdict if verdict == Verdict::Welcome as u8 => {}
            verdict if verdict == Verdict::OtherUser as u8 => return Err(PipeError::OtherUser),
            _ => return Err(PipeError::Full),
        }
        let (token, expected) = self.halves();
        stream.write_all(&token).await?;
        let (proof, descriptors) = stream.async_io(Interest::READABLE, || receive_channels(&stream)).await?;
        if proof != expected {
            return Err(PipeError::Stranger);
        }
        let mut descriptors = descriptors.into_iter();
        let channel = |_| Some(Channel::of([descriptors.next()?, descriptors.next()?, descriptors.next()?]));
        // The kernel drops the descriptors that exceed this process's limit of open files.
        let channels = (0..CHANNELS).map(channel).collect::<Option<_>>();
        Ok(channels.ok_or_else(|| io::Error::from_raw_os_error(libc::EMFILE))?)
    }
}

fn receive_channels(stream: &UnixStream) -> io::Result<(Half, Vec<OwnedFd>)> {
    let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(DESCRIPTORS))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let mut proof = Half::default();
    if recvmsg(stream, &mut [IoSliceMut::new(&mut proof)], &mut control, RecvFlags::CMSG_CLOEXEC)?.bytes < HALF_BYTES {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    let mut descriptors = Vec::new();
    for message in control.drain() {
        if let RecvAncillaryMessage::ScmRights(received) = message {
            descriptors.extend(received);
        }
    }
    Ok((proof, descriptors))
}

/// The server's last step. Each channel comes with the socket of the client's side.
pub(super) fn send_channels(stream: &UnixStream, proof: &Half, channels: &[(Channel, OwnedFd)]) -> io::Result<()> {
    let mut descriptors = Vec::new();
    for (channel, socket) in channels {
        descriptors.push(socket.as_fd());
        descriptors.extend(channel.pipe());
    }
    let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(DESCRIPTORS))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    assert!(control.push(SendAncillaryMessage::ScmRights(&descriptors)), "the buffer has room for all channels");
    // The socket's queue is empty, so this does not have to wait.
    sendmsg(stream, &[IoSlice::new(proof)], &mut control, SendFlags::NOSIGNAL)?;
    Ok(())
}
