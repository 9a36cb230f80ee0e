//! Interceptors that send and check the `quarry-protocol` version header. The client side also propagates the call id.

use crate::{
    call_id::{self, CallId},
    refusal::Refusal,
    v1,
};
use quarry_wire::limits::{PROTOCOL_MAX, PROTOCOL_MIN};
use tonic::{Request, Status, metadata::AsciiMetadataValue, service::Interceptor};

/// The header with the caller's supported versions: one version (`7`) or an inclusive range (`5-7`).
pub const HEADER: &str = "quarry-protocol";

/// Adds the supported versions and the current [`CallId`], if any, to every call of a client.
#[derive(Clone, Copy, Debug, Default)]
pub struct Announce;

impl Interceptor for Announce {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        request.metadata_mut().insert(HEADER, format_versions(PROTOCOL_MIN, PROTOCOL_MAX));
        if let Some(id) = CallId::current() {
            request.metadata_mut().insert(call_id::HEADER, id.header());
        }
        Ok(request)
    }
}

/// Refuses callers that share no protocol version with this build. One common version suffices, which allows rolling
/// upgrades.
#[derive(Clone, Copy, Debug, Default)]
pub struct Check;

impl Interceptor for Check {
    fn call(&mut self, request: Request<()>) -> Result<Request<()>, Status> {
        // An absent or malformed header counts as version 0, which no build supports.
        let header = request.metadata().get(HEADER).and_then(|value| value.to_str().ok());
        let (min, max) = header.and_then(parse_versions).unwrap_or_default();
        if min <= PROTOCOL_MAX && max >= PROTOCOL_MIN {
            return Ok(request);
        }
        let refusal = v1::UnsupportedProtocol { found: max, min: PROTOCOL_MIN, max: PROTOCOL_MAX };
        Err(Refusal::UnsupportedProtocol(refusal).into_status())
    }
}

fn format_versions(min: u32, max: u32) -> AsciiMetadataValue {
    if min == max {
        return max.into();
    }
    format!("{min}-{max}").parse().expect("digits and a hyphen are ASCII")
}

/// Parses a header into its lowest and highest version.
fn parse_versions(text: &str) -> Option<(u32, u32)> {
    let (min, max) = text.split_once('-').unwrap_or((text, text));
    let min = min.parse().ok()?;
    let max = max.parse().ok()?;
    (min <= max).then_some((min, max))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(header: Option<AsciiMetadataValue>) -> Result<(), Option<Refusal>> {
        let mut request = Request::new(());
        if let Some(header) = header {
            request.metadata_mut().insert(HEADER, header);
        }
        Check.call(request).map(drop).map_err(|status| Refusal::from_status(&status))
    }

    #[test]
    fn an_unsupported_version_is_refused_with_the_supported_range() {
        let above = PROTOCOL_MAX + 1;
        for (header, found) in [
            (None, 0),
            (Some(format_versions(0, 0)), 0),
            (Some(format_versions(above, above)), above),
            (Some(format_versions(above, above + 7)), above + 7),
            (Some("7-5".parse().unwrap()), 0),
            (Some("1-".parse().unwrap()), 0),
            (Some("-1".parse().unwrap()), 0),
            (Some("one".parse().unwrap()), 0),
        ] {
            let expected = v1::UnsupportedProtocol { found, min: PROTOCOL_MIN, max: PROTOCOL_MAX };
            assert_eq!(call(header.clone()), Err(Some(Refusal::UnsupportedProtocol(expected))), "{header:?}");
        }
    }

    #[test]
    fn builds_that_have_one_version_in_common_may_call_each_other() {
        for header in [
            format_versions(PROTOCOL_MAX, PROTOCOL_MAX + 1),
            format_versions(0, PROTOCOL_MIN),
            format_versions(0, u32::MAX),
        ] {
            assert_eq!(call(Some(header)), Ok(()));
        }
        assert!(Check.call(Announce.call(Request::new(())).unwrap()).is_ok());
    }

    #[test]
    fn release_0_5_0_has_a_version_in_common_with_this_build_and_earlier_ones_have_none() {
        assert_eq!(call(Some(format_versions(1, 2))), Ok(()));
        assert!(call(Some(1.into())).is_err());
    }
}
