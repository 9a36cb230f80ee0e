//! Sends the Rust client's log events to `quarry_store._core.logs`, through a socket that never blocks the sender.
//!
//! A datagram is `level ‖ " " ‖ events dropped before it ‖ " " ‖ text`, with Python's number of the level. Nothing here
//! takes the GIL or a lock that a fork could copy.

use crate::failure::Exception;
use pyo3::prelude::*;
use rustix::net::{AddressFamily, SendFlags, SocketFlags, SocketType, send, socketpair};
use std::{
    io,
    os::fd::{BorrowedFd, IntoRawFd as _, RawFd},
    sync::atomic::{AtomicI32, AtomicU64, Ordering},
};
use tracing::{Level, Metadata, level_filters::LevelFilter};
use tracing_subscriber::{
    filter::{Targets, filter_fn},
    fmt::{self, MakeWriter},
    prelude::*,
};

/// Longer events are cut.
const TEXT_BYTES_MAX: usize = 8 << 10;

/// The sending end in this process. It is never closed.
static SOCKET: AtomicI32 = AtomicI32::new(-1);
static DROPPED: AtomicU64 = AtomicU64::new(0);

/// Opens this process's socket. Returns its receiving end, and the lowest level that `filter` admits.
///
/// A bare level applies to Quarry's own crates. The first filter stays in effect, also in a forked child.
#[pyfunction]
pub(crate) fn open_log(filter: &str) -> PyResult<(RawFd, u8)> {
    let targets = match filter.parse::<LevelFilter>() {
        Ok(level) => Targets::new().with_default(level.min(LevelFilter::WARN)).with_target("quarry", level),
        Err(_) => filter.parse().map_err(Exception::invalid)?,
    };
    let levels = targets.iter().map(|(_, level)| level).chain(targets.default_level());
    let most_verbose = levels.max().unwrap_or(LevelFilter::OFF);
    let (sender, receiver) =
        socketpair(AddressFamily::UNIX, SocketType::DGRAM, SocketFlags::CLOEXEC, None).map_err(io::Error::from)?;
    SOCKET.store(sender.into_raw_fd(), Ordering::Release);
    // Spans cost time on every call, so only those who debug get them.
    let is_wanted = move |it: &Metadata<'_>| {
        targets.would_enable(it.target(), it.level()) && (it.is_event() || most_verbose >= LevelFilter::DEBUG)
    };
    let lines = fmt::layer().without_time().with_level(false).with_ansi(false).with_writer(Socket);
    let subscriber =
        tracing_subscriber::registry().with(lines).with(filter_fn(is_wanted).with_max_level_hint(most_verbose));
    let _: Result<(), _> = tracing::subscriber::set_global_default(subscriber);
    Ok((receiver.into_raw_fd(), number(most_verbose.into_level().unwrap_or(Level::ERROR))))
}

const fn number(level: Level) -> u8 {
    match level {
        Level::ERROR => 40,
        Level::WARN => 30,
        Level::INFO => 20,
        Level::DEBUG => 10,
        Level::TRACE => 5,
    }
}

struct Socket;

impl MakeWriter<'_> for Socket {
    type Writer = Event;

    fn make_writer(&self) -> Event {
        Event(Level::ERROR)
    }

    fn make_writer_for(&self, metadata: &Metadata<'_>) -> Event {
        Event(*metadata.level())
    }
}

/// The formatter writes each event in one call.
struct Event(Level);

impl io::Write for Event {
    fn write(&mut self, text: &[u8]) -> io::Result<usize> {
        let dropped = DROPPED.swap(0, Ordering::Relaxed);
        let mut datagram = format!("{} {dropped} ", number(self.0)).into_bytes();
        datagram.extend_from_slice(&text[..text.len().min(TEXT_BYTES_MAX)]);
        // SAFETY: the descriptor was stored before the subscriber was installed, and is never closed.
        let socket = unsafe { BorrowedFd::borrow_raw(SOCKET.load(Ordering::Acquire)) };
        if send(socket, &datagram, SendFlags::DONTWAIT | SendFlags::NOSIGNAL).is_err() {
            DROPPED.fetch_add(dropped + 1, Ordering::Relaxed);
        }
        Ok(text.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
