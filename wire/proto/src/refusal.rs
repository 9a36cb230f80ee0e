//! Refusals of whole calls: one encoded [`v1::Refusal`] in the details of a gRPC status.

use crate::v1::{self, refusal::Kind};
use prost::Message as _;
use quarry_wire::certificate::Role;
use std::fmt;
use tonic::{Code, Status};

pub use crate::v1::refusal::Kind as Refusal;

/// How `NoSpace.resource` begins, in every release, if a quota is exhausted.
pub const QUOTA: &str = "quota of namespace";

impl v1::UnknownNamespace {
    /// Whether the namespace has existed and was deleted.
    #[must_use]
    pub fn is_deleted(&self) -> bool {
        self.id != 0 && !self.name.is_empty()
    }
}

impl Kind {
    /// The matching gRPC code, for generic gRPC tools.
    #[must_use]
    pub const fn code(&self) -> Code {
        match self {
            Self::NotLeader(_) | Self::NotReady(_) | Self::TooFewNodes(_) => Code::Unavailable,
            Self::Indeterminate(_) => Code::Unknown,
            Self::UnsupportedProtocol(_)
            | Self::WrongCluster(_)
            | Self::StaleGeneration(_)
            | Self::StaleIncarnation(_)
            | Self::ArmRefused(_)
            | Self::StaleRequest(_)
            | Self::WrongShard(_)
            | Self::NodeRefused(_) => Code::FailedPrecondition,
            Self::NoSpace(_) | Self::TooManyRequests(_) => Code::ResourceExhausted,
            Self::UnknownNamespace(_) | Self::UnknownGrant(_) | Self::UnknownPin(_) => Code::NotFound,
            Self::NamespaceExists(_) | Self::AlreadyBootstrapped(_) => Code::AlreadyExists,
            Self::Malformed(_) | Self::TooLarge(_) | Self::VersionAhead(_) => Code::InvalidArgument,
            Self::Untrusted(_) | Self::Forbidden(_) => Code::PermissionDenied,
        }
    }

    /// The refusal's metric label.
    #[must_use]
    pub const fn name(&self) -> &'static str {
        match self {
            Self::NotLeader(_) => "not_leader",
            Self::Indeterminate(_) => "indeterminate",
            Self::UnsupportedProtocol(_) => "unsupported_protocol",
            Self::WrongCluster(_) => "wrong_cluster",
            Self::StaleGeneration(_) => "stale_generation",
            Self::NotReady(_) => "not_ready",
            Self::NoSpace(_) => "no_space",
            Self::UnknownNamespace(_) => "unknown_namespace",
            Self::NamespaceExists(_) => "namespace_exists",
            Self::Malformed(_) => "malformed",
            Self::UnknownGrant(_) => "unknown_grant",
            Self::UnknownPin(_) => "unknown_pin",
            Self::ArmRefused(_) => "arm_refused",
            Self::TooLarge(_) => "too_large",
            Self::StaleRequest(_) => "stale_request",
            Self::Untrusted(_) => "untrusted",
            Self::StaleIncarnation(_) => "stale_incarnation",
            Self::AlreadyBootstrapped(_) => "already_bootstrapped",
            Self::TooManyRequests(_) => "too_many_requests",
            Self::VersionAhead(_) => "version_ahead",
            Self::WrongShard(_) => "wrong_shard",
            Self::TooFewNodes(_) => "too_few_nodes",
            Self::Forbidden(_) => "forbidden",
            Self::NodeRefused(_) => "node_refused",
        }
    }

    /// The exhausted resource, without details in parentheses. Empty for refusals that are not about a resource.
    #[must_use]
    pub fn resource(&self) -> &str {
        let resource = match self {
            Self::NoSpace(it) => &it.resource,
            Self::TooManyRequests(it) => &it.resource,
            Self::TooFewNodes(_) => "data nodes",
            Self::TooLarge(it) => &it.what,
            _ => "",
        };
        resource.split(" (").next().unwrap_or_default()
    }

    /// Encodes the refusal as a gRPC status.
    #[must_use]
    pub fn into_status(self) -> Status {
        let code = self.code();
        let message = self.to_string();
        let details = v1::Refusal::from(self).encode_to_vec();
        Status::with_details(code, message, details.into())
    }

    /// Decodes the refusal in `status`. Returns `None` if it has none, as after a network or process failure.
    #[must_use]
    pub fn from_status(status: &Status) -> Option<Self> {
        if status.details().is_empty() {
            return None;
        }
        v1::Refusal::decode(status.details()).ok()?.into_kind()
    }

    /// Builds the refusal of an operation on a node.
    #[must_use]
    pub fn node_refused(reason: v1::node_refused::Reason, node: u64, why: impl fmt::Display) -> Self {
        Self::NodeRefused(v1::NodeRefused { reason: reason.into(), node, why: why.to_string(), group: 0, lag: 0 })
    }

    /// Builds the refusal of an invalid field.
    #[must_use]
    pub fn malformed(field: &str, expected: impl fmt::Display, found: impl fmt::Display) -> Self {
        Self::Malformed(v1::Malformed {
            field: field.to_owned(),
            expected: expected.to_string(),
            found: found.to_string(),
        })
    }
}

impl From<Kind> for Status {
    fn from(refusal: Kind) -> Self {
        refusal.into_status()
    }
}

/// The resources of a listener's refusals, and the settings that limit them.
const LIMIT_SETTINGS: [(&str, &str); 6] = [
    ("connections", "limits.connections_max"),
    ("connections of one client", "limits.connections_per_client_max"),
    ("calls in flight", "limits.calls_max"),
    ("calls of one client in flight", "limits.calls_per_client_max"),
    ("bytes in flight", "limits.bytes_max"),
    ("bytes of one client in flight", "limits.bytes_per_client_max"),
];

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotLeader(it) if it.leader == 0 => {
                write!(f, "group {} has no leader known to this node: try again, or try another node", it.group)
            }
            Self::NotLeader(it) => {
                write!(f, "group {} is led by node-{} at {}: send the request there", it.group, it.leader, it.address)
            }
            Self::Indeterminate(it) => write!(f, "the outcome is not known: {}", it.why),
            Self::UnsupportedProtocol(it) => write!(
                f,
                "protocol version {} is not supported, only versions {} to {} are: upgrade the older side",
                it.found, it.min, it.max
            ),
            Self::WrongCluster(it) => {
                write!(
                    f,
                    "this is cluster {}, the request is for {}",
                    hex::encode(&it.expected),
                    hex::encode(&it.found)
                )
            }
            Self::StaleGeneration(it) => {
                write!(f, "the cluster is in generation {}, the request is for generation {}", it.expected, it.found)
            }
            Self::NotReady(it) => write!(f, "not ready: {}; try again in {} ms", it.why, it.retry_after_ms),
            Self::NoSpace(it) => {
                write!(f, "no space in {}: {} bytes needed, {} free", it.resource, it.needed_bytes, it.free_bytes)?;
                if it.terminal { Ok(()) } else { write!(f, "; try again in {} ms", it.retry_after_ms) }
            }
            Self::UnknownNamespace(it) if it.name.is_empty() => write!(f, "there is no namespace with id {}", it.id),
            Self::UnknownNamespace(it) if it.is_deleted() => {
                write!(f, "the namespace {:?} with id {} was deleted", it.name, it.id)
            }
            Self::UnknownNamespace(it) => write!(f, "there is no namespace {:?}: create it first", it.name),
            Self::NamespaceExists(it) => write!(f, "the namespace {:?} exists already, with id {}", it.name, it.id),
            Self::Malformed(it) => write!(f, "{} must be {}, found {}", it.field, it.expected, it.found),
            Self::UnknownGrant(it) => match &it.grant {
                Some(grant) => write!(
                    f,
                    "grant {}/{} is not known here: it was never armed, or closed long ago",
                    grant.shard,
                    grant.sequence.map_or(0, |s| s.number)
                ),
                None => f.write_str("the grant is not known here"),
            },
            Self::UnknownPin(it) => {
                write!(f, "the caller holds no pin {}: it expired, was released, or never existed", ordinal(it.pin))
            }
            Self::ArmRefused(it) => write!(
                f,
                "the grant cannot be armed ({}): expected {}, found {}",
                it.reason().as_str_name(),
                it.expected,
                it.found
            ),
            Self::TooLarge(it) => write!(f, "{} is too large: at most {}, found {}", it.what, it.limit, it.found),
            Self::StaleRequest(it) => write!(
                f,
                "the request was not executed: its ID is stamped {} ms, and outcomes that old may be forgotten; use a new ID stamped above {} ms",
                it.found_ms, it.floor_ms
            ),
            Self::Untrusted(it) => write!(f, "not trusted: {}", it.why),
            Self::StaleIncarnation(it) => write!(
                f,
                "the region's incarnation is {}, the request names {}",
                ordinal(it.expected),
                ordinal(it.found)
            ),
            Self::AlreadyBootstrapped(it) => {
                write!(f, "this node already belongs to cluster {}", hex::encode(&it.cluster))
            }
            Self::TooManyRequests(it) => {
                write!(f, "too many requests: {} is limited to {}", it.resource, it.limit)?;
                if let Some((_, setting)) = LIMIT_SETTINGS.iter().find(|(resource, _)| *resource == it.resource) {
                    write!(f, " by the node's {setting}")?;
                }
                if it.found > 0 {
                    write!(f, ", found {}", it.found)?;
                }
                if it.retry_after_ms > 0 { write!(f, "; try again in {} ms", it.retry_after_ms) } else { Ok(()) }
            }
            Self::VersionAhead(it) => write!(
                f,
                "the version's clock is {} ms, the meta nodes' is {} ms: more than {} ms ahead; set the writer's clock",
                it.version_ms, it.wall_ms, it.limit_ms
            ),
            Self::TooFewNodes(it) => {
                let needed = it.needed;
                let found = it.found;
                let silent = it.silent;
                write!(f, "{needed} data nodes with capacity are needed (answering: {found}, silent: {silent})")?;
                if !it.drained.is_empty() {
                    let drained: Vec<String> =
                        it.drained.iter().map(|node| quarry_wire::ids::NodeId(*node).to_string()).collect();
                    write!(f, "; drained or out of use: {}", drained.join(", "))?;
                }
                write!(f, "; try again in {} ms", it.retry_after_ms)
            }
            Self::Forbidden(it) => write_forbidden(f, it),
            Self::NodeRefused(it) => f.write_str(&it.why),
            Self::WrongShard(it) => {
                write!(f, "the request is for shard {}, its key belongs to shard {}", it.found, it.expected)
            }
        }
    }
}

/// Names the request without its gRPC service, and says how to get a role that a client can have.
fn write_forbidden(f: &mut fmt::Formatter<'_>, forbidden: &v1::Forbidden) -> fmt::Result {
    let v1::Forbidden { method, found, expected } = forbidden;
    let request = method.rsplit('/').next().unwrap_or_default();
    let client_roles = [Role::Reader, Role::Writer, Role::Admin];
    match client_roles.iter().find(|role| expected.contains(&role.to_string())) {
        Some(role) => write!(
            f,
            "this request ({request}) needs the role {role}, but the caller is {found}: use credentials with that role, which quarry keys client makes"
        ),
        None => {
            write!(f, "this request ({request}) must come from {}, but the caller is {found}", expected.join(" or "))
        }
    }
}

fn ordinal(it: Option<v1::Ordinal>) -> String {
    it.map_or_else(|| "none".to_owned(), |it| format!("{}.{}", it.generation, it.number))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_round_trips_through_a_status() {
        let refusal = Kind::TooLarge(v1::TooLarge { what: "value".into(), limit: 10, found: 11 });
        let status = refusal.clone().into_status();
        assert_eq!(status.code(), Code::InvalidArgument);
        assert_eq!(Kind::from_status(&status), Some(refusal));
        assert_eq!(Kind::from_status(&Status::unavailable("no route")), None);
    }

    #[test]
    fn the_resource_label_omits_details() {
        let resource = "memory (4096 bytes in one piece)".to_owned();
        assert_eq!(Kind::NoSpace(v1::NoSpace { resource, ..Default::default() }).resource(), "memory");
        assert_eq!(Kind::malformed("a", "b", "c").resource(), "");
    }

    #[test]
    fn a_limit_message_includes_usage_and_retry_delay() {
        let mut it = v1::TooManyRequests { resource: "calls".into(), limit: 7, retry_after_ms: 50, found: 8 };
        let message = Kind::TooManyRequests(it.clone()).to_string();
        assert_eq!(message, "too many requests: calls is limited to 7, found 8; try again in 50 ms");
        (it.found, it.retry_after_ms) = (0, 0);
        assert_eq!(Kind::TooManyRequests(it).to_string(), "too many requests: calls is limited to 7");
    }

    #[test]
    fn a_refused_role_has_a_remedy_and_no_grpc_path() {
        let message = |roles: &[&str]| {
            let method = "/quarry.v1.Admin/Status".to_owned();
            let expected = roles.iter().map(ToString::to_string).collect();
            Kind::Forbidden(v1::Forbidden { method, found: "bob".into(), expected }).to_string()
        };
        assert_eq!(
            message(&["admin", "meta"]),
            "this request (Status) needs the role admin, but the caller is bob: use credentials with that role, which quarry keys client makes"
        );
        assert_eq!(message(&["meta"]), "this request (Status) must come from meta, but the caller is bob");
    }
}
