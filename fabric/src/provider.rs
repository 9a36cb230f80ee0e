//! Which libfabric provider carries our bytes. Decides the name by the library's version and checks that libfabric gives
//! exactly that one: asked for `tcp`, 1.17 answers with `tcp;ofi_rxm`, whose endpoints never recover from a refused write.

#[cfg(feature = "fake")]
use crate::FakeNetwork;
use crate::{
    FabricError,
    cards::{self, ProviderVersion, Traits},
    library::{cache_monitor, library},
    raw::{self, Source},
};
use std::net::{IpAddr, Ipv4Addr};

/// A provider that this host's libfabric has: `net` on libfabric 1.17, `tcp` from 1.18 on (the same code, renamed).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Provider {
    name: String,
    traits: Traits,
    /// In place of libfabric.
    #[cfg(feature = "fake")]
    network: Option<FakeNetwork>,
}

impl Provider {
    /// The provider that fits the installed library.
    ///
    /// # Errors
    /// [`FabricError::LibraryMissing`], [`FabricError::LibraryTooOld`] before 1.17, [`FabricError::NoProvider`] if the library lacks it.
    pub fn detect() -> Result<Self, FabricError> {
        library()?;
        let (major, minor) = library_version();
        match (major, minor) {
            (0, _) | (1, 0..17) => Err(FabricError::LibraryTooOld { found: format!("{major}.{minor}") }),
            (1, 17) => Self::named("net"),
            _ => Self::named("tcp"),
        }
    }

    /// The provider of this name, for hosts where the operator knows better (an RDMA card's).
    ///
    /// # Errors
    /// [`FabricError::NoProvider`] and [`FabricError::NoCard`] if libfabric does not answer with exactly this one, [`FabricError::ProviderUnsupported`],
    /// [`FabricError::ProviderTooOld`] and [`FabricError::RegistrationCache`] if it would not keep fences.
    pub fn named(name: &str) -> Result<Self, FabricError> {
        let traits = cards::traits(name)?;
        library()?;
        // Before the card is looked for: what is wrong with the library is wrong without one too.
        cards::check(name, traits, ProviderVersion::latest_of(library_version()), cache_monitor())?;
        let loopback = Source { ip: IpAddr::V4(Ipv4Addr::LOCALHOST), port: None };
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

    /// The same provider, whose writes are read back although they need not be.
    #[cfg(test)]
    pub(crate) fn reading_back(self) -> Self {
        Self { traits: Traits { reads_back: true, ..self.traits }, ..self }
    }

    /// Whether it is that of an RDMA card, which has no address on the loopback interface.
    #[must_use]
    pub fn is_card(&self) -> bool {
        self.traits.is_card
    }

    /// The name by which libfabric knows it.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }
}

/// Major and minor version of this host's libfabric (not of the headers that we were built with), which is loaded for that; zeros if there
/// is none, [`Provider::detect`] says why.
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
    fn a_card_that_is_not_there_is_refused_with_what_is_wrong_first() {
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
            // 1.17 answers `tcp;ofi_rxm` when asked for `tcp`.
            let Err(FabricError::NoProvider { found, .. }) = Provider::named("tcp") else { panic!("tcp was taken") };
            assert_eq!(found, "tcp;ofi_rxm");
        }
    }
}
