//! A *channel* is a pipe for the bytes, and a socket for requests and acknowledgements. It carries one transfer at a
//! time, in either direction.
//!
//! Each side holds both ends of the pipe, so that either can take back the pages that it has lent. A side touches its
//! buffers only under the channel's lock, and never waits for its peer while it holds that lock. [`Channel::end`] thus
//! waits for the copy of at most one pipe's contents.

use crate::{FabricAddress, LocalBuffer, RemoteSpan, address::ADDRESS_BYTES_MAX, backend::raw::Direction};
use bytes::{Buf as _, BufMut as _};
use parking_lot::Mutex;
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    io::Errno,
    net::{self, AddressFamily, RecvFlags, SendFlags, Shutdown, SocketFlags, SocketType},
};
use std::{
    io::{self, ErrorKind},
    os::fd::{AsFd as _, AsRawFd as _, BorrowedFd, OwnedFd},
};

/// Linux lets the pipes of one user hold 64 MiB, and gives further ones only two pages.
pub(super) const PIPE_BYTES: usize = 512 << 10;
/// A channel ends after this long without a sign of its peer. A client's own deadlines are far shorter.
const SILENCE_MAX: Timespec = Timespec { tv_sec: 300, tv_nsec: 0 };
const REQUEST_BYTES_MAX: usize = 1 + 3 * 8 + ADDRESS_BYTES_MAX;

/// One side of a channel.
pub(super) struct Channel {
    socket: OwnedFd,
    reader: OwnedFd,
    writer: OwnedFd,
    state: Mutex<State>,
}

enum State {
    Idle,
    Busy(Transfer),
    Ended,
}

/// This side's part of a transfer.
pub(super) struct Transfer {
    pub(super) buffers: Vec<LocalBuffer>,
    /// On the server, the number of the endpoint that exposes the buffers.
    pub(super) endpoint: Option<u64>,
}

/// What a side does with its buffers.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Lend,
    Take,
}

/// A client's request. The server refuses one by ending the channel.
pub(super) struct Request {
    pub(super) direction: Direction,
    pub(super) endpoint: FabricAddress,
    pub(super) remote: RemoteSpan,
}

impl Channel {
    /// Returns the server's side, and the socket of the client's side.
    pub(super) fn open() -> io::Result<(Self, OwnedFd)> {
        let (ours, theirs) = net::socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        let (reader, writer) = io::pipe()?;
        // SAFETY: the call touches no memory.
        if unsafe { libc::fcntl(writer.as_raw_fd(), libc::F_SETPIPE_SZ, PIPE_BYTES) } < 0 {
            return Err(io::Error::last_os_error());
        }
        Ok((Self::of([ours, reader.into(), writer.into()]), theirs))
    }

    /// Takes a socket, and the reading and the writing end of a pipe.
    pub(super) fn of([socket, reader, writer]: [OwnedFd; 3]) -> Self {
        Self { socket, reader, writer, state: Mutex::new(State::Idle) }
    }

    /// The reading and the writing end.
    pub(super) fn pipe(&self) -> [BorrowedFd<'_>; 2] {
        [self.reader.as_fd(), self.writer.as_fd()]
    }

    /// Fails if this process may not call `vmsplice`, as under the default seccomp profile of Podman and CRI-O.
    pub(super) fn check_permitted(&self) -> io::Result<()> {
        // SAFETY: there are no buffers.
        unsafe { self.splice(Role::Lend, &[]) }.map(drop)
    }

    /// Makes `transfer` the current one, unless the channel has ended.
    pub(super) fn begin(&self, transfer: Transfer) -> io::Result<()> {
        self.enter(State::Busy(transfer))
    }

    /// Releases the buffers of a transfer whose bytes have all left the pipe.
    pub(super) fn finish(&self) -> io::Result<()> {
        self.enter(State::Idle)
    }

    fn enter(&self, next: State) -> io::Result<()> {
        match &mut *self.state.lock() {
            State::Ended => return Err(ended()),
            state => *state = next,
        }
        Ok(())
    }

    /// Ends the channel for both sides. On return, neither can touch this side's buffers any more.
    pub(super) fn end(&self) {
        self.end_locked(&mut self.state.lock());
    }

    /// Like [`end`](Self::end), if the current transfer belongs to `endpoint`.
    pub(super) fn end_if_serving(&self, endpoint: u64) {
        let mut state = self.state.lock();
        if matches!(&*state, State::Busy(transfer) if transfer.endpoint == Some(endpoint)) {
            self.end_locked(&mut state);
        }
    }

    fn end_locked(&self, state: &mut State) {
        if matches!(state, State::Ended) {
            return;
        }
        // One call empties the pipe under the kernel's lock, so the peer can take no byte that follows a discarded one.
        let mut discarded = Vec::<u8>::with_capacity(PIPE_BYTES);
        let target = libc::iovec { iov_base: discarded.as_mut_ptr().cast(), iov_len: PIPE_BYTES };
        // SAFETY: the vector has room for that many bytes. The call fails only if the pipe is empty.
        drop(unsafe { self.splice(Role::Take, &[target]) });
        // This fails only if the peer has done the same.
        let _ = net::shutdown(&self.socket, Shutdown::Both);
        *state = State::Ended;
    }

    /// Lends or takes all bytes of the current transfer. Blocks. The caller has checked the bounds of its buffers.
    pub(super) fn pump(&self, role: Role) -> io::Result<()> {
        let mut done = 0;
        loop {
            {
                let State::Busy(Transfer { buffers, .. }) = &*self.state.lock() else { return Err(ended()) };
                // SAFETY: the ranges lie in the buffers, which the lock keeps alive. No reference points to those of a
                // read, as for an operation on the fabric.
                done += match unsafe { self.splice(role, &remainder(buffers, done)) } {
                    Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => 0,
                    moved => moved?,
                };
                if done == buffers.iter().map(|buffer| buffer.range.len()).sum() {
                    return Ok(());
                }
            }
            let pipe = match role {
                Role::Lend => PollFd::new(&self.writer, PollFlags::OUT),
                Role::Take => PollFd::new(&self.reader, PollFlags::IN),
            };
            // During a transfer, the socket becomes readable only when the channel ends.
            let mut both = [pipe, PollFd::new(&self.socket, PollFlags::IN)];
            wait(&mut both)?;
            if both[0].revents().is_empty() {
                return Err(ended());
            }
        }
    }

    /// Moves as many bytes as the pipe allows, without waiting.
    ///
    /// # Safety
    /// `ranges` are mapped. For [`Role::Take`] they are writable, and no reference points to them.
    unsafe fn splice(&self, role: Role, ranges: &[libc::iovec]) -> io::Result<usize> {
        let end = if role == Role::Lend { &self.writer } else { &self.reader };
        // The flag belongs to this call, whereas the peer could clear `O_NONBLOCK`.
        // SAFETY: the caller guarantees the ranges.
        let moved = unsafe { libc::vmsplice(end.as_raw_fd(), ranges.as_ptr(), ranges.len(), libc::SPLICE_F_NONBLOCK) };
        usize::try_from(moved).map_err(|_| io::Error::last_os_error())
    }

    pub(super) fn request(&self, Request { direction, endpoint, remote }: &Request) -> io::Result<()> {
        let mut message = vec![u8::from(*direction == Direction::Write)];
        [remote.key, remote.address, remote.len].into_iter().for_each(|number| message.put_u64_le(number));
        message.extend(endpoint.as_bytes());
        self.send(&message)
    }

    /// Blocks.
    pub(super) fn next_request(&self) -> io::Result<Request> {
        let mut buffer = [0; REQUEST_BYTES_MAX];
        let mut message = self.receive(&mut buffer)?;
        let direction = if message.try_get_u8()? == 0 { Direction::Read } else { Direction::Write };
        let (key, address, len) = (message.try_get_u64_le()?, message.try_get_u64_le()?, message.try_get_u64_le()?);
        let endpoint = FabricAddress::from_bytes(message).map_err(io::Error::other)?;
        Ok(Request { direction, endpoint, remote: RemoteSpan { address, key, len } })
    }

    /// Tells the client that its write is in the server's memory.
    pub(super) fn acknowledge(&self) -> io::Result<()> {
        self.send(&[0])
    }

    /// Blocks.
    pub(super) fn await_acknowledgement(&self) -> io::Result<()> {
        self.receive(&mut [0]).map(drop)
    }

    fn send(&self, message: &[u8]) -> io::Result<()> {
        net::send(&self.socket, message, SendFlags::DONTWAIT | SendFlags::NOSIGNAL)?;
        Ok(())
    }

    fn receive<'a>(&self, buffer: &'a mut [u8]) -> io::Result<&'a [u8]> {
        wait(&mut [PollFd::new(&self.socket, PollFlags::IN)])?;
        match net::recv(&self.socket, &mut *buffer, RecvFlags::DONTWAIT)? {
            (0, _) => Err(ended()),
            (length, _) => Ok(&buffer[..length]),
        }
    }
}

/// The ranges of `buffers` that follow their first `done` bytes.
fn remainder(buffers: &[LocalBuffer], mut done: usize) -> Vec<libc::iovec> {
    let rest = |LocalBuffer { memory, range, .. }: &LocalBuffer| {
        let skipped = done.min(range.len());
        done -= skipped;
        let start = memory.start().wrapping_add(range.start + skipped);
        libc::iovec { iov_base: start.cast(), iov_len: range.len() - skipped }
    };
    buffers.iter().map(rest).filter(|range| range.iov_len > 0).collect()
}

fn wait(descriptors: &mut [PollFd<'_>]) -> io::Result<()> {
    loop {
        match poll(descriptors, Some(&SILENCE_MAX)) {
            Ok(0) => return Err(ErrorKind::TimedOut.into()),
            Ok(_) => return Ok(()),
            Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
}

pub(super) fn ended() -> io::Error {
    io::Error::new(ErrorKind::ConnectionAborted, "the channel has ended")
}
