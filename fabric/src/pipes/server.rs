//! Serves the registered memory of a process's endpoints to invited clients on its host. Each channel has a thread.

use super::{
    channel::{Channel, PIPE_BYTES, Role},
    handshake::{CHANNELS, Half, Invitation, Verdict, send_channels},
    users::{self, UserGroup},
    windows::Windows,
};
use crate::{Endpoint, FabricAddress, backend::raw::Direction};
use parking_lot::Mutex;
use std::{
    collections::{HashMap, VecDeque},
    fmt,
    fs::{self, Permissions},
    io::{self, ErrorKind},
    os::{
        fd::AsFd as _,
        linux::net::SocketAddrExt as _,
        unix::{
            ffi::OsStrExt as _,
            fs::{FileTypeExt as _, PermissionsExt as _},
            net,
        },
    },
    path::Path,
    sync::{Arc, Weak},
    thread,
    time::Duration,
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{UnixListener, UnixStream},
    sync::Semaphore,
    time::{Instant, sleep, timeout},
};

/// The clients' pipes take at most half of what Linux allows one user by default.
const CLIENTS_MAX: usize = (32 << 20) / (CHANNELS * PIPE_BYTES);
/// How long an invitation is valid, and how long a handshake may take.
const HANDSHAKE_MAX: Duration = Duration::from_secs(10);
const INVITATIONS_MAX: usize = 256;
/// The pause after a failure to accept, such as a lack of descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The server of the local path.
pub struct PipeServer {
    listener: net::UnixListener,
    socket: Vec<u8>,
    group: Option<UserGroup>,
    /// The halves of each secret, and when it was issued. The oldest comes first.
    invitations: Mutex<VecDeque<((Half, Half), Instant)>>,
    endpoints: Arc<Endpoints>,
    /// Has a permit for each further client.
    room: Arc<Semaphore>,
}

type Endpoints = Mutex<HashMap<FabricAddress, Weak<Windows>>>;

impl PipeServer {
    /// Listens on an abstract `name`, which only processes in this network namespace can reach.
    ///
    /// # Errors
    /// If the name is in use.
    pub fn at_name(name: &str, group: Option<UserGroup>) -> io::Result<Self> {
        let listener = net::UnixListener::bind_addr(&net::SocketAddr::from_abstract_name(name)?)?;
        Self::new(listener, [&[0], name.as_bytes()].concat(), group)
    }

    /// Listens on the file `path`, in place of a socket that a dead process has left there.
    ///
    /// # Errors
    /// If the file cannot be created, or is in use.
    pub fn at_path(path: &Path, group: Option<UserGroup>) -> io::Result<Self> {
        let path = std::path::absolute(path)?;
        if fs::symlink_metadata(&path).is_ok_and(|file| !file.file_type().is_socket()) {
            return Err(io::Error::new(ErrorKind::AlreadyExists, "it exists, and is not a socket"));
        }
        if net::UnixStream::connect(&path).is_err_and(|it| it.kind() == ErrorKind::ConnectionRefused) {
            fs::remove_file(&path)?;
        }
        let listener = net::UnixListener::bind(&path)?;
        // The credentials of each peer decide, as they do for an abstract name.
        fs::set_permissions(&path, Permissions::from_mode(0o666))?;
        Self::new(listener, path.as_os_str().as_bytes().to_vec(), group)
    }

    fn new(listener: net::UnixListener, socket: Vec<u8>, group: Option<UserGroup>) -> io::Result<Self> {
        listener.set_nonblocking(true)?;
        let room = Arc::new(Semaphore::new(CLIENTS_MAX));
        Ok(Self { listener, socket, group, invitations: Mutex::default(), endpoints: Arc::default(), room })
    }

    /// Tests whether this process can serve the local path.
    ///
    /// # Errors
    /// If it gets no large pipe, or may not call `vmsplice`.
    pub fn check_host() -> io::Result<()> {
        Channel::open()?.0.check_permitted()
    }

    /// Serves the registrations of `endpoint`, until it is closed.
    pub fn add(&self, endpoint: &Endpoint) {
        let mut endpoints = self.endpoints.lock();
        endpoints.retain(|_, windows| windows.strong_count() > 0);
        endpoints.insert(endpoint.address(), Arc::downgrade(endpoint.windows()));
    }

    /// Invites one client. `secret` must be random.
    #[must_use]
    pub fn invite(&self, secret: [u8; 32]) -> Invitation {
        let invitation = Invitation { socket: self.socket.clone(), secret };
        let mut invitations = self.invitations.lock();
        if invitations.len() == INVITATIONS_MAX {
            invitations.pop_front();
        }
        invitations.push_back((invitation.halves(), Instant::now()));
        invitation
    }

    /// Accepts clients until the future is dropped.
    ///
    /// # Errors
    /// If the runtime cannot watch the socket.
    pub async fn run(self: Arc<Self>) -> io::Result<!> {
        let listener = UnixListener::from_std(self.listener.try_clone()?)?;
        loop {
            match listener.accept().await {
                Ok((stream, _)) => {
                    let server = Arc::clone(&self);
                    tokio::spawn(async move {
                        let outcome = timeout(HANDSHAKE_MAX, server.greet(stream)).await;
                        tracing::debug!(?outcome, "a handshake of the local path ended");
                    });
                }
                Err(error) => {
                    tracing::debug!(%error, "failed to accept a client of the local path");
                    sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    /// The server's part of the handshake.
    async fn greet(&self, mut stream: UnixStream) -> io::Result<()> {
        if !users::is_trusted(stream.as_fd(), self.group)? {
            return stream.write_u8(Verdict::OtherUser as u8).await;
        }
        let open =
            |permit| Some((Arc::new(permit), (0..CHANNELS).map(|_| Channel::open().ok()).collect::<Option<_>>()?));
        let Some((permit, channels)): Option<(_, Vec<_>)> =
            Arc::clone(&self.room).try_acquire_owned().ok().and_then(open)
        else {
            return stream.write_u8(Verdict::Full as u8).await;
        };
        stream.write_u8(Verdict::Welcome as u8).await?;
        let mut token = Half::default();
        stream.read_exact(&mut token).await?;
        send_channels(&stream, &self.redeem(token).ok_or(ErrorKind::PermissionDenied)?, &channels)?;
        for (channel, _) in channels {
            let held = (Arc::clone(&self.endpoints), Arc::clone(&permit));
            thread::Builder::new().name("quarry-pipe".to_owned()).spawn(move || {
                let (endpoints, _permit) = held;
                let channel = Arc::new(channel);
                let Err(error) = serve(&channel, &endpoints);
                channel.end();
                tracing::debug!(%error, "a channel of the local path ended");
            })?;
        }
        Ok(())
    }

    /// Uses up the invitation of `token`, and returns the other half of its secret.
    fn redeem(&self, token: Half) -> Option<Half> {
        let mut invitations = self.invitations.lock();
        let position = invitations.iter().position(|((known, _), _)| *known == token)?;
        let ((_, proof), issued) = invitations.remove(position)?;
        (issued.elapsed() < HANDSHAKE_MAX).then_some(proof)
    }
}

impl fmt::Debug for PipeServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PipeServer").field("listener", &self.listener).finish_non_exhaustive()
    }
}

/// Runs the transfers of one channel until one fails. Blocks.
fn serve(channel: &Arc<Channel>, endpoints: &Endpoints) -> io::Result<!> {
    loop {
        let request = channel.next_request()?;
        let windows = endpoints.lock().get(&request.endpoint).and_then(Weak::upgrade);
        windows.ok_or(ErrorKind::AddrNotAvailable)?.admit(channel, &request)?;
        match request.direction {
            // The transfer stays current until the next request, because its last pages may still be in the pipe.
            Direction::Read => channel.pump(Role::Lend)?,
            Direction::Write => {
                channel.pump(Role::Take)?;
                channel.finish()?;
                channel.acknowledge()?;
            }
        }
    }
}
