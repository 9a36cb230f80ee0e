//! The node's registration with the directory. Region tasks and heartbeats update it; readiness checks watch it.

use quarry_wire::ids::RegionIndex;
use std::collections::{BTreeMap, BTreeSet};

/// How registration stands.
#[derive(Clone, Debug, Default)]
pub(crate) struct RegistrationStatus {
    /// Regions that the directory has a record of.
    pub(crate) recorded: BTreeSet<RegionIndex>,
    /// What was last heard of the directory.
    pub(crate) last: String,
    /// What each meta node that answers, by its address, said last of this node: that its number is used up, and why, or nothing of the kind.
    pub(crate) meta_replies: BTreeMap<String, Option<String>>,
    /// How many meta nodes are asked.
    pub(crate) metas_polled: usize,
    /// Addresses of the meta nodes of the newest known generation.
    pub(crate) members: BTreeSet<String>,
}

impl RegistrationStatus {
    /// Whether all `regions` regions can be written and read.
    pub(crate) fn serves(&self, regions: usize) -> bool {
        self.forgotten().is_none() && self.recorded.len() == regions
    }

    /// Why this node's number is used up, if a majority of the meta nodes say so, and none takes it as it is. Some may be left over from a
    /// history that was given up, and be the only ones that answer.
    pub(crate) fn forgotten(&self) -> Option<&str> {
        // The configuration may name meta nodes that are lost for good, so the members suffice. A member that moved replies only at
        // its configured address, so a majority of all addresses suffices too.
        let of_members = self.members.iter().filter_map(|address| self.meta_replies.get(address));
        unopposed_majority(of_members, self.members.len())
            .or_else(|| unopposed_majority(self.meta_replies.values(), self.metas_polled))
    }
}

/// The reason of a refusal, if all `replies` are refusals and come from a majority of `total` meta nodes.
fn unopposed_majority<'a>(replies: impl Iterator<Item = &'a Option<String>>, total: usize) -> Option<&'a str> {
    let reasons: Vec<&str> = replies.map(Option::as_deref).collect::<Option<_>>()?;
    reasons.first().copied().filter(|_| 2 * reasons.len() > total)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn configured_meta_nodes_that_are_not_members_do_not_keep_a_forgotten_node_running() {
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
    fn a_node_takes_itself_for_forgotten_only_when_a_majority_of_all_meta_nodes_says_so() {
        let mut registration = RegistrationStatus { metas_polled: 3, ..RegistrationStatus::default() };
        let mut says = |meta: &str, said: Option<Option<&str>>| {
            match said {
                Some(used_up) => registration.meta_replies.insert(meta.to_owned(), used_up.map(str::to_owned)),
                None => registration.meta_replies.remove(meta),
            };
            registration.forgotten().map(str::to_owned)
        };
        let forgotten = Some(Some("forgotten"));
        assert_eq!(says("h:1", forgotten), None, "the only one that answers may be of a history that was given up");
        assert_eq!(says("h:2", Some(None)), None);
        assert_eq!(says("h:3", forgotten), None, "those two may be, and the other one knows of nothing");
        assert_eq!(says("h:2", None).as_deref(), Some("forgotten"), "it does not answer any more");
        assert_eq!(says("h:1", Some(None)), None, "it took that back: a restore forgot that the node was forgotten");
        let alone = RegistrationStatus {
            metas_polled: 1,
            meta_replies: [("h:1".to_owned(), Some("why".to_owned()))].into(),
            ..RegistrationStatus::default()
        };
        assert!(alone.forgotten().is_some() && !alone.serves(0));
    }
}
