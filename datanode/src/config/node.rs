//! The settings of a data node. The program that runs the node fills them in, and the node validates them when it
//! starts.

use super::DiskTierConfig;
use crate::DataNodeError;
use quarry_fabric::{Provider, RailName, UserGroup};
use quarry_trust::{Limits, Trust};
use quarry_wire::{
    certificate::{Certificate, Role},
    ids::{ClusterUuid, NodeId},
    limits::{EXTENT_BYTES, LABEL_BYTES_MAX, LANES_MAX, REGION_BYTES_FULL, REGION_BYTES_MAX, REGION_BYTES_MIN},
    signed::{PublicKey, SecretKey, Signed},
};
use std::{
    fmt,
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

/// Maximum number of regions per node.
const REGIONS_MAX: usize = 256;
/// Shortest and longest time between heartbeats.
const HEARTBEAT_MIN: Duration = Duration::from_millis(10);
const HEARTBEAT_MAX: Duration = Duration::from_secs(60);
/// Bounds of the read key rotation interval. Each rotation costs every reader one refused read.
const ROTATE_EVERY_MIN: Duration = Duration::from_secs(1);
const ROTATE_EVERY_MAX: Duration = Duration::from_secs(366 * 24 * 3600);

/// Storage of a node's signing key.
pub trait KeySource: Send + Sync + fmt::Debug {
    /// Reads the current key and its certificate. May block.
    ///
    /// # Errors
    /// A message that explains why they cannot be used.
    fn read(&self) -> Result<(SecretKey, Signed<Certificate>), String>;
}

/// A data node's failure domains, at most [`LABEL_BYTES_MAX`] bytes each. Where possible, the copies of a value are
/// placed in different zones, or else on different hosts. Empty labels are ignored.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Labels {
    /// The machine.
    pub host: String,
    /// A group of machines that fail together, such as a rack or a room.
    pub zone: String,
}

/// Who reaches a data node through its local path. By default those are the processes of its own user in its network
/// namespace.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LocalPathConfig {
    /// A Unix socket in the file system, which other network namespaces can share.
    pub socket: Option<PathBuf>,
    /// Further users, who are trusted with all of the node's memory.
    pub group: Option<UserGroup>,
}

/// The ports on which a data node's fabric endpoints listen.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PortRange {
    first: u16,
    last: u16,
}

impl PortRange {
    /// Parses `FIRST-LAST`. Both belong to the range, and neither is a privileged port.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (first, last) = text.split_once('-')?;
        let first = first.parse().ok()?;
        let last = last.parse().ok()?;
        (1024..=last).contains(&first).then_some(Self { first, last })
    }

    /// All its ports.
    #[must_use]
    pub const fn ports(self) -> std::ops::RangeInclusive<u16> {
        self.first..=self.last
    }

    /// The number of ports.
    #[must_use]
    pub fn count(self) -> usize {
        usize::from(self.last - self.first) + 1
    }

    /// Describes the ranges that are large enough, unless this is one of them.
    #[must_use]
    pub fn check_size(self, lanes_max: usize) -> Option<String> {
        let stripes = Provider::STRIPES_MAX;
        let needed = stripes + lanes_max;
        if self.count() >= needed {
            return None;
        }
        Some(format!("at least {needed} ports: {stripes} for readers, and {lanes_max} for fabric.lanes_max"))
    }

    /// The port at `position`, which wraps around.
    pub(crate) fn nth(self, position: usize) -> u16 {
        self.first + u16::try_from(position % self.count()).expect("less than a number of ports")
    }
}

impl fmt::Display for PortRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.first, self.last)
    }
}

/// The configuration of a data node.
#[derive(Clone, Debug)]
pub struct DataNodeConfig {
    /// The node's id. Never reused for another node.
    pub node: NodeId,
    /// Listen address of the gRPC server. Port 0 lets the system choose.
    pub listen: SocketAddr,
    /// The advertised `host:port`, if it differs from the listen address.
    pub advertise: Option<String>,
    /// The data folder. Created if missing.
    pub data_dir: PathBuf,
    /// `host:port` of every meta node.
    pub metas: Vec<String>,
    /// The cluster.
    pub cluster: ClusterUuid,
    /// Public half of the cluster's root key.
    pub root: PublicKey,
    /// The node's signing key.
    pub key: SecretKey,
    /// The root's certificate for that key, with the data node role.
    pub certificate: Signed<Certificate>,
    /// Supplies the next key and certificate for a key rotation. With `None`, the key cannot be rotated.
    pub key_source: Option<Arc<dyn KeySource>>,
    /// TLS credentials and client authentication.
    pub trust: Trust,
    /// Resource limits for gRPC clients.
    pub limits: Limits,
    /// The node's failure domains.
    pub labels: Labels,
    /// Size of each region in bytes, 1 MiB to 16 GiB.
    pub region_bytes: Vec<u64>,
    /// Prefaults all memory at startup, which avoids later page faults and detects a memory shortage early.
    pub populate: bool,
    /// `None` keeps `cache` values in memory only.
    pub disk_tier: Option<DiskTierConfig>,
    /// Local address of the fabric endpoints.
    pub fabric_bind: IpAddr,
    /// Further rails. If there are any and `fabric_bind` is 127.0.0.1, the first takes its place.
    pub rails: Vec<RailName>,
    /// The ports of the fabric endpoints. `None` lets the system choose.
    pub fabric_ports: Option<PortRange>,
    /// The libfabric provider. `None` selects the default for the installed library.
    pub provider: Option<String>,
    /// The algorithm of the fabric's TCP sockets. `None` keeps the default.
    pub congestion_control: Option<quarry_fabric::CongestionControl>,
    /// The local path.
    pub local_path: LocalPathConfig,
    /// Time between two heartbeats to each meta node.
    pub heartbeat: Duration,
    /// Read key rotation interval, with 10% jitter.
    pub rotate_every: Duration,
    /// Maximum number of open lanes on each rail. Additional writers share lanes.
    pub lanes_max: usize,
    /// `host:port` of this process's metrics server, if any. Reported by `NodeStatus`.
    pub admin_address: Option<String>,
}

impl DataNodeConfig {
    /// Validates the settings. The keyring verifies signatures.
    pub(crate) fn check(&self) -> Result<(), DataNodeError> {
        let invalid = |field: &'static str, expected: &str, found: String| {
            Err(DataNodeError::Config { field, expected: expected.to_owned(), found })
        };
        if self.metas.is_empty() {
            return invalid("metas", "at least one host:port", "none".to_owned());
        }
        for address in self.metas.iter().chain(&self.advertise) {
            let port = address.rsplit_once(':').filter(|(host, _)| !host.is_empty()).map(|(_, port)| port.parse());
            if !matches!(port, Some(Ok(1..=u16::MAX))) {
                return invalid("metas and advertise", "host:port", format!("{address:?}"));
            }
        }
        if self.advertise.is_none() && self.listen.ip().is_unspecified() {
            let expected = "set when listening on an unspecified address: others must know how to reach this node";
            return invalid("advertise", expected, "nothing".to_owned());
        }
        for label in [&self.labels.host, &self.labels.zone] {
            if label.len() > LABEL_BYTES_MAX {
                return invalid("labels", "at most 64 bytes each", format!("{} bytes", label.len()));
            }
        }
        if self.region_bytes.is_empty() || self.region_bytes.len() > REGIONS_MAX {
            return invalid("region_bytes", "1 to 256 regions", format!("{}", self.region_bytes.len()));
        }
        for bytes in &self.region_bytes {
            let unit = if *bytes >= REGION_BYTES_FULL { EXTENT_BYTES } else { REGION_BYTES_MIN };
            let fits = (REGION_BYTES_MIN..=REGION_BYTES_MAX).contains(bytes) && bytes.is_multiple_of(unit);
            if !fits || usize::try_from(*bytes).is_err() {
                let expected = "1 MiB to 16 GiB, in whole MiB (from 1 GiB on in multiples of 64 MiB)";
                return invalid("region_bytes", expected, format!("{bytes}"));
            }
        }
        if let Some(tier) = self.disk_tier.as_ref().filter(|tier| tier.size_bytes < DiskTierConfig::SIZE_BYTES_MIN) {
            return invalid("disk_tier", "at least 64 MiB", format!("{} bytes", tier.size_bytes));
        }
        if !(HEARTBEAT_MIN..=HEARTBEAT_MAX).contains(&self.heartbeat) {
            return invalid("heartbeat", "10 ms to 60 s", format!("{:?}", self.heartbeat));
        }
        if !(ROTATE_EVERY_MIN..=ROTATE_EVERY_MAX).contains(&self.rotate_every) {
            return invalid("rotate_every", "1 s to 366 days", format!("{:?}", self.rotate_every));
        }
        if !(1..=LANES_MAX).contains(&self.lanes_max) {
            return invalid("lanes_max", "1 to 256", self.lanes_max.to_string());
        }
        if let Some(ports) = self.fabric_ports
            && let Some(expected) = ports.check_size(self.lanes_max)
        {
            return invalid("fabric_ports", &expected, ports.to_string());
        }
        if let Err(error) = self.limits.check() {
            return invalid(error.name, &error.expected, error.found.to_string());
        }
        if let Err((expected, found)) = check_certificate(self.node, &self.key, &self.certificate.statement) {
            return invalid("certificate", &expected, found);
        }
        if let Some(identity) = self.trust.identity()
            && identity.node_as(Role::DataNode) != Some(self.node)
        {
            return invalid("credentials", &format!("those of {} as datanode", self.node), identity.to_string());
        }
        Ok(())
    }
}

/// Checks that `certificate` lets `node` sign with `key`. The error is `(expected, found)`.
pub(crate) fn check_certificate(
    node: NodeId,
    key: &SecretKey,
    certificate: &Certificate,
) -> Result<(), (String, String)> {
    if certificate.role != Role::DataNode {
        return Err(("one for the role datanode".to_owned(), certificate.role.to_string()));
    }
    if certificate.node != node {
        return Err((format!("one of {node}"), format!("one of {}", certificate.node)));
    }
    if certificate.key != key.public() {
        return Err((format!("one for the key {}", key.public()), certificate.key.to_string()));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_range_is_ordered_unprivileged_and_holds_all_readers_and_lanes() {
        for invalid in ["", "7600", "7600-", "7601-7600", "0-9000", "1023-9000", "7600-65536", "1-2-3"] {
            assert_eq!(PortRange::parse(invalid), None, "{invalid}");
        }
        let range = PortRange::parse("65524-65535").unwrap();
        assert_eq!([0, 11, 12].map(|position| range.nth(position)), [65524, 65535, 65524]);
        assert_eq!(range.check_size(8), None);
        assert!(range.check_size(9).unwrap().starts_with("at least 13 ports"));
    }
}
