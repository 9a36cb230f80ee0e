//! Serves the registered memory of a process's endpoints to invited clients on its host.
//!
//! Each client has a thread that waits for its requests, and gets further ones while all of them are copying.

use super::{
    channel::{self, Channel},
    handshake::{Half, Invitation, Verdict},
    messages::{Action, MESSAGE_BYTES_MAX, Outcome, Reply, Request},
    users::{self, UserGroup},
    windows::Windows,
};
use crate::{Endpoint, FabricAddress};
use parking_lot::Mutex;
use std::{
    collections::{HashMap, VecDeque},
    fmt,
    fs::{self, Permissions},
    io::{self, ErrorKind},
    os::{
        fd::{AsFd as _, OwnedFd},
        linux::net::SocketAddrExt as _,
        unix::{
            ffi::OsStrExt as _,
            fs::{FileTypeExt as _, PermissionsExt as _},
            net,
        },
    },
    path::Path,
    sync::{Arc, LazyLock, Weak},
    thread,
    time::Duration,
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{UnixListener, UnixStream},
    time::{Instant, sleep, timeout},
};

/// The most threads that copy for one client.
const THREADS_MAX: usize = 16;
/// How long an invitation is valid, and how long a handshake may take.
const HANDSHAKE_MAX: Duration = Duration::from_secs(10);
const INVITATIONS_MAX: usize = 256;
/// The pause after a failure to accept, such as a lack of descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The server of the local path.
pub struct LocalPathServer {
    listener: net::UnixListener,
    socket: Vec<u8>,
    group: Option<UserGroup>,
    /// The halves of each secret, and when it was issued. The oldest comes first.
    invitations: Mutex<VecDeque<((Half, Half), Instant)>>,
    endpoints: Arc<Endpoints>,
}

type Endpoints = Mutex<HashMap<FabricAddress, Weak<Windows>>>;

impl LocalPathServer {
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
        Ok(Self { listener, socket, group, invitations: Mutex::default(), endpoints: Arc::default() })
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
        stream.write_u8(Verdict::Welcome as u8).await?;
        let mut token = Half::default();
        stream.read_exact(&mut token).await?;
        let proof = self.redeem(token).ok_or(ErrorKind::PermissionDenied)?;
        let (channel, theirs) = Channel::open()?;
        let threads = Mutex::new(Threads { started: 1, busy: 0 });
        Arc::new(Guest { channel: Arc::new(channel), endpoints: Arc::clone(&self.endpoints), threads }).spawn()?;
        channel::send(stream.as_fd(), &proof, &[theirs.as_fd()])
    }

    /// Uses up the invitation of `token`, and returns the other half of its secret.
    fn redeem(&self, token: Half) -> Option<Half> {
        let mut invitations = self.invitations.lock();
        let position = invitations.iter().position(|((known, _), _)| *known == token)?;
        let ((_, proof), issued) = invitations.remove(position)?;
        (issued.elapsed() < HANDSHAKE_MAX).then_some(proof)
    }
}

impl fmt::Debug for LocalPathServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LocalPathServer").field("listener", &self.listener).finish_non_exhaustive()
    }
}

/// An admitted client.
struct Guest {
    channel: Arc<Channel>,
    endpoints: Arc<Endpoints>,
    threads: Mutex<Threads>,
}

struct Threads {
    started: usize,
    busy: usize,
}

impl Guest {
    fn spawn(self: Arc<Self>) -> io::Result<()> {
        let serve = move || {
            let Err(error) = self.serve();
            self.channel.end();
            tracing::debug!(%error, "a channel of the local path ended");
        };
        thread::Builder::new().name("quarry-local".to_owned()).spawn(serve).map(drop)
    }

    /// Answers requests until the channel ends. Blocks.
    fn serve(self: &Arc<Self>) -> io::Result<!> {
        let mut buffer = [0; MESSAGE_BYTES_MAX];
        loop {
            let (message, files) = self.channel.receive(&mut buffer)?;
            let request = Request::decode(message).ok_or(ErrorKind::ConnectionAborted)?;
            self.begin_request();
            let result = self.execute(&request, &files);
            self.threads.lock().busy -= 1;
            let (outcome, file) = result.unwrap_or_else(|error| {
                tracing::debug!(%error, "a request of the local path was refused");
                (Outcome::Refused, None)
            });
            let file = file.as_ref().map(OwnedFd::as_fd);
            self.channel.send(&Reply { id: request.id, outcome }.encode(), file.as_slice())?;
        }
    }

    /// Counts this thread as busy, and starts another if none is left to take the next request.
    fn begin_request(self: &Arc<Self>) {
        static CORES: LazyLock<usize> = LazyLock::new(|| thread::available_parallelism().map_or(1, usize::from));
        let mut threads = self.threads.lock();
        threads.busy += 1;
        let is_needed = threads.busy == threads.started && threads.started < THREADS_MAX.min(*CORES);
        if is_needed && Arc::clone(self).spawn().is_ok() {
            threads.started += 1;
        }
    }

    fn execute(&self, request: &Request, files: &[OwnedFd]) -> io::Result<(Outcome, Option<OwnedFd>)> {
        let windows = self.endpoints.lock().get(&request.endpoint).and_then(Weak::upgrade);
        let windows = windows.ok_or(ErrorKind::AddrNotAvailable)?;
        match &request.action {
            Action::Map => {
                let (place, file) = windows.share(&self.channel, request.key)?;
                Ok((Outcome::Mapped(place), Some(file)))
            }
            Action::Write { address, sources } => {
                windows.admit_write(request.key, *address, files, sources)?.run(&self.channel)?;
                Ok((Outcome::Written, None))
            }
        }
    }
}
