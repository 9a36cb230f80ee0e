//! Errors of fabric setup and of operations.

use std::net::IpAddr;

/// A failure to set up the fabric, or an invalid use of it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the error messages document the fields")]
pub enum FabricError {
    /// The provider is unavailable, or libfabric returned a different one.
    #[error(
        "libfabric {version} has no provider `{asked}` for one-sided operations (found: {found}); the bundled library has `tcp` and \
         `verbs`, QUARRY_LIBFABRIC=host selects the host's, and FI_PROVIDER restricts that one"
    )]
    NoProvider { asked: String, found: String, version: String },
    /// The library is missing or cannot be loaded.
    #[error("libfabric cannot be loaded: {why}; install libfabric 1.17 or newer (Debian: apt install libfabric1)")]
    LibraryMissing { why: String },
    /// The bundled library cannot load the host's libraries for RDMA cards.
    #[error("RDMA NICs need rdma-core 28 or newer (Debian: apt install ibverbs-providers librdmacm1): {why}")]
    NoRdmaCore { why: String },
    /// The provider found no usable RDMA card.
    #[error(
        "libfabric finds no NIC for the provider `{name}` on this host: check the output of ibv_devices, install the NIC's driver (Debian: apt \
         install ibverbs-providers), and let this process open /dev/infiniband"
    )]
    NoCard { name: String },
    /// The library is older than the minimum supported version.
    #[error("libfabric {found} is too old, 1.17 or newer is needed (Debian: apt install libfabric1)")]
    LibraryTooOld { found: String },
    /// The provider's memory keys or endpoints cannot provide this crate's guarantees.
    #[error(
        "the libfabric provider `{name}` cannot be used: {why}; use `verbs;ofi_rxm` on NICs that have it, or `tcp`"
    )]
    ProviderUnsupported { name: String, why: &'static str },
    /// The provider has a bug that later versions fix.
    #[error(
        "the libfabric provider `{name}` of version {found} is too old, {needed} or newer is needed: in older versions a refused operation breaks a \
         connection permanently"
    )]
    ProviderTooOld { name: String, found: String, needed: &'static str },
    /// libfabric's registration cache would keep memory remotely writable after its registration is closed.
    #[error(
        "the libfabric provider `{name}` needs the environment variable FI_MR_CACHE_MONITOR=disabled when the process starts, found {found}: with \
         its registration cache, closed keys still allow writes"
    )]
    RegistrationCache { name: String, found: String },
    /// An environment variable has a value that this crate cannot work with.
    #[error(
        "libfabric needs the environment variable {variable}={needed} on an RDMA NIC, found {found}: otherwise {why}"
    )]
    UnsafeSetting { variable: &'static str, needed: &'static str, found: String, why: &'static str },
    /// A setting differs from a peer's, so the peer would reject every connection.
    #[error(
        "this process has {variable}={ours}, but the data node has {theirs} and accepts only the same: start this process with \
         {variable}={theirs}"
    )]
    SettingDiffers { variable: &'static str, ours: String, theirs: String },
    /// The kernel refuses the TCP congestion control algorithm.
    #[error("the TCP congestion control {name:?} cannot be used: {why}; use one of: {allowed}")]
    CongestionControl { name: String, why: String, allowed: String },
    /// An RDMA card cannot pin more memory for this process.
    #[error(
        "the RDMA NIC must lock {} MiB for this process, but its limit is {} KiB: raise the limit (ulimit -l, LimitMEMLOCK in a systemd unit)",
        needed.div_ceil(1 << 20),
        limit >> 10
    )]
    LockLimit { needed: u64, limit: u64 },
    /// No RDMA card has the address.
    #[error(
        "no RDMA NIC of this host has the address {ip}: bind to the address of a NIC's network interface (rdma link lists them)"
    )]
    NotACardAddress { ip: IpAddr },
    /// The provider name contains a NUL byte.
    #[error("`{name}` is not the name of a libfabric provider; use `net` (libfabric 1.17) or `tcp` (later)")]
    BadProviderName { name: String },
    /// A libfabric call failed.
    #[error("{call} failed: {name} ({errno}, {text}){hint}")]
    Library { call: &'static str, errno: i32, name: &'static str, text: String, hint: &'static str },
    /// An operating system call failed.
    #[error("{call} failed: {text}{hint}")]
    System { call: &'static str, text: String, hint: &'static str },
    /// The port is in use.
    #[error("{ip} port {port} is in use by another endpoint or process; choose another port or none")]
    AddressInUse { ip: IpAddr, port: u16 },
    /// The address to bind to belongs to no interface of this host.
    #[error(
        "this host does not have the address {ip}: use one that ip address lists, on a data node in fabric.bind or fabric.rails"
    )]
    AddressNotAvailable { ip: IpAddr },
    /// None of the ports that an endpoint may use is free.
    #[error("{ip} has no free port for an endpoint: {why}")]
    NoFreePort { ip: IpAddr, why: String },
    /// Peers could not reach an endpoint at an unspecified address.
    #[error("cannot bind to the unspecified address {ip}: name an address of this host that peers can reach")]
    BindUnspecified { ip: IpAddr },
    /// The address is malformed, or of a different kind than the endpoint's.
    #[error("not an address of this fabric: expected {expected}, found {found}")]
    BadAddress { expected: String, found: String },
    /// The range exceeds its memory or registration.
    #[error("bytes {start}..{end} are out of range for length {length}")]
    OutOfRange { start: usize, end: usize, length: usize },
    /// Local and remote length differ, or are zero.
    #[error("local and remote lengths must be equal and non-zero: local {local}, remote {remote}")]
    LengthMismatch { local: u64, remote: u64 },
    /// The request exceeds the pool's capacity.
    #[error("requested {asked} bytes from a pool of {capacity}: use smaller spans or a larger pool")]
    ExceedsPool { asked: usize, capacity: usize },
    /// A span was used with the registration of another pool.
    #[error("the span belongs to a different pool than this registration")]
    WrongPool,
    /// The operation has more local pieces than the provider supports.
    #[error("an operation has at most {limit} local pieces here, not {found}; use several operations")]
    TooManyPieces { limit: usize, found: usize },
    /// An empty range cannot be registered or allocated.
    #[error("{what} of zero bytes")]
    Empty { what: &'static str },
    /// The key is in use in this endpoint's domain.
    #[error("key {key:#x} is in use on this endpoint; choose another")]
    KeyInUse { key: u64 },
    /// The registration or peer belongs to another endpoint (or to one that was closed and opened again).
    #[error("this {what} belongs to another endpoint; make one on the endpoint that uses it")]
    WrongEndpoint { what: &'static str },
    /// Operations use memory registered with [`Access::Local`](crate::Access::Local).
    #[error("operations need memory registered for local use, this is registered for {found:?}")]
    NotLocal { found: crate::Access },
    /// The endpoint or registration is closed.
    #[error("the {what} is closed")]
    Closed { what: &'static str },
}

impl FabricError {
    /// Whether the cause lies in this process or on its host, so that no peer is to blame and a retry does not help.
    #[must_use]
    pub fn is_local(&self) -> bool {
        match self {
            // This call fails on an address that a peer supplied.
            Self::Library { call, .. } => *call != "fi_av_insert",
            Self::LibraryMissing { .. }
            | Self::LibraryTooOld { .. }
            | Self::NoRdmaCore { .. }
            | Self::NoCard { .. }
            | Self::ProviderTooOld { .. }
            | Self::RegistrationCache { .. }
            | Self::UnsafeSetting { .. }
            | Self::SettingDiffers { .. }
            | Self::CongestionControl { .. }
            | Self::LockLimit { .. }
            | Self::NotACardAddress { .. }
            | Self::AddressNotAvailable { .. }
            | Self::BindUnspecified { .. }
            | Self::System { .. } => true,
            _ => false,
        }
    }
}

/// The failure of an operation.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the error messages document the fields")]
pub enum OperationError {
    /// The operation started but missed its deadline, so its bytes may or may not have moved. The endpoint is now
    /// closed, which stops the transfer and releases the buffer.
    #[error("not completed by its deadline; its endpoint was closed")]
    Deadline,
    /// The peer was unreachable or the queue was full until the deadline. No bytes moved, and the endpoint stays open.
    #[error("not started by its deadline: the peer cannot be reached or the queue stayed full")]
    NotStarted,
    /// The endpoint was closed. The bytes may or may not have moved.
    #[error("its endpoint was closed")]
    Closed,
    /// The target refused the operation (invalid key or out of bounds), the connection broke, or another operation to
    /// the same peer failed. `net` and `tcp` do not distinguish these cases, so callers must query the target.
    #[error("failed or refused by the target: {text} ({errno}, provider's {provider_errno})")]
    Failed { errno: i32, provider_errno: i32, text: String },
    /// The operation was rejected before anything was sent.
    #[error(transparent)]
    Invalid(#[from] FabricError),
}

impl OperationError {
    /// The cause, if it [is local](FabricError::is_local).
    #[must_use]
    pub fn local_cause(&self) -> Option<&FabricError> {
        match self {
            Self::Invalid(error) if error.is_local() => Some(error),
            _ => None,
        }
    }
}

/// The symbolic name of an error number, which makes messages searchable.
pub(crate) fn errno_name(errno: i32) -> &'static str {
    match errno {
        libc::EPERM => "EPERM",
        libc::ENOENT => "ENOENT",
        libc::EIO => "EIO",
        libc::EBADF => "EBADF",
        libc::EAGAIN => "EAGAIN",
        libc::ENOMEM => "ENOMEM",
        libc::EACCES => "EACCES",
        libc::EFAULT => "EFAULT",
        libc::EBUSY => "EBUSY",
        libc::ENODEV => "ENODEV",
        libc::EINVAL => "EINVAL",
        libc::EMFILE => "EMFILE",
        libc::ENFILE => "ENFILE",
        libc::ENOSPC => "ENOSPC",
        libc::ENOSYS => "ENOSYS",
        libc::ENODATA => "ENODATA",
        libc::EMSGSIZE => "EMSGSIZE",
        libc::EOPNOTSUPP => "EOPNOTSUPP",
        libc::EADDRINUSE => "EADDRINUSE",
        libc::EADDRNOTAVAIL => "EADDRNOTAVAIL",
        libc::ENETUNREACH => "ENETUNREACH",
        libc::ECONNABORTED => "ECONNABORTED",
        libc::ECONNRESET => "ECONNRESET",
        libc::ENOTCONN => "ENOTCONN",
        libc::ESHUTDOWN => "ESHUTDOWN",
        libc::ETIMEDOUT => "ETIMEDOUT",
        libc::ECONNREFUSED => "ECONNREFUSED",
        libc::EHOSTUNREACH => "EHOSTUNREACH",
        libc::ECANCELED => "ECANCELED",
        libfabric_sys::errno::EAVAIL => "FI_EAVAIL",
        libfabric_sys::errno::ENOKEY => "FI_ENOKEY",
        _ => "unknown error number",
    }
}

/// A suggested fix for an error number, to append to its message.
pub(crate) fn errno_hint(errno: i32) -> &'static str {
    match errno {
        libc::EMFILE | libc::ENFILE => "; raise the limit of open files (ulimit -n): each endpoint takes about 8",
        libc::ENOMEM => "; raise the limits of memory (ulimit -l, container limits)",
        libc::EADDRNOTAVAIL => "; bind to an address that this host has",
        _ => "",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fabric_errors_include_the_cause_and_a_fix() {
        let missing =
            FabricError::NoProvider { asked: "tcp".into(), found: "tcp;ofi_rxm".into(), version: "1.17".into() };
        let text = missing.to_string();
        assert!(text.contains("`tcp`") && text.contains("tcp;ofi_rxm") && text.contains("QUARRY_LIBFABRIC"), "{text}");
        assert!(!missing.is_local(), "a peer may have named the provider");
        let limit = FabricError::LockLimit { needed: (128 << 20) + 1, limit: 8 << 20 };
        assert!(
            limit.is_local() && limit.to_string().contains("lock 129 MiB for this process, but its limit is 8192 KiB")
        );
        assert_eq!(errno_name(libc::ECANCELED), "ECANCELED");
        assert!(errno_hint(libc::EMFILE).contains("ulimit -n"));
    }
}
