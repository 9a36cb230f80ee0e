//! The table of which roles may make which calls. Unlisted calls are denied.
//!
//! A node's server checks every call against it. The table also decides which limit on calls in flight applies.
//!
//! For calls that concern a specific node or writer, the service also checks the identity (see [`crate::Caller`]).

use quarry_wire::certificate::Role::{self, Admin, DataNode, Meta, Reader, Writer};

const ALL_ROLES: &[Role] = &[Meta, DataNode, Writer, Reader, Admin];

/// The allowed roles, by method path.
const CALLS: &[(&str, &[Role])] = &[
    ("/quarry.v1.Control/Describe", ALL_ROLES),
    ("/quarry.v1.Control/CreateNamespace", &[Admin]),
    ("/quarry.v1.Control/Publish", &[DataNode]),
    ("/quarry.v1.Control/Seal", &[Writer]),
    ("/quarry.v1.Control/Delete", &[Writer]),
    ("/quarry.v1.Control/Resolve", &[Reader, Writer]),
    ("/quarry.v1.Control/Pin", &[Reader, Writer]),
    ("/quarry.v1.Control/LookupShards", &[Reader, Writer]),
    ("/quarry.v1.Control/KeepPins", &[Reader, Writer]),
    ("/quarry.v1.Control/Exists", &[Reader, Writer]),
    ("/quarry.v1.Control/List", &[Reader, Writer]),
    ("/quarry.v1.Control/ReportPaths", &[Reader, Writer]),
    ("/quarry.v1.Registry/RegisterRegion", &[DataNode]),
    ("/quarry.v1.Registry/RecordRegion", &[DataNode]),
    ("/quarry.v1.Registry/Heartbeat", &[DataNode]),
    ("/quarry.v1.Registry/AnnounceStop", &[DataNode]),
    ("/quarry.v1.Registry/Deregister", &[DataNode]),
    ("/quarry.v1.Registry/Silences", &[Meta]),
    ("/quarry.v1.Registry/AdmitCertificate", &[DataNode]),
    ("/quarry.v1.Registry/Batches", &[DataNode]),
    ("/quarry.v1.Registry/Resign", &[DataNode]),
    ("/quarry.v1.Registry/CheckCopy", &[DataNode]),
    ("/quarry.v1.Admin/Bootstrap", &[Admin]),
    // During bootstrap and membership changes, a meta node checks that its peer is blank.
    ("/quarry.v1.Admin/Status", &[Admin, Meta]),
    ("/quarry.v1.Admin/StateHash", &[Admin]),
    ("/quarry.v1.Admin/SaveGroup", &[Admin]),
    ("/quarry.v1.Admin/NewBackupKey", &[Admin]),
    ("/quarry.v1.Admin/Stamp", &[Admin]),
    ("/quarry.v1.Admin/TransferLeader", &[Admin]),
    ("/quarry.v1.Admin/BalanceLeaders", &[Admin]),
    ("/quarry.v1.Admin/Drain", &[Admin]),
    ("/quarry.v1.Admin/ApplyRevocations", &[Admin]),
    ("/quarry.v1.Admin/ChangeMembers", &[Admin]),
    ("/quarry.v1.Admin/SetStanding", &[Admin]),
    ("/quarry.v1.Admin/ForgetNode", &[Admin]),
    ("/quarry.v1.Admin/FinishUpgrade", &[Admin]),
    ("/quarry.v1.DataNode/Arm", &[Writer]),
    ("/quarry.v1.DataNode/Commit", &[Writer]),
    ("/quarry.v1.DataNode/Confirm", &[DataNode]),
    ("/quarry.v1.DataNode/MoveCopies", &[Meta]),
    ("/quarry.v1.DataNode/Close", &[Writer]),
    ("/quarry.v1.DataNode/RegionRecord", &[Reader, Writer]),
    ("/quarry.v1.DataNode/ReadFrames", &[Reader, Writer]),
    ("/quarry.v1.DataNode/ReportDamage", &[Reader, Writer]),
    ("/quarry.v1.DataNode/RotateRegion", &[Admin]),
    ("/quarry.v1.DataNode/RotateKey", &[Admin]),
    // The directory's leader probes a data node before it lets another process register under the same node id.
    ("/quarry.v1.DataNode/NodeStatus", &[Admin, Meta]),
    ("/quarry.v1.Durability/GrantWith", &[Writer]),
    ("/quarry.v1.Durability/Locate", &[Reader, Writer]),
    ("/quarry.v1.Durability/ReportPages", &[DataNode]),
    ("/quarry.v1.Durability/Evacuate", &[Admin]),
    // A stopping data node watches its own drain.
    ("/quarry.v1.Durability/DrainProgress", &[Admin, DataNode]),
    ("/quarry.v1.Durability/ForgetDisk", &[Admin]),
    ("/quarry.v1.Durability/ListOrphans", &[Admin]),
    ("/quarry.v1.Durability/DecideOrphans", &[Admin]),
    ("/quarry.v1.Journal/ReadPage", &[Reader, Writer]),
    ("/quarry.v1.Journal/ReleaseTickets", &[Reader, Writer]),
    ("/quarry.v1.Journal/ReportRead", &[Reader, Writer]),
    ("/quarry.v1.Journal/FetchPage", &[DataNode]),
    ("/quarry.v1.Journal/LoadPages", &[Meta]),
    ("/quarry.v1.Journal/RepairPages", &[Meta]),
    ("/quarry.v1.Stripes/OpenStripes", &[Reader, Writer]),
    ("/quarry.v1.Fabric/DescribeFabric", &[Reader, Writer, Admin]),
    ("/quarry.v1.Tier/SpillCopies", &[Meta]),
    ("/quarry.v1.Tier/LoadCopies", &[Meta]),
    ("/quarry.v1.Tier/FetchToDisk", &[Meta]),
    ("/quarry.v1.Tier/ReadDisk", &[DataNode]),
    ("/quarry.v1.Replenish/FetchCopies", &[Meta]),
    ("/quarry.v1.Replenish/ReadRanges", &[DataNode]),
    ("/quarry.v1.Objects/CreateObjectNamespace", &[Admin]),
    ("/quarry.v1.Objects/DescribeObjects", ALL_ROLES),
    ("/quarry.v1.Objects/OpenObject", &[Writer]),
    ("/quarry.v1.Objects/ReserveRoom", &[Writer]),
    ("/quarry.v1.Objects/GrantPages", &[Writer]),
    ("/quarry.v1.Objects/RenewObject", &[Writer]),
    ("/quarry.v1.Objects/AbortObject", &[Writer]),
    ("/quarry.v1.Objects/PublishObject", &[Writer]),
    ("/quarry.v1.Objects/BeginPart", &[Writer]),
    ("/quarry.v1.Objects/EndPart", &[Writer]),
    ("/quarry.v1.Objects/CompleteMultipart", &[Writer]),
    // An administrator ends abandoned uploads, which take journal space from all namespaces.
    ("/quarry.v1.Objects/AbortMultipart", &[Writer, Admin]),
    ("/quarry.v1.Objects/ListParts", &[Reader, Writer]),
    ("/quarry.v1.Objects/ListMultiparts", &[Reader, Writer, Admin]),
    ("/quarry.v1.Objects/ReadPartTable", &[Reader, Writer]),
    ("/quarry.v1.Objects/NameObjects", &[Writer]),
    ("/quarry.v1.Objects/ListNamed", &[Reader, Writer]),
    ("/quarry.v1.Objects/PersistNamed", &[Meta]),
    ("/quarry.v1.Objects/KeepNamed", &[Meta]),
    ("/quarry.v1.Objects/CheckKeeper", &[Meta]),
    ("/quarry.v1.Objects/CountPuts", &[Reader, Writer]),
    ("/quarry.v1.Objects/OpenObjects", &[Writer]),
    ("/quarry.v1.Objects/PublishObjects", &[Writer]),
    ("/quarry.v1.Objects/StatObjects", &[Reader, Writer]),
    ("/quarry.v1.Objects/ListObjects", &[Reader, Writer]),
    ("/quarry.v1.Objects/PersistObjects", &[Writer]),
    ("/quarry.v1.Objects/DeleteObjects", &[Writer]),
    ("/quarry.v1.Objects/StoreMd5", &[Writer]),
    ("/quarry.v1.Objects/ObjectsStatus", &[Admin, Meta]),
    ("/quarry.v1.Namespaces/SetNamespace", &[Admin]),
    ("/quarry.v1.Namespaces/DeleteNamespace", &[Admin]),
    ("/quarry.v1.Namespaces/DeleteProgress", &[Admin]),
    ("/quarry.v1.Namespaces/ClearNamespace", &[Admin]),
    ("/quarry.v1.Namespaces/ClearProgress", &[Admin]),
    // An administrator removes the heads of a namespace when it clears that.
    ("/quarry.v1.Heads/SwapHead", &[Writer, Admin]),
    ("/quarry.v1.Heads/WatchHead", &[Reader, Writer]),
    ("/quarry.v1.Heads/ListHeads", &[Reader, Writer, Admin]),
    ("/quarry.v1.Heads/ListReaders", &[Reader, Writer]),
    ("/quarry.v1.Origins/StatOrigin", &[Reader, Writer]),
    ("/quarry.v1.Origins/ReadOrigin", &[Reader, Writer]),
    ("/quarry.v1.Origins/ListOrigin", &[Reader, Writer]),
    ("/quarry.v1.Origins/CheckOrigin", &[Admin]),
    ("/quarry.v1.Origins/Look", &[Meta]),
    ("/quarry.v1.Origins/FindAbsent", &[Meta]),
    ("/quarry.v1.Origins/PutOrigin", &[Meta]),
    ("/quarry.v1.Origins/BeginUpload", &[Meta]),
    ("/quarry.v1.Origins/StagePart", &[Meta]),
    ("/quarry.v1.Origins/CommitUpload", &[Meta]),
    ("/quarry.v1.Origins/AbortUpload", &[Meta]),
    ("/quarry.v1.Origins/DeleteOrigin", &[Meta]),
    ("/quarry.v1.Origins/InspectFolders", &[Meta]),
    ("/quarry.v1.Origins/CheckCreateOnce", &[Meta]),
    ("/quarry.v1.Encryption/EncryptionStatus", &[Admin, Meta]),
    ("/quarry.v1.Encryption/RotateMasterKey", &[Admin]),
    ("/quarry.v1.Encryption/RotateDataKey", &[Admin]),
    // Each call on the stream needs its own roles.
    ("/quarry.v1.Multiplex/Calls", ALL_ROLES),
    ("/quarry.raft.v1.Peer/Link", &[Meta]),
    ("/quarry.raft.v1.Peer/AskSnapshot", &[Meta]),
    ("/quarry.raft.v1.Peer/SendSnapshot", &[Meta]),
    ("/grpc.health.v1.Health/Check", ALL_ROLES),
    ("/grpc.health.v1.Health/List", ALL_ROLES),
    ("/grpc.health.v1.Health/Watch", ALL_ROLES),
];

/// The roles that may call `path` (`/package.Service/Method`), or `None` for an unknown method.
#[must_use]
pub fn callers(path: &str) -> Option<&'static [Role]> {
    CALLS.iter().find(|(call, _)| *call == path).map(|(_, roles)| *roles)
}

/// Whether the role `reader` is enough for `path`.
pub(crate) fn is_for_readers(path: &str) -> bool {
    callers(path).is_some_and(|roles| roles.contains(&Reader))
}

/// Selects the admission budget of a call (see [`crate::ListenerPolicy::admission`]).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CallKind {
    /// Raft traffic between meta nodes.
    Raft,
    /// Other calls between nodes.
    Node,
    /// Administrative calls.
    Admin,
    /// Health checks.
    Health,
    /// Opens a multiplexed stream, whose calls are admitted one by one.
    Multiplex,
    /// All other calls.
    Client,
}

/// Classifies a method by the roles that may call it, not by the actual caller. A method that a client may call is thus
/// a client call even if a node makes it, except for health checks.
pub(crate) fn kind(path: &str) -> CallKind {
    match callers(path) {
        Some([Meta]) if path.starts_with("/quarry.raft.") => CallKind::Raft,
        Some([Meta] | [DataNode]) => CallKind::Node,
        Some([Admin, ..]) => CallKind::Admin,
        Some(_) if path.starts_with("/grpc.health.") => CallKind::Health,
        Some(_) if path == quarry_proto::multiplex::PATH => CallKind::Multiplex,
        Some(_) | None => CallKind::Client,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    /// The method paths defined in a `.proto` file.
    fn calls_in(file: &str) -> BTreeSet<String> {
        let (mut package, mut service) = (String::new(), String::new());
        let mut calls = BTreeSet::new();
        for line in file.lines().map(str::trim) {
            let word = |text: &str| text.split([' ', '(', '{', ';']).next().unwrap_or_default().to_owned();
            if let Some(rest) = line.strip_prefix("package ") {
                package = word(rest);
            } else if let Some(rest) = line.strip_prefix("service ") {
                service = word(rest);
            } else if let Some(rest) = line.strip_prefix("rpc ") {
                calls.insert(format!("/{package}.{service}/{}", word(rest)));
            }
        }
        calls
    }

    #[test]
    fn the_table_lists_exactly_the_served_methods() {
        let mut served = calls_in(include_str!("../../proto/proto/quarry.proto"));
        served.append(&mut calls_in(include_str!("../../proto/proto/objects.proto")));
        served.append(&mut calls_in(include_str!("../../proto/proto/namespaces.proto")));
        served.append(&mut calls_in(include_str!("../../proto/proto/heads.proto")));
        served.append(&mut calls_in(include_str!("../../proto/proto/encryption.proto")));
        served.append(&mut calls_in(include_str!("../../proto/proto/multiplex.proto")));
        served.append(&mut calls_in(include_str!("../../../raft/proto/peer.proto")));
        assert!(served.len() > 20, "{served:?}");
        let listed: Vec<String> = CALLS.iter().map(|(path, _)| (*path).to_owned()).collect();
        let ours: BTreeSet<String> = listed.iter().filter(|path| path.starts_with("/quarry.")).cloned().collect();
        assert_eq!(ours, served);
        assert_eq!(listed.iter().collect::<BTreeSet<_>>().len(), listed.len(), "a call is listed once");
    }

    #[test]
    fn methods_are_classified_by_their_callers() {
        for (path, expected) in [
            ("/quarry.raft.v1.Peer/Link", CallKind::Raft),
            ("/quarry.raft.v1.Peer/SendSnapshot", CallKind::Raft),
            ("/quarry.v1.Control/Publish", CallKind::Node),
            ("/quarry.v1.Registry/Heartbeat", CallKind::Node),
            ("/quarry.v1.DataNode/Confirm", CallKind::Node),
            ("/quarry.v1.DataNode/MoveCopies", CallKind::Node),
            ("/quarry.v1.Admin/Status", CallKind::Admin),
            ("/quarry.v1.Control/CreateNamespace", CallKind::Admin),
            ("/grpc.health.v1.Health/Watch", CallKind::Health),
            ("/quarry.v1.Control/Describe", CallKind::Client),
            ("/quarry.v1.Durability/GrantWith", CallKind::Client),
            ("/quarry.v1.Control/Frobnicate", CallKind::Client),
        ] {
            assert_eq!(kind(path), expected, "{path}");
        }
    }

    #[test]
    fn a_reader_changes_nothing_and_only_a_data_node_publishes() {
        let allowed = |role: Role| -> Vec<&str> {
            CALLS
                .iter()
                .filter(|(_, roles)| roles.contains(&role))
                .map(|(path, _)| *path)
                .filter(|path| path.starts_with("/quarry") && *path != quarry_proto::multiplex::PATH)
                .collect()
        };
        let reads = ["Describe", "Resolve", "Pin", "LookupShards", "KeepPins", "Exists", "List", "ReportPaths"]
            .map(|call| format!("/quarry.v1.Control/{call}"));
        // A damage report alone changes nothing: the data node verifies the copy itself.
        let data_node_calls =
            ["RegionRecord", "ReadFrames", "ReportDamage"].map(|call| format!("/quarry.v1.DataNode/{call}"));
        let durable_calls = ["Durability/Locate", "Journal/ReadPage", "Journal/ReleaseTickets", "Journal/ReportRead"]
            .map(|call| format!("/quarry.v1.{call}"));
        // The first opens a bounded number of read-only endpoints.
        let stripes = ["Stripes/OpenStripes", "Fabric/DescribeFabric"].map(|call| format!("/quarry.v1.{call}"));
        let object_calls = [
            "DescribeObjects",
            "ListParts",
            "ListMultiparts",
            "ReadPartTable",
            "ListNamed",
            "CountPuts",
            "StatObjects",
            "ListObjects",
        ]
        .map(|call| format!("/quarry.v1.Objects/{call}"));
        let origin_calls = ["StatOrigin", "ReadOrigin", "ListOrigin"].map(|call| format!("/quarry.v1.Origins/{call}"));
        // A watch changes only the caller's own entry among the readers.
        let heads = ["WatchHead", "ListHeads", "ListReaders"].map(|call| format!("/quarry.v1.Heads/{call}"));
        let reads =
            [&reads[..], &data_node_calls, &durable_calls, &stripes, &object_calls, &heads, &origin_calls].concat();
        assert_eq!(allowed(Reader), reads);
        assert!(reads.iter().all(|path| allowed(Writer).contains(&path.as_str())), "a writer reads as well");
        for path in ["/quarry.v1.Control/Publish", "/quarry.v1.DataNode/Confirm", "/quarry.v1.Registry/Heartbeat"] {
            assert_eq!(callers(path), Some(&[DataNode][..]));
        }
        assert_eq!(callers("/quarry.v1.Control/Frobnicate"), None);
    }
}
