//! Remembers the data nodes that have just sent a HEAD to a namespace's origin. Such a node may upload a small object
//! without another HEAD, which saves a request.
//!
//! An upload needs two things from a HEAD. The origin's time in the reply is the start of its request lease. The reply
//! also shows that the node and the origin are up, which matters because an unanswered upload delays a later delete
//! until its lease ends. Safety depends on neither.

use parking_lot::Mutex;
use quarry_wire::ids::{NamespaceId, NodeId};
use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;

const VALID_FOR: Duration = Duration::from_secs(1);

/// When each node last replied about a namespace's origin, and the origin's time in that reply.
#[derive(Default)]
pub(super) struct Contacts(Mutex<BTreeMap<(NamespaceId, NodeId), (Instant, u64)>>);

impl Contacts {
    pub(super) fn record(&self, now: Instant, namespace: NamespaceId, node: NodeId, origin_ms: u64) {
        let mut contacts = self.0.lock();
        contacts.retain(|_, (at, _)| now < *at + VALID_FOR);
        contacts.insert((namespace, node), (now, origin_ms));
    }

    /// Records a failed request, which may be the first of an outage.
    pub(super) fn forget(&self, namespace: NamespaceId) {
        self.0.lock().retain(|(of, _), _| *of != namespace);
    }

    pub(super) fn origin_ms(&self, now: Instant, namespace: NamespaceId, node: NodeId) -> Option<u64> {
        self.0.lock().get(&(namespace, node)).filter(|(at, _)| now < *at + VALID_FOR).map(|(_, origin_ms)| *origin_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_contact_ends_after_a_second_or_with_a_failure_in_its_namespace() {
        let (contacts, now, node) = (Contacts::default(), Instant::now(), NodeId(7));
        let namespaces = [1, 2].map(NamespaceId);
        for namespace in namespaces {
            contacts.record(now, namespace, node, 99);
        }
        contacts.forget(namespaces[0]);
        assert_eq!(namespaces.map(|namespace| contacts.origin_ms(now, namespace, node)), [None, Some(99)]);
        assert_eq!(contacts.origin_ms(now, namespaces[1], NodeId(8)), None);
        assert_eq!(contacts.origin_ms(now + VALID_FOR, namespaces[1], node), None);
    }
}
