//! The table of calls that a limited client may make. Unlisted calls are denied to it, whatever its roles.
//!
//! A client is *limited* if its certificate lists the namespaces that it may use. `limited.rs` looks each of its calls
//! up here, to choose the checks.

/// Why a call cannot reach into another namespace.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Access {
    /// The request has `namespace` fields, and the caller must have a role for the call in each.
    Named,
    /// The request names a grant, and the service checks its writer ID. The caller's writer IDs are bound to
    /// its namespaces and its roles in them, so each of their grants came from a `Named` call.
    Owned,
    /// The request names tickets, which are random and come only from `Named` calls.
    Ticket,
    /// The call concerns no namespace.
    Cluster,
    /// Like `Cluster`, but the reply lists the policies of namespaces.
    Policies,
    /// The call opens a multiplexed stream, whose calls are checked one by one.
    Multiplex,
}
use Access::{Cluster, Multiplex, Named, Owned, Policies, Ticket};

const CALLS: &[(&str, Access)] = &[
    ("/quarry.v1.Control/Describe", Cluster),
    ("/quarry.v1.Control/Seal", Owned),
    ("/quarry.v1.Control/Delete", Named),
    ("/quarry.v1.Control/Resolve", Named),
    ("/quarry.v1.Control/Pin", Named),
    ("/quarry.v1.Control/LookupShards", Named),
    ("/quarry.v1.Control/KeepPins", Named),
    ("/quarry.v1.Control/Exists", Named),
    ("/quarry.v1.Control/List", Named),
    ("/quarry.v1.Control/ReportPaths", Cluster),
    ("/quarry.v1.DataNode/Arm", Owned),
    ("/quarry.v1.DataNode/Commit", Owned),
    ("/quarry.v1.DataNode/Close", Owned),
    ("/quarry.v1.DataNode/RegionRecord", Cluster),
    ("/quarry.v1.DataNode/ReadFrames", Named),
    ("/quarry.v1.DataNode/ReportDamage", Named),
    ("/quarry.v1.Durability/GrantWith", Named),
    ("/quarry.v1.Durability/Locate", Named),
    ("/quarry.v1.Journal/ReadPage", Named),
    ("/quarry.v1.Journal/ReleaseTickets", Ticket),
    ("/quarry.v1.Journal/ReportRead", Cluster),
    ("/quarry.v1.Stripes/OpenStripes", Cluster),
    ("/quarry.v1.Fabric/DescribeFabric", Cluster),
    ("/quarry.v1.Objects/DescribeObjects", Policies),
    ("/quarry.v1.Objects/OpenObject", Named),
    ("/quarry.v1.Objects/ReserveRoom", Named),
    ("/quarry.v1.Objects/GrantPages", Named),
    ("/quarry.v1.Objects/RenewObject", Named),
    ("/quarry.v1.Objects/AbortObject", Named),
    ("/quarry.v1.Objects/PublishObject", Named),
    ("/quarry.v1.Objects/StatObjects", Named),
    ("/quarry.v1.Objects/ListObjects", Named),
    ("/quarry.v1.Objects/PersistObjects", Named),
    ("/quarry.v1.Objects/DeleteObjects", Named),
    ("/quarry.v1.Objects/StoreMd5", Named),
    ("/quarry.v1.Objects/BeginPart", Named),
    ("/quarry.v1.Objects/EndPart", Named),
    ("/quarry.v1.Objects/CompleteMultipart", Named),
    ("/quarry.v1.Objects/AbortMultipart", Named),
    ("/quarry.v1.Objects/ListParts", Named),
    ("/quarry.v1.Objects/ListMultiparts", Named),
    ("/quarry.v1.Objects/ReadPartTable", Named),
    ("/quarry.v1.Objects/NameObjects", Named),
    ("/quarry.v1.Objects/ListNamed", Named),
    ("/quarry.v1.Objects/CountPuts", Named),
    ("/quarry.v1.Objects/OpenObjects", Named),
    ("/quarry.v1.Objects/PublishObjects", Named),
    ("/quarry.v1.Heads/SwapHead", Named),
    ("/quarry.v1.Heads/WatchHead", Named),
    ("/quarry.v1.Heads/ListHeads", Named),
    ("/quarry.v1.Heads/ListReaders", Named),
    ("/quarry.v1.Origins/StatOrigin", Named),
    ("/quarry.v1.Origins/ReadOrigin", Named),
    ("/quarry.v1.Origins/ListOrigin", Named),
    ("/quarry.v1.Multiplex/Calls", Multiplex),
];

/// The class of the call at `path`, or `None` if a limited client may not make it.
pub(super) fn access(path: &str) -> Option<Access> {
    CALLS.iter().find(|(call, _)| *call == path).map(|(_, access)| *access)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::permissions::callers;
    use quarry_proto::calls::{self, Call, FieldKind};
    use quarry_wire::certificate::Role;

    #[test]
    fn every_call_of_a_client_is_classified_by_what_its_messages_hold() {
        for Call { path, is_streamed, request, reply } in calls::CALLS {
            let is_for_clients = callers(path).unwrap().iter().any(|role| matches!(role, Role::Reader | Role::Writer));
            assert_eq!(access(path).is_some(), is_for_clients, "{path} must be listed if clients may call it");
            let Some(access) = access(path) else { continue };
            assert!(request.iter().all(|it| it.kind == FieldKind::Id), "{path} names a namespace in an unchecked way");
            assert_eq!(access == Named, !request.is_empty(), "{path}");
            assert!(!is_streamed || reply.is_empty(), "{path}: a stream is not filtered");
            let unfiltered = reply.iter().filter(|it| it.kind != FieldKind::Changes).count();
            assert_eq!(unfiltered, if access == Policies { 2 } else { 0 }, "{path} may reveal other namespaces");
        }
        assert!(CALLS.iter().all(|(path, _)| Call::at(path).is_some()), "a listed call no longer exists");
    }
}
