//! Send and receive queue lengths of TCP sockets, read from `/proc`.

use std::{collections::BTreeSet, fs, path::PathBuf};

/// A connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Socket {
    /// The local port.
    pub port: u16,
    /// Bytes that were sent and not acknowledged by the other end.
    pub unacknowledged: u64,
    /// Bytes received but not yet read.
    pub unread: u64,
    inode: u64,
}

/// The state code of listening sockets. Their queues count connections, not bytes.
const LISTEN: &str = "0A";

/// All IPv4 connections in this network namespace.
///
/// # Panics
/// If `/proc/self/net/tcp` is unreadable.
#[must_use]
pub fn all() -> Vec<Socket> {
    table(|state| state != LISTEN)
}

fn table(is_wanted: impl Fn(&str) -> bool) -> Vec<Socket> {
    let table = fs::read_to_string("/proc/self/net/tcp").expect("the kernel shows its TCP sockets");
    let socket = |line: &str| {
        // number, local, remote, state, send:receive queue, timer, retransmits, user, timeout, inode
        let fields: Vec<&str> = line.split_whitespace().collect();
        let (_, port) = fields.get(1)?.split_once(':')?;
        let (sent, received) = fields.get(4)?.split_once(':')?;
        is_wanted(fields.get(3)?).then_some(Socket {
            port: u16::from_str_radix(port, 16).ok()?,
            unacknowledged: u64::from_str_radix(sent, 16).ok()?,
            unread: u64::from_str_radix(received, 16).ok()?,
            inode: fields.get(9)?.parse().ok()?,
        })
    };
    table.lines().skip(1).filter_map(socket).collect()
}

/// The connections of one process.
///
/// # Panics
/// If the process has exited or belongs to another user.
#[must_use]
pub fn of(process: u32) -> Vec<Socket> {
    owned_by(process, all)
}

/// The ports on which one process listens.
///
/// # Panics
/// As for [`of`].
#[must_use]
pub fn listening(process: u32) -> Vec<u16> {
    owned_by(process, || table(|state| state == LISTEN)).iter().map(|socket| socket.port).collect()
}

fn owned_by(process: u32, sockets: impl FnOnce() -> Vec<Socket>) -> Vec<Socket> {
    let files = fs::read_dir(format!("/proc/{process}/fd")).expect("the child process is running");
    let names = files.filter_map(|file| fs::read_link(file.ok()?.path()).ok());
    let inode = |name: PathBuf| name.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse::<u64>().ok();
    let own: BTreeSet<u64> = names.filter_map(inode).collect();
    sockets().into_iter().filter(|socket| own.contains(&socket.inode)).collect()
}
