//! Requirements that a provider must meet for this crate's guarantees.
//!
//! The checks use only name, version and settings, so they can be tested without RDMA hardware. The rules for hardware
//! come from libfabric's documentation and source and have never been run on a real card.

use crate::FabricError;

/// The first `ofi_rxm` version (1.18.1) whose endpoints reconnect after a refused operation.
const RECONNECTS_SINCE: ProviderVersion = ProviderVersion { release: 118, revision: 10 };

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
        Self { release: major * 100 + minor, revision: 90 }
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

/// Checks that a hardware provider supports fencing. `cache_monitor` is the value of `FI_MR_CACHE_MONITOR` when
/// libfabric was loaded.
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
        let (release, revision) = (found.release, found.revision);
        let found = format!("{}.{}.{}", release / 100, release % 100, revision / 10);
        return Err(FabricError::ProviderTooOld { name: name.to_owned(), found, needed: "1.18.1" });
    }
    if cache_monitor != Some("disabled") {
        let found = cache_monitor.unwrap_or("unset").to_owned();
        return Err(FabricError::RegistrationCache { name: name.to_owned(), found });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const VERBS: &str = "verbs;ofi_rxm";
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
        for monitor in [None, Some("memhooks"), Some("userfaultfd"), Some("")] {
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
        assert!(at(118, 0).is_err());
        assert_eq!(at(118, 10), Ok(()));
        assert_eq!(at(200, 0), Ok(()));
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
