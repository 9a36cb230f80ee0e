//! Provider selection. The default depends on the library version, and libfabric must return exactly the requested
//! provider: for `tcp`, 1.17 returns `tcp;ofi_rxm`, whose endpoints never recover from a refused write.
//!
//! *rxm* (`ofi_rxm`) is the layer of libfabric that manages connections on top of another provider. Quarry uses it for
//! RDMA cards. To *pin* or *lock* memory here is to keep it in RAM for a card.

#[cfg(feature = "fake")]
use crate::FakeNetwork;
use crate::{
    Access, CongestionControl, FabricError, Memory,
    backend::{
        cards::{self, ProviderVersion, Traits, VERBS},
        library::{cache_monitor, library, shared_receive, without_verbs},
        raw::{self, BindAddress, Info},
    },
    endpoint::poller::STRIPES_MAX,
    memory::locked,
};
use std::{
    net::{IpAddr, Ipv4Addr},
    sync::{Arc, LazyLock},
    thread::available_parallelism,
};

/// The variable that sets the size of rxm's message buffers. rxm rejects a peer that has another size.
const BUFFER_SIZE: &str = "FI_OFI_RXM_BUFFER_SIZE";
/// rxm's default.
const BUFFER_BYTES_DEFAULT: u64 = 16 << 10;
/// rxm allocates and pins this many buffers at a time, whatever the length of its queues.
const BUFFERS_PER_POOL: u64 = 1024;
/// `fabric/bundle/build` lowers that to 64. This allows for a pool that has grown once.
const BUFFERS_PER_BUNDLED_POOL: u64 = 128;
/// An upper bound of the bytes that rxm adds to each buffer.
const BUFFER_HEADER_BYTES: u64 = 1024;

/// An available provider. The default is `net` on libfabric 1.17 and `tcp` (the same code, renamed) from 1.18 on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Provider {
    name: String,
    traits: Traits,
    card: Option<Card>,
    /// `None` keeps the host's default.
    congestion_control: Option<CongestionControl>,
    /// If set, replaces libfabric.
    #[cfg(feature = "fake")]
    network: Option<FakeNetwork>,
}

/// The properties of the provider for RDMA cards.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Card {
    /// An address of the first card.
    ip: Option<IpAddr>,
    buffer_bytes: u64,
}

impl Card {
    /// Checks libfabric's settings. It may have read them before this crate loaded it, so the environment does not tell
    /// whether it caches registrations. A cache gives two registrations of the same bytes the same key.
    fn inspect(name: &str, info: Info) -> Result<Self, FabricError> {
        cards::check_shared_receive(shared_receive().as_deref())?;
        let card = Self { ip: info.source_ip(), buffer_bytes: buffer_bytes() };
        let memory = Memory::allocate(1)?;
        let domain = Arc::new(raw::Domain::open(info)?);
        let register = || domain.register(memory.start(), memory.len(), Access::RemoteRead.flags(), 0);
        let first = register()?;
        let second = register()?;
        if first.key() == second.key() {
            let found = "that the program has already used libfabric without it".to_owned();
            return Err(FabricError::RegistrationCache { name: name.to_owned(), found });
        }
        Ok(card)
    }
}

/// The size of rxm's buffers, which libfabric does not report.
fn buffer_bytes() -> u64 {
    let parse = |text: String| match text.trim().strip_prefix("0x") {
        Some(digits) => u32::from_str_radix(digits, 16).ok(),
        None => text.trim().parse().ok(),
    };
    std::env::var(BUFFER_SIZE).ok().and_then(parse).map_or(BUFFER_BYTES_DEFAULT, u64::from)
}

impl Provider {
    /// The most [`stripes`](Self::stripes) of any provider on any host.
    pub const STRIPES_MAX: usize = STRIPES_MAX;

    /// Returns the default provider for the installed library.
    ///
    /// # Errors
    /// [`FabricError::LibraryMissing`], [`FabricError::LibraryTooOld`] before 1.17, [`FabricError::NoProvider`].
    pub fn detect() -> Result<Self, FabricError> {
        library()?;
        let (major, minor) = library_version();
        match (major, minor) {
            (0, _) | (1, 0..17) => Err(FabricError::LibraryTooOld { found: format!("{major}.{minor}") }),
            _ => Self::named("tcp"),
        }
    }

    /// Returns the provider `name`, for example one for RDMA hardware. `verbs` is short for `verbs;ofi_rxm`, and
    /// both `net` and `tcp` name the default.
    ///
    /// # Errors
    /// [`FabricError::NoRdmaCore`] if the bundled library cannot use cards on this host.
    /// [`FabricError::NoProvider`] or [`FabricError::NoCard`] if libfabric does not return exactly this provider.
    /// [`FabricError::ProviderUnsupported`], [`FabricError::ProviderTooOld`], [`FabricError::RegistrationCache`] or
    /// [`FabricError::UnsafeSetting`] if it cannot support fencing. [`FabricError::CongestionControl`] for a wrong
    /// [`CongestionControl::VARIABLE`].
    pub fn named(name: &str) -> Result<Self, FabricError> {
        #[cfg(feature = "fake")]
        if name == "fake" {
            return Ok(Self::fake(FakeNetwork::of_process()?));
        }
        let name = if name == "verbs" { VERBS } else { name };
        let traits = cards::traits(name)?;
        library()?;
        // A configuration keeps working when the library changes.
        let sockets = if library_version() == (1, 17) { "net" } else { "tcp" };
        let name = if ["net", "tcp"].contains(&name) { sockets } else { name };
        // Check the library first, so that its problems are reported even on a host without a card.
        if let Some(why) = without_verbs()
            && traits.is_card
        {
            return Err(FabricError::NoRdmaCore { why: why.to_owned() });
        }
        cards::check(name, traits, ProviderVersion::latest_of(library_version()), cache_monitor())?;
        let loopback = BindAddress { ip: IpAddr::V4(Ipv4Addr::LOCALHOST), port: None };
        let bind = if traits.is_card { None } else { Some(&loopback) };
        let found = raw::discover(name, bind).map_err(|error| match error {
            FabricError::NoProvider { found, .. } if traits.is_card && found == "none" => {
                FabricError::NoCard { name: name.to_owned() }
            }
            other => other,
        })?;
        cards::check(name, traits, found.provider_version(), cache_monitor())?;
        Ok(Self {
            name: name.to_owned(),
            traits,
            card: if traits.is_card { Some(Card::inspect(name, found)?) } else { None },
            congestion_control: CongestionControl::from_environment()?,
            #[cfg(feature = "fake")]
            network: None,
        })
    }

    /// An in-memory provider for fault injection. Its endpoints communicate over `network`, without libfabric.
    #[cfg(feature = "fake")]
    #[must_use]
    pub fn fake(network: &FakeNetwork) -> Self {
        Self {
            name: "fake".to_owned(),
            traits: Traits::default(),
            card: None,
            congestion_control: None,
            network: Some(network.clone()),
        }
    }

    #[cfg(feature = "fake")]
    pub(crate) fn network(&self) -> Option<&FakeNetwork> {
        self.network.as_ref()
    }

    /// Makes the sockets of its endpoints use `algorithm`, if there is one. An RDMA card has no sockets.
    #[must_use]
    pub fn with_congestion_control(self, algorithm: Option<CongestionControl>) -> Self {
        Self { congestion_control: algorithm.or(self.congestion_control), ..self }
    }

    /// The algorithm of its sockets, unless they keep the host's default.
    #[must_use]
    pub fn congestion_control(&self) -> Option<&CongestionControl> {
        if self.is_card() { None } else { self.congestion_control.as_ref() }
    }

    /// Queries libfabric for this provider at a local address.
    pub(crate) fn discover_at(&self, source: &BindAddress) -> Result<Info, FabricError> {
        let not_a_card = FabricError::NotACardAddress { ip: source.ip };
        if self.is_card() && source.ip.is_loopback() {
            return Err(not_a_card);
        }
        raw::discover(&self.name, Some(source)).map_err(|error| match error {
            FabricError::NoProvider { .. } if self.is_card() => not_a_card,
            other => other,
        })
    }

    /// Whether an endpoint can bind the local address `ip`. A card has only its own. Blocks.
    #[must_use]
    pub fn can_bind(&self, ip: IpAddr) -> bool {
        !self.is_card() || self.discover_at(&BindAddress { ip, port: None }).is_ok()
    }

    /// Whether the provider that a peer calls `name` drives an RDMA card. Does not load libfabric.
    #[must_use]
    pub fn is_card_name(name: &str) -> bool {
        cards::traits(name).is_ok_and(|traits| traits.is_card)
    }

    /// Names the cause of a failure to open an endpoint on a card, where libfabric returns only an error number.
    pub(crate) fn explain(&self, mut error: FabricError) -> FabricError {
        let FabricError::Library { call, errno, hint, .. } = &mut error else { return error };
        if !self.is_card() {
            return error;
        }
        if (*call, *errno) == ("fi_enable", libc::EINVAL) {
            *hint = "; the NIC may not have queues this long: start the process with FI_UNIVERSE_SIZE=64";
            return error;
        }
        locked::shortage(self.endpoint_locked_bytes()).unwrap_or(error)
    }

    /// An upper bound of the memory that an endpoint locks for its own buffers. Its first operation locks as much again.
    #[must_use]
    pub fn endpoint_locked_bytes(&self) -> u64 {
        let Some(card) = self.card else { return 0 };
        let buffers = if crate::bundled_library().is_some() { BUFFERS_PER_BUNDLED_POOL } else { BUFFERS_PER_POOL };
        buffers * (card.buffer_bytes + BUFFER_HEADER_BYTES)
    }

    /// The settings that a peer must share to connect, by the names of their environment variables.
    #[must_use]
    pub fn shared_settings(&self) -> Vec<(&'static str, String)> {
        self.card.iter().map(|card| (BUFFER_SIZE, card.buffer_bytes.to_string())).collect()
    }

    /// A local address for endpoints whose peers all run on this host: loopback, or an address of the first card.
    #[must_use]
    pub fn local_address(&self) -> Option<IpAddr> {
        self.card.map_or(Some(IpAddr::V4(Ipv4Addr::LOCALHOST)), |card| card.ip)
    }

    pub(crate) fn reads_back(&self) -> bool {
        self.traits.reads_back
    }

    /// Forces a read-back after each write.
    #[cfg(test)]
    pub(crate) fn reading_back(self) -> Self {
        Self { traits: Traits { reads_back: true, ..self.traits }, ..self }
    }

    /// Whether the provider drives an RDMA card, which has no loopback address.
    #[must_use]
    pub fn is_card(&self) -> bool {
        self.traits.is_card
    }

    /// Whether the provider ignores the requested memory keys, and may give a freed key out again. Peers then name
    /// memory by its virtual address.
    #[must_use]
    pub fn chooses_keys(&self) -> bool {
        #[cfg(feature = "fake")]
        if let Some(network) = &self.network {
            return network.has_cards();
        }
        self.is_card()
    }

    /// Over how many endpoints a large transfer should be spread. With sockets, one thread copies all bytes of an
    /// endpoint. A card or a single core gains nothing from more than one.
    #[must_use]
    pub fn stripes(&self) -> usize {
        if self.is_card() || self.pollers() == 1 { 1 } else { STRIPES_MAX }
    }

    /// Over how many threads independent endpoints should be spread, as stripes `0..pollers()`.
    #[must_use]
    pub fn pollers(&self) -> usize {
        static CORES: LazyLock<usize> = LazyLock::new(|| available_parallelism().map_or(1, usize::from));
        STRIPES_MAX.min(*CORES)
    }

    /// The provider's name in libfabric.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }
}

/// Loads libfabric and returns its major and minor version, which may differ from the build-time headers. Returns zeros
/// if loading fails; [`Provider::detect`] reports the error.
#[must_use]
pub fn library_version() -> (u32, u32) {
    raw::version()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_detected_provider_is_the_one_for_this_library() {
        let provider = Provider::detect().unwrap();
        let expected = if library_version() == (1, 17) { "net" } else { "tcp" };
        assert_eq!(provider.name(), expected);
        assert_eq!([Provider::named("net"), Provider::named("tcp")], [Ok(provider.clone()), Ok(provider)]);
    }

    #[test]
    fn library_problems_are_reported_before_a_missing_card() {
        let refused = Provider::named("verbs;ofi_rxm").map(|provider| provider.name);
        assert_eq!(Provider::named("verbs").map(|provider| provider.name), refused);
        if library_version() == (1, 17) {
            assert!(matches!(refused, Err(FabricError::ProviderTooOld { .. })), "{refused:?}");
        } else if cache_monitor().is_some_and(|monitor| monitor != "disabled") {
            assert!(matches!(refused, Err(FabricError::RegistrationCache { .. })), "{refused:?}");
        } else {
            assert!(matches!(refused, Ok(_) | Err(FabricError::NoCard { .. })), "{refused:?}");
        }
    }

    #[test]
    fn a_provider_that_libfabric_replaces_by_another_is_refused() {
        assert!(matches!(Provider::named("no-such-provider"), Err(FabricError::NoProvider { .. })));
        assert!(matches!(Provider::named("net\0"), Err(FabricError::BadProviderName { .. })));
        if library_version() == (1, 17) {
            // 1.17 returns `tcp;ofi_rxm` for `tcp`.
            let Err(FabricError::NoProvider { found, .. }) = raw::discover("tcp", None) else {
                panic!("tcp was taken")
            };
            assert_eq!(found, "tcp;ofi_rxm");
        }
    }
}
