//! Provider selection. The default depends on the library version, and libfabric must return exactly the requested
//! provider: for `tcp`, 1.17 returns `tcp;ofi_rxm`, whose endpoints never recover from a refused write.

#[cfg(feature = "fake")]
use crate::FakeNetwork;
use crate::{
    FabricError,
    cards::{self, ProviderVersion, Traits},
    library::{cache_monitor, library},
    poller::STRIPES_MAX,
    raw::{self, BindAddress},
};
use std::{
    net::{IpAddr, Ipv4Addr},
    sync::LazyLock,
    thread::available_parallelism,
};

/// An available provider. The default is `net` on libfabric 1.17 and `tcp` (the same code, renamed) from 1.18 on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Provider {
    name: String,
    traits: Traits,
    /// If set, replaces libfabric.
    #[cfg(feature = "fake")]
    network: Option<FakeNetwork>,
}

impl Provider {
    /// Returns the default provider for the installed library.
    ///
    /// # Errors
    /// [`FabricError::LibraryMissing`], [`FabricError::LibraryTooOld`] before 1.17, [`FabricError::NoProvider`].
    pub fn detect() -> Result<Self, FabricError> {
        library()?;
        let (major, minor) = library_version();
        match (major, minor) {
            (0, _) | (1, 0..17) => Err(FabricError::LibraryTooOld { found: format!("{major}.{minor}") }),
            (1, 17) => Self::named("net"),
            _ => Self::named("tcp"),
        }
    }

    /// Returns the provider `name`, for example one for RDMA hardware.
    ///
    /// # Errors
    /// [`FabricError::NoProvider`] or [`FabricError::NoCard`] if libfabric does not return exactly this provider.
    /// [`FabricError::ProviderUnsupported`], [`FabricError::ProviderTooOld`] or [`FabricError::RegistrationCache`] if
    /// it cannot support fencing.
    pub fn named(name: &str) -> Result<Self, FabricError> {
        let traits = cards::traits(name)?;
        library()?;
        // Check the library first, so that its problems are reported even on a host without a card.
        cards::check(name, traits, ProviderVersion::latest_of(library_version()), cache_monitor())?;
        let loopback = BindAddress { ip: IpAddr::V4(Ipv4Addr::LOCALHOST), port: None };
        let found = raw::discover(name, (!traits.is_card).then_some(&loopback)).map_err(|error| match error {
            FabricError::NoProvider { found, .. } if traits.is_card && found == "none" => {
                FabricError::NoCard { name: name.to_owned() }
            }
            other => other,
        })?;
        cards::check(name, traits, found.provider_version(), cache_monitor())?;
        Ok(Self {
            name: name.to_owned(),
            traits,
            #[cfg(feature = "fake")]
            network: None,
        })
    }

    /// An in-memory provider for fault injection. Its endpoints communicate over `network`, without libfabric.
    #[cfg(feature = "fake")]
    #[must_use]
    pub fn fake(network: &FakeNetwork) -> Self {
        Self { name: "fake".to_owned(), traits: Traits::default(), network: Some(network.clone()) }
    }

    #[cfg(feature = "fake")]
    pub(crate) fn network(&self) -> Option<&FakeNetwork> {
        self.network.as_ref()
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

    /// Over how many endpoints a large transfer should be spread. With sockets, one thread copies all bytes of an
    /// endpoint. A card or a single core gains nothing from more than one.
    #[must_use]
    pub fn stripes(&self) -> usize {
        static HAS_CORES: LazyLock<bool> = LazyLock::new(|| available_parallelism().is_ok_and(|cores| cores.get() > 1));
        if self.is_card() || !*HAS_CORES { 1 } else { STRIPES_MAX }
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
    }

    #[test]
    fn library_problems_are_reported_before_a_missing_card() {
        let refused = Provider::named("verbs;ofi_rxm").map(|provider| provider.name);
        if library_version() == (1, 17) {
            assert!(matches!(refused, Err(FabricError::ProviderTooOld { .. })), "{refused:?}");
        } else if cache_monitor() != Some("disabled") {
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
            let Err(FabricError::NoProvider { found, .. }) = Provider::named("tcp") else { panic!("tcp was taken") };
            assert_eq!(found, "tcp;ofi_rxm");
        }
    }
}
