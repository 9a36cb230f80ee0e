//! Requirements that a provider must meet for this crate's guarantees.
//!
//! The checks use only name, version and settings, so they can be tested without RDMA hardware. The rules for cards
//! were run on Linux's software card, and never on hardware.
//!
//! `Provider::named` runs them. The main guarantee is the fence: no write lands after its endpoint is closed. `ofi_rxm`
//! and `ofi_rxd` are layers that libfabric puts on top of `verbs`.

use crate::{FabricError, backend::settings::SHARED_RECEIVE};
use std::fmt;

/// The first `ofi_rxm` version (1.18.1) whose endpoints reconnect after a refused operation.
const RECONNECTS_SINCE: ProviderVersion = ProviderVersion { release: 118, revision: 10 };

/// The provider for RDMA cards.
pub(crate) const VERBS: &str = "verbs;ofi_rxm";

/// Provider properties that need special handling.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Traits {
    /// The provider drives RDMA hardware, so it has no loopback address.
    pub(crate) is_card: bool,
    /// A completed write may not have reached memory yet. Reading its last byte through the same endpoint flushes it.
    pub(crate) reads_back: bool,
}

/// `prov_version` of libfabric's own providers. For example, 1.18.1 is release 118, revision 10.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ProviderVersion {
    pub(crate) release: u32,
    pub(crate) revision: u32,
}

impl ProviderVersion {
    pub(crate) fn new(version: u32) -> Self {
        Self { release: version >> 16, revision: version & 0xffff }
    }

    /// The highest provider version for this major and minor library version.
    pub(crate) fn latest_of((major, minor): (u32, u32)) -> Self {
        Self { release: major * 100 + minor, revision: u32::MAX }
    }
}

impl fmt::Display for ProviderVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.release / 100, self.release % 100)?;
        if self.revision == u32::MAX { Ok(()) } else { write!(f, ".{}", self.revision / 10) }
    }
}

/// Returns the traits of the provider `name`.
///
/// # Errors
/// [`FabricError::ProviderUnsupported`] if its memory keys or endpoints cannot provide the guarantees.
pub(crate) fn traits(name: &str) -> Result<Traits, FabricError> {
    let unsupported = |why| Err(FabricError::ProviderUnsupported { name: name.to_owned(), why });
    let has = |layer: &str| name.split(';').any(|part| part.eq_ignore_ascii_case(layer));
    if has("efa") || has("cxi") {
        return unsupported(
            "it binds each memory registration to an endpoint (FI_MR_ENDPOINT), which Quarry's write fences do not support",
        );
    }
    if has("verbs") && has("ofi_rxd") {
        return unsupported("one refused operation blocks the endpoint that it was sent to");
    }
    let is_card = has("verbs");
    Ok(Traits { is_card, reads_back: is_card })
}

/// Checks that a hardware provider supports fencing. `cache_monitor` is the value that the program gave
/// `FI_MR_CACHE_MONITOR`.
///
/// # Errors
/// [`FabricError::ProviderTooOld`], [`FabricError::RegistrationCache`].
pub(crate) fn check(
    name: &str,
    traits: Traits,
    found: ProviderVersion,
    cache_monitor: Option<&str>,
) -> Result<(), FabricError> {
    if !traits.is_card {
        return Ok(());
    }
    if found < RECONNECTS_SINCE {
        return Err(FabricError::ProviderTooOld { name: name.to_owned(), found: found.to_string(), needed: "1.18.1" });
    }
    if let Some(found) = cache_monitor.filter(|monitor| *monitor != "disabled") {
        return Err(FabricError::RegistrationCache { name: name.to_owned(), found: found.to_owned() });
    }
    Ok(())
}

/// Checks the value of `FI_OFI_RXM_USE_SRX`, which libfabric reads for every endpoint.
///
/// # Errors
/// [`FabricError::UnsafeSetting`].
pub(crate) fn check_shared_receive(value: Option<&str>) -> Result<(), FabricError> {
    if value.is_some_and(|value| ["1", "true", "yes", "on"].iter().any(|on| value.eq_ignore_ascii_case(on))) {
        return Ok(());
    }
    let found = value.unwrap_or("unset").to_owned();
    Err(FabricError::UnsafeSetting {
        variable: SHARED_RECEIVE,
        needed: "1",
        found,
        why: "closing an endpoint can crash",
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const CURRENT: ProviderVersion = ProviderVersion { release: 205, revision: 10 };

    #[test]
    fn socket_providers_have_no_special_requirements() {
        for name in ["net", "tcp", "sockets", "tcp;ofi_rxm"] {
            let traits = traits(name).unwrap();
            assert_eq!(traits, Traits::default());
            assert_eq!(check(name, traits, ProviderVersion::new(117 << 16), None), Ok(()));
        }
    }

    #[test]
    fn verbs_starts_only_without_the_registration_cache() {
        let traits = traits(VERBS).unwrap();
        assert!(traits.is_card && traits.reads_back);
        assert_eq!(check(VERBS, traits, CURRENT, Some("disabled")), Ok(()));
        assert_eq!(check(VERBS, traits, CURRENT, None), Ok(()));
        for monitor in [Some("memhooks"), Some("userfaultfd"), Some("")] {
            let refused = check(VERBS, traits, CURRENT, monitor).unwrap_err();
            assert!(matches!(refused, FabricError::RegistrationCache { .. }), "{refused}");
            assert!(refused.to_string().contains("FI_MR_CACHE_MONITOR=disabled"), "{refused}");
        }
    }

    #[test]
    fn verbs_requires_a_version_that_reconnects_after_a_refusal() {
        let traits = traits(VERBS).unwrap();
        let at = |release, revision| check(VERBS, traits, ProviderVersion { release, revision }, Some("disabled"));
        let refused = at(117, 0).unwrap_err().to_string();
        assert!(refused.contains("1.17.0") && refused.contains("1.18.1"), "{refused}");
        let unpatched = check(VERBS, traits, ProviderVersion::latest_of((1, 17)), None).unwrap_err().to_string();
        assert!(unpatched.contains("of version 1.17 is"), "{unpatched}");
        assert!(at(118, 0).is_err());
        assert_eq!(at(118, 10), Ok(()));
        assert_eq!(at(200, 0), Ok(()));
    }

    #[test]
    fn verbs_starts_only_with_a_shared_receive_queue() {
        assert_eq!([Some("1"), Some("Yes")].map(check_shared_receive), [Ok(()), Ok(())]);
        for value in [None, Some("0"), Some("")] {
            let refused = check_shared_receive(value).unwrap_err().to_string();
            assert!(refused.contains("FI_OFI_RXM_USE_SRX=1"), "{refused}");
        }
    }

    #[test]
    fn providers_that_bind_registrations_to_endpoints_are_refused_with_the_reason() {
        for name in ["efa", "EFA", "cxi", "verbs;ofi_rxd"] {
            let refused = traits(name).unwrap_err();
            let FabricError::ProviderUnsupported { name: named, .. } = &refused else { panic!("{refused}") };
            assert_eq!(named, name);
            assert!(refused.to_string().contains("tcp"), "{refused}");
        }
    }
}
