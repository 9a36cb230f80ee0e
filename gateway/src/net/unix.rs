//! The Unix socket, and the file descriptors that its clients attach to requests.

use parking_lot::Mutex;
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};
use std::{
    fs::{self, File, Permissions},
    io::{self, ErrorKind, IoSlice, IoSliceMut},
    mem::{self, MaybeUninit},
    os::unix::fs::{FileTypeExt as _, MetadataExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};
use tokio::{
    io::{AsyncRead, AsyncWrite, Interest, ReadBuf},
    net::{UnixListener, UnixSocket, UnixStream},
};

/// A request needs one descriptor. A second one is kept only so that the request is refused.
const FILES_MAX: usize = 2;
const BACKLOG: u32 = 1024;

/// A listener whose file is removed on drop.
pub(super) struct Socket {
    listener: UnixListener,
    path: PathBuf,
    /// The [`identity`] of the file, which the open listener keeps from being reused.
    file: (u64, u64),
}

impl Socket {
    /// Replaces the socket of a process that has died, and nothing else.
    pub(super) async fn bind(path: &Path, mode: u32) -> io::Result<Self> {
        if fs::symlink_metadata(path).is_ok_and(|found| found.file_type().is_socket())
            && UnixStream::connect(path).await.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
        {
            fs::remove_file(path)?;
        }
        let socket = UnixSocket::new_stream()?;
        socket.bind(path)?;
        // No client can connect before the mode is set.
        fs::set_permissions(path, Permissions::from_mode(mode))?;
        Ok(Self { listener: socket.listen(BACKLOG)?, path: path.to_owned(), file: identity(path)? })
    }

    pub(super) async fn accept(&self) -> io::Result<UnixStream> {
        Ok(self.listener.accept().await?.0)
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        // A successor may have put its own socket there.
        if identity(&self.path).is_ok_and(|found| found == self.file) {
            // If this fails, the next start replaces the file.
            let _: io::Result<()> = fs::remove_file(&self.path);
        }
    }
}

/// The device and inode of a file.
fn identity(path: &Path) -> io::Result<(u64, u64)> {
    fs::symlink_metadata(path).map(|found| (found.dev(), found.ino()))
}

/// The files that have arrived on a connection since its last request began.
#[derive(Clone, Default)]
pub(super) struct Passed(Arc<Mutex<Vec<File>>>);

impl Passed {
    pub(super) fn take(&self) -> Vec<File> {
        mem::take(&mut *self.0.lock())
    }
}

/// A connection that keeps the descriptors which a plain read would discard.
pub(super) struct PassingStream {
    stream: UnixStream,
    passed: Passed,
}

impl PassingStream {
    pub(super) const fn new(stream: UnixStream, passed: Passed) -> Self {
        Self { stream, passed }
    }

    fn receive(&self, into: &mut [u8]) -> io::Result<usize> {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(FILES_MAX))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let received = recvmsg(&self.stream, &mut [IoSliceMut::new(into)], &mut control, RecvFlags::CMSG_CLOEXEC)?;
        for message in control.drain() {
            if let RecvAncillaryMessage::ScmRights(descriptors) = message {
                let mut files = self.passed.0.lock();
                files.extend(descriptors.map(File::from));
                files.truncate(FILES_MAX);
            }
        }
        Ok(received.bytes)
    }
}

impl AsyncRead for PassingStream {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        loop {
            ready!(self.stream.poll_read_ready(context))?;
            match self.stream.try_io(Interest::READABLE, || self.receive(into.initialize_unfilled())) {
                Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
                result => return Poll::Ready(result.map(|bytes| into.advance(bytes))),
            }
        }
    }
}

impl AsyncWrite for PassingStream {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_stop_removes_its_own_socket_but_not_that_of_a_successor() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("socket");
        let first = Socket::bind(&path, 0o600).await.unwrap();
        fs::remove_file(&path).unwrap();
        let second = Socket::bind(&path, 0o600).await.unwrap();
        drop(first);
        assert!(path.exists());
        drop(second);
        assert!(!path.exists());
    }

    #[tokio::test]
    async fn a_socket_replaces_neither_a_file_nor_a_live_socket() {
        let folder = tempfile::tempdir().unwrap();
        let (path, file) = (folder.path().join("socket"), folder.path().join("file"));
        fs::write(&file, "kept").unwrap();
        assert!(Socket::bind(&file, 0o600).await.is_err());
        assert_eq!(fs::read(&file).unwrap(), b"kept");
        let _socket = Socket::bind(&path, 0o640).await.unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o640);
        assert!(Socket::bind(&path, 0o600).await.is_err());
    }
}
