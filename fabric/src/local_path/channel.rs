//! A *channel* is the socket between one client and the server. It carries requests, replies and descriptors.
//!
//! Its end has a meaning for the client: the server writes nothing more for it, and its mappings are void.

use parking_lot::RwLock;
use rustix::{
    cmsg_space,
    event::{PollFd, PollFlags, Timespec, poll},
    io::retry_on_intr,
    net::{
        self, AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
        SendAncillaryMessage, SendFlags, Shutdown, SocketFlags, SocketType,
    },
};
use std::{
    io::{self, ErrorKind, IoSlice, IoSliceMut},
    mem::MaybeUninit,
    os::fd::{AsFd as _, BorrowedFd, OwnedFd},
};

/// The most descriptors in one message: those of a header and of a payload.
pub(super) const DESCRIPTORS_MAX: usize = 2;

/// One side of a channel.
pub(super) struct Channel {
    socket: OwnedFd,
    /// Whether this side has ended the channel.
    has_ended: RwLock<bool>,
}

impl Channel {
    /// Returns the server's side, and the socket of the client's side.
    pub(super) fn open() -> io::Result<(Self, OwnedFd)> {
        let (ours, theirs) = net::socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        Ok((Self::of(ours), theirs))
    }

    pub(super) fn of(socket: OwnedFd) -> Self {
        Self { socket, has_ended: RwLock::new(false) }
    }

    /// Runs `step` unless this side has ended the channel. The end waits for it.
    pub(super) fn while_open<T>(&self, step: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        let has_ended = self.has_ended.read();
        if *has_ended { Err(ErrorKind::ConnectionAborted.into()) } else { step() }
    }

    /// Ends the channel for both sides.
    pub(super) fn end(&self) {
        *self.has_ended.write() = true;
        // This fails only if the peer has done the same.
        let _ = net::shutdown(&self.socket, Shutdown::Both);
    }

    /// Asks the kernel whether both sides are still there.
    pub(super) fn is_connected(&self) -> bool {
        let mut socket = [PollFd::new(&self.socket, PollFlags::RDHUP)];
        retry_on_intr(|| poll(&mut socket, Some(&Timespec { tv_sec: 0, tv_nsec: 0 }))) == Ok(0)
    }

    /// Never waits. After an error, the peer has got nothing.
    pub(super) fn send(&self, message: &[u8], descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
        send(self.socket.as_fd(), message, descriptors)
    }

    /// Blocks. The message is empty once the channel has ended.
    pub(super) fn receive<'a>(&self, buffer: &'a mut [u8]) -> io::Result<(&'a [u8], Vec<OwnedFd>)> {
        match receive(self.socket.as_fd(), buffer) {
            Ok((length, descriptors)) => Ok((&buffer[..length], descriptors)),
            // The peer has closed its socket with messages unread.
            Err(error) if error.kind() == ErrorKind::ConnectionReset => Ok((&[], Vec::new())),
            Err(error) => Err(error),
        }
    }
}

pub(super) fn send(socket: BorrowedFd<'_>, message: &[u8], descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(DESCRIPTORS_MAX))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !descriptors.is_empty() && !control.push(SendAncillaryMessage::ScmRights(descriptors)) {
        return Err(ErrorKind::InvalidInput.into());
    }
    net::sendmsg(socket, &[IoSlice::new(message)], &mut control, SendFlags::DONTWAIT | SendFlags::NOSIGNAL)?;
    Ok(())
}

/// The kernel drops the descriptors that exceed this process's limit of open files.
pub(super) fn receive(socket: BorrowedFd<'_>, buffer: &mut [u8]) -> io::Result<(usize, Vec<OwnedFd>)> {
    let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(DESCRIPTORS_MAX))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let mut parts = [IoSliceMut::new(buffer)];
    let length = retry_on_intr(|| net::recvmsg(socket, &mut parts, &mut control, RecvFlags::CMSG_CLOEXEC))?.bytes;
    let mut descriptors = Vec::new();
    for message in control.drain() {
        if let RecvAncillaryMessage::ScmRights(received) = message {
            descriptors.extend(received);
        }
    }
    Ok((length, descriptors))
}
