//! `CongestionControl` names and checks a TCP congestion control algorithm. `sockets` applies it to an endpoint.

use crate::FabricError;
use std::{
    env, fs, io,
    os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd, RawFd},
    sync::Arc,
};

/// The kernel would cut a longer name.
const NAME_BYTES_MAX: usize = 15;

/// A TCP congestion control algorithm that this process may use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CongestionControl(Arc<str>);

impl CongestionControl {
    /// The environment variable that names the algorithm of every [`Provider`](crate::Provider) that is given no other.
    pub const VARIABLE: &str = "QUARRY_CONGESTION_CONTROL";

    /// Checks the algorithm `name` on a socket of its own.
    ///
    /// # Errors
    /// [`FabricError::CongestionControl`] if the kernel lacks it or this process may not use it.
    pub fn named(name: &str) -> Result<Self, FabricError> {
        let algorithm = Self(name.into());
        let tried = if (1..=NAME_BYTES_MAX).contains(&name.len()) && !name.contains('\0') {
            tcp_socket().and_then(|socket| algorithm.set(socket.as_raw_fd()))
        } else {
            Err(io::ErrorKind::NotFound.into())
        };
        tried.map(|()| algorithm).map_err(|error| refusal(name, &error))
    }

    /// The algorithm that [`Self::VARIABLE`] names, if it is set and not empty.
    ///
    /// # Errors
    /// As for [`named`](Self::named).
    pub fn from_environment() -> Result<Option<Self>, FabricError> {
        let name = env::var_os(Self::VARIABLE).filter(|name| !name.is_empty());
        name.map(|name| Self::named(&name.to_string_lossy())).transpose()
    }

    /// What loopback sockets use in place of the host's default, if they do not keep that.
    pub(crate) fn for_loopback() -> Option<Self> {
        Self::replacing(&fs::read_to_string("/proc/sys/net/ipv4/tcp_congestion_control").ok()?)
    }

    /// On loopback, the pacing of BBR now and then holds a transfer back for 100 ms or more. There is no link to share.
    fn replacing(default: &str) -> Option<Self> {
        if default.starts_with("bbr") { Self::named("reno").ok() } else { None }
    }

    /// The kernel's name of the algorithm.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.0
    }

    /// Fails for a descriptor that is no TCP socket.
    pub(super) fn set(&self, socket: RawFd) -> io::Result<()> {
        let length = libc::socklen_t::try_from(self.0.len()).expect("the name is short");
        // SAFETY: the name has `length` bytes. If libfabric has just closed the socket and its number is reused, the
        // call fails or changes only the algorithm of another socket of this process.
        let rc = unsafe {
            libc::setsockopt(socket, libc::IPPROTO_TCP, libc::TCP_CONGESTION, self.0.as_ptr().cast(), length)
        };
        if rc == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
    }
}

fn tcp_socket() -> io::Result<OwnedFd> {
    // SAFETY: the call touches no memory.
    let socket = unsafe { libc::socket(libc::AF_INET, libc::SOCK_STREAM | libc::SOCK_CLOEXEC, 0) };
    if socket < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the descriptor is new and has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(socket) })
}

fn refusal(name: &str, error: &io::Error) -> FabricError {
    let why = match error.kind() {
        io::ErrorKind::NotFound => "the kernel has not loaded it".to_owned(),
        io::ErrorKind::PermissionDenied => {
            "it is not in net.ipv4.tcp_allowed_congestion_control, and this process lacks CAP_NET_ADMIN".to_owned()
        }
        _ => error.to_string(),
    };
    let allowed = fs::read_to_string("/proc/sys/net/ipv4/tcp_allowed_congestion_control");
    // Linux always has and allows `reno`.
    let allowed = allowed.as_deref().unwrap_or("reno").split_whitespace().collect::<Vec<_>>().join(", ");
    FabricError::CongestionControl { name: name.to_owned(), why, allowed }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_replaces_only_bbr() {
        let reno = CongestionControl::named("reno").ok();
        assert_eq!(["bbr\n", "bbr3\n", "cubic\n"].map(CongestionControl::replacing), [reno.clone(), reno, None]);
    }

    #[test]
    fn an_unusable_algorithm_is_refused_with_its_cause_and_the_alternatives() {
        for name in ["", "reno\0", "far-too-long-for-the-kernel"] {
            let error = CongestionControl::named(name).unwrap_err();
            assert!(error.is_local() && error.to_string().contains("has not loaded it; use one of: reno"), "{error}");
        }
        let forbidden = refusal("cubic", &io::Error::from_raw_os_error(libc::EPERM)).to_string();
        assert!(forbidden.contains("\"cubic\"") && forbidden.contains("tcp_allowed_congestion_control"), "{forbidden}");
    }
}
