//! Where a client runs, in terms of the data nodes' labels. It is always stated, and never inferred from an address.

use crate::error::ConnectError;
use quarry_wire::limits::LABEL_BYTES_MAX;
use std::{env, ffi::OsString, str::FromStr};

const HOST_VARIABLE: &str = "QUARRY_HOST";
const ZONE_VARIABLE: &str = "QUARRY_ZONE";
const PLACEMENT_VARIABLE: &str = "QUARRY_PLACEMENT";

/// The host and the zone of a client. The default states neither.
///
/// A client reads the copy on a data node with the same `labels.host`, or else with the same `labels.zone`.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Locality {
    host: String,
    zone: String,
    placement: Option<Placement>,
}

/// Where a client's values get their first copy. The pages of objects are always spread.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum Placement {
    /// On several data nodes in turn, so that large writes and their readers use several links.
    #[default]
    Spread,
    /// On a data node of the client's host, unless that node is unavailable or would evict much earlier than others.
    Host,
}

impl Placement {
    fn parse(option: &'static str, text: &str) -> Result<Self, ConnectError> {
        match text.trim() {
            "spread" => Ok(Self::Spread),
            "host" => Ok(Self::Host),
            _ => {
                Err(ConnectError::Option { option, expected: "spread or host".to_owned(), found: format!("{text:?}") })
            }
        }
    }
}

impl FromStr for Placement {
    type Err = ConnectError;

    /// Reads `spread` or `host`.
    fn from_str(text: &str) -> Result<Self, ConnectError> {
        Self::parse("placement", text)
    }
}

/// How far a data node is from a client, nearest first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Distance {
    Host,
    Zone,
    /// Elsewhere, or unknown.
    Far,
}

impl Locality {
    /// States a host and a zone. Surrounding whitespace is ignored, and an empty label is not stated.
    ///
    /// # Errors
    /// [`ConnectError::Option`] if a label has more than 64 bytes.
    pub fn new(host: &str, zone: &str) -> Result<Self, ConnectError> {
        Ok(Self { host: label("host", host)?, zone: label("zone", zone)?, placement: None })
    }

    /// States where the client's values go. [`Placement::Host`] needs a host by the time the client connects.
    #[must_use]
    pub fn with_placement(self, placement: impl Into<Option<Placement>>) -> Self {
        Self { placement: placement.into(), ..self }
    }

    /// Takes the settings that are not stated from `$QUARRY_HOST`, `$QUARRY_ZONE` and `$QUARRY_PLACEMENT`.
    ///
    /// # Errors
    /// [`ConnectError::Option`] if such a variable is invalid, or if [`Placement::Host`] is left without a host.
    pub fn or_environment(self) -> Result<Self, ConnectError> {
        self.or_variables(env::var_os)
    }

    /// The host, or an empty string.
    #[must_use]
    pub fn host(&self) -> &str {
        &self.host
    }

    /// The zone, or an empty string.
    #[must_use]
    pub fn zone(&self) -> &str {
        &self.zone
    }

    /// Where the client's values go.
    #[must_use]
    pub fn placement(&self) -> Placement {
        self.placement.unwrap_or_default()
    }

    pub(crate) fn check(&self) -> Result<(), ConnectError> {
        if self.placement() == Placement::Host && self.host.is_empty() {
            let expected = format!("set, or else {HOST_VARIABLE}, when the placement is host");
            return Err(ConnectError::Option { option: "host", expected, found: "none".to_owned() });
        }
        Ok(())
    }

    /// The labels of a data node, which the directory has checked.
    pub(crate) fn of_node(host: &str, zone: &str) -> Self {
        Self { host: host.trim().to_owned(), zone: zone.trim().to_owned(), placement: None }
    }

    pub(crate) fn distance(&self, other: &Self) -> Distance {
        let is_same = |one: &str, two: &str| !one.is_empty() && one == two;
        if is_same(&self.host, &other.host) {
            Distance::Host
        } else if is_same(&self.zone, &other.zone) {
            Distance::Zone
        } else {
            Distance::Far
        }
    }

    fn or_variables(self, read: impl Fn(&'static str) -> Option<OsString>) -> Result<Self, ConnectError> {
        let fill = |stated: String, option: &'static str| {
            let Some(value) = read(option) else { return Ok(stated) };
            if !stated.is_empty() {
                return Ok(stated);
            }
            let invalid = || ConnectError::Option { option, expected: "UTF-8".to_owned(), found: format!("{value:?}") };
            label(option, value.to_str().ok_or_else(invalid)?)
        };
        let variable = read(PLACEMENT_VARIABLE).unwrap_or_default();
        let placement = match (self.placement, variable.to_string_lossy().trim()) {
            (Some(_), _) | (None, "") => self.placement,
            (None, text) => Some(Placement::parse(PLACEMENT_VARIABLE, text)?),
        };
        let filled = Self { host: fill(self.host, HOST_VARIABLE)?, zone: fill(self.zone, ZONE_VARIABLE)?, placement };
        filled.check()?;
        Ok(filled)
    }
}

fn label(option: &'static str, text: &str) -> Result<String, ConnectError> {
    let text = text.trim();
    if text.len() > LABEL_BYTES_MAX {
        let expected = format!("a label of at most {LABEL_BYTES_MAX} bytes");
        return Err(ConnectError::Option { option, expected, found: format!("{} bytes", text.len()) });
    }
    Ok(text.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::ffi::OsStringExt as _;

    fn at(host: &str, zone: &str) -> Locality {
        Locality::new(host, zone).unwrap()
    }

    fn with_variables(stated: Locality, host: &[u8], zone: &[u8]) -> Result<Locality, String> {
        let read = |name| match name {
            HOST_VARIABLE => Some(OsString::from_vec(host.to_vec())),
            ZONE_VARIABLE => Some(OsString::from_vec(zone.to_vec())),
            _ => None,
        };
        stated.or_variables(read).map_err(|error| error.to_string())
    }

    #[test]
    fn the_same_host_is_nearer_than_the_same_zone_and_empty_labels_match_nothing() {
        let nodes = [at("h1", ""), at("h2", "a"), at("h3", "b"), at("", "")];
        let distances = |client: Locality| nodes.each_ref().map(|node| client.distance(node));
        assert_eq!(distances(at("h1", "a")), [Distance::Host, Distance::Zone, Distance::Far, Distance::Far]);
        assert_eq!(distances(Locality::default()), [Distance::Far; 4]);
    }

    #[test]
    fn the_environment_fills_only_the_labels_that_are_not_stated() {
        assert_eq!(with_variables(at(" h1\n", " "), &[b'x'; 99], b" rack 2\n"), Ok(at("h1", "rack 2")));
        assert_eq!(with_variables(Locality::default(), b"", b"  "), Ok(Locality::default()));
        assert_eq!(at("", "a").or_variables(|_| None).unwrap(), at("", "a"));
    }

    #[test]
    fn a_stated_placement_precedes_the_variable_and_the_host_placement_needs_a_host() {
        let placement = |stated: Locality, variable: &str| {
            let read = |name| if name == PLACEMENT_VARIABLE { Some(variable.into()) } else { None };
            let filled = stated.or_variables(read);
            filled.map(|it| it.placement()).map_err(|error| error.to_string())
        };
        assert_eq!(placement(at("h1", ""), ""), Ok(Placement::Spread));
        assert_eq!(placement(at("h1", ""), "host\n"), Ok(Placement::Host));
        assert_eq!(placement(at("", "").with_placement(Placement::Spread), "host"), Ok(Placement::Spread));
        let unknown = placement(at("h1", ""), "on").unwrap_err();
        assert_eq!(unknown, "option QUARRY_PLACEMENT must be spread or host, found \"on\"");
        assert!(placement(at("", "a"), "host").unwrap_err().starts_with("option host must be set"));
    }

    #[test]
    fn an_invalid_label_is_refused_by_the_name_of_its_source() {
        assert!(Locality::new(&"h".repeat(64), "").is_ok());
        let error = Locality::new("", &"z".repeat(65)).unwrap_err().to_string();
        assert_eq!(error, "option zone must be a label of at most 64 bytes, found 65 bytes");
        assert!(with_variables(Locality::default(), &[b'h'; 65], b"").unwrap_err().contains("QUARRY_HOST"));
        assert!(with_variables(Locality::default(), b"", b"\xff").unwrap_err().contains("QUARRY_ZONE must be UTF-8"));
    }
}
