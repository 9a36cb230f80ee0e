//! The node's registration with the directory. Region tasks and heartbeats update it; readiness checks watch it.
//!
//! A node is *forgotten* once an administrator has removed it and its number is retired. The meta nodes then refuse its
//! heartbeats, and it must stop serving.

use quarry_wire::ids::RegionIndex;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Debug, Default)]
pub(crate) struct RegistrationStatus {
    /// Regions that the directory has a record of.
    pub(crate) recorded: BTreeSet<RegionIndex>,
    /// Whether this process has ever had a region recorded.
    pub(crate) has_registered: bool,
    /// The last registration result, for error messages.
    pub(crate) last: String,
    /// Last heartbeat reply of each reachable meta node, by address: `Some(reason)` if it has forgotten this node.
    pub(crate) meta_replies: BTreeMap<String, Option<String>>,
    /// The number of addresses that receive heartbeats.
    pub(crate) metas_polled: usize,
    /// Addresses of the meta nodes of the newest known generation.
    pub(crate) members: BTreeSet<String>,
}

impl RegistrationStatus {
    /// Whether all `regions` regions can be written and read.
    pub(crate) fn serves(&self, regions: usize) -> bool {
        self.forgotten().is_none() && self.recorded.len() == regions
    }

    /// Returns the reason if a majority of the meta nodes report this node as forgotten and none accepts it. A minority
    /// is not enough: the only reachable meta nodes may be left over from before a recovery.
    pub(crate) fn forgotten(&self) -> Option<&str> {
        // The configuration may name permanently lost meta nodes, so a majority of the members suffices. A member that
        // moved replies only at its configured address, so a majority of all addresses suffices too.
        let of_members = self.members.iter().filter_map(|address| self.meta_replies.get(address));
        unopposed_majority(of_members, self.members.len())
            .or_else(|| unopposed_majority(self.meta_replies.values(), self.metas_polled))
    }
}

/// The reason of a refusal, if all `replies` are refusals and come from a majority of `total` meta nodes.
fn unopposed_majority<'a>(replies: impl Iterator<Item = &'a Option<String>>, total: usize) -> Option<&'a str> {
    // A reply of `None` accepts the node. A single one makes the result `None`.
    let reasons: Vec<&str> = replies.map(Option::as_deref).collect::<Option<_>>()?;
    let is_majority = 2 * reasons.len() > total;
    if is_majority { reasons.first().copied() } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn non_members_do_not_keep_a_forgotten_node_running() {
        let meta_replies = [("h:2".to_owned(), Some("forgotten".to_owned()))].into();
        let members = ["h:1", "h:2", "h:3"].map(str::to_owned).into();
        let mut registration =
            RegistrationStatus { metas_polled: 3, meta_replies, members, ..RegistrationStatus::default() };
        assert_eq!(registration.forgotten(), None);
        registration.members = ["h:2".to_owned()].into();
        assert_eq!(registration.forgotten(), Some("forgotten"));
        registration.meta_replies.insert("h:1".to_owned(), None);
        assert_eq!(registration.forgotten(), Some("forgotten"), "a removed meta node has no veto");
    }

    #[test]
    fn a_node_is_forgotten_only_by_an_unopposed_majority() {
        let mut registration = RegistrationStatus { metas_polled: 3, ..RegistrationStatus::default() };
        let mut record_reply = |meta: &str, reply: Option<Option<&str>>| {
            match reply {
                Some(retired) => registration.meta_replies.insert(meta.to_owned(), retired.map(str::to_owned)),
                None => registration.meta_replies.remove(meta),
            };
            registration.forgotten().map(str::to_owned)
        };
        let forgotten = Some(Some("forgotten"));
        assert_eq!(record_reply("h:1", forgotten), None, "one of three is not a majority");
        assert_eq!(record_reply("h:2", Some(None)), None);
        assert_eq!(record_reply("h:3", forgotten), None, "h:2 still accepts the node");
        assert_eq!(record_reply("h:2", None).as_deref(), Some("forgotten"), "h:2 is unreachable");
        assert_eq!(record_reply("h:1", Some(None)), None, "h:1 accepts the node again after a restore");
        let alone = RegistrationStatus {
            metas_polled: 1,
            meta_replies: [("h:1".to_owned(), Some("why".to_owned()))].into(),
            ..RegistrationStatus::default()
        };
        assert!(alone.forgotten().is_some() && !alone.serves(0));
    }
}
