//! Which processes may use the local path, by the credentials that the kernel reports for their socket.

use rustix::process::geteuid;
use std::{
    ffi::CString,
    io,
    mem::MaybeUninit,
    os::fd::{AsRawFd as _, BorrowedFd},
    ptr,
};

/// The kernel's limit of supplementary groups.
const GROUPS_MAX: usize = 1 << 16;
/// Room for the members of one group.
const GROUP_ENTRY_BYTES_MAX: usize = 1 << 20;

/// A group of users.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct UserGroup(libc::gid_t);

impl UserGroup {
    /// The group with this number, or else with this name. Returns `None` if the host knows no such name.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        if let Ok(number) = name.parse() {
            return Some(Self(number));
        }
        let name = CString::new(name).ok()?;
        let mut entry = MaybeUninit::uninit();
        let mut strings = vec![0; GROUP_ENTRY_BYTES_MAX];
        let mut found = ptr::null_mut();
        // SAFETY: all pointers are valid during the call, and the length is that of `strings`.
        unsafe {
            libc::getgrnam_r(name.as_ptr(), entry.as_mut_ptr(), strings.as_mut_ptr(), strings.len(), &raw mut found)
        };
        // SAFETY: `found` is null, or points to `entry`, which the call has then filled.
        unsafe { found.as_ref() }.map(|entry| Self(entry.gr_gid))
    }
}

/// Whether the peer of `socket` runs as this process's user, or in `group`.
pub(super) fn is_trusted(socket: BorrowedFd<'_>, group: Option<UserGroup>) -> io::Result<bool> {
    let peer = credentials(socket)?;
    match group {
        _ if peer.uid == geteuid().as_raw() => Ok(true),
        Some(UserGroup(group)) => Ok(peer.gid == group || supplementary_groups(socket)?.contains(&group)),
        None => Ok(false),
    }
}

/// A peer in another container has the process ID 0, which rustix's `socket_peercred` cannot represent.
fn credentials(socket: BorrowedFd<'_>) -> io::Result<libc::ucred> {
    let mut peer = libc::ucred { pid: 0, uid: libc::uid_t::MAX, gid: libc::gid_t::MAX };
    let mut bytes = libc::socklen_t::try_from(size_of_val(&peer)).expect("credentials have 12 bytes");
    let into = (&raw mut peer).cast();
    // SAFETY: the kernel writes at most `bytes` to `peer`, and then their number to `bytes`.
    if unsafe { libc::getsockopt(socket.as_raw_fd(), libc::SOL_SOCKET, libc::SO_PEERCRED, into, &raw mut bytes) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(peer)
}

fn supplementary_groups(socket: BorrowedFd<'_>) -> io::Result<Vec<libc::gid_t>> {
    let mut groups: Vec<libc::gid_t> = vec![0; GROUPS_MAX];
    let mut bytes = libc::socklen_t::try_from(size_of_val(&groups[..])).expect("the list has 256 KiB");
    let list = groups.as_mut_ptr().cast();
    // SAFETY: the kernel writes at most `bytes` to the list, and then their number to `bytes`.
    if unsafe { libc::getsockopt(socket.as_raw_fd(), libc::SOL_SOCKET, libc::SO_PEERGROUPS, list, &raw mut bytes) } < 0
    {
        return Err(io::Error::last_os_error());
    }
    groups.truncate(bytes as usize / size_of::<libc::gid_t>());
    Ok(groups)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_is_found_by_name_or_number() {
        let found = ["root", "1234", "no such group", ""].map(UserGroup::named);
        assert_eq!(found, [Some(UserGroup(0)), Some(UserGroup(1234)), None, None]);
    }
}
