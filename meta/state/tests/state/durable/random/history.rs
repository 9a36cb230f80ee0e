//! The state of a random history, its checks, and the test that runs it. `steps.rs` has the steps.

use crate::bench::{SPACE, TTL, cases, key};
use crate::durable::fixture::Cluster;
use proptest::{
    prelude::Rng as _,
    test_runner::{RngAlgorithm, TestRng},
};
use quarry_meta_state::{
    Shard,
    directory::{Labels, Standing},
    shard::{
        CommitEntry,
        durable::{OrphanDecision, Report, Terms, Testimony},
    },
};
use quarry_wire::{
    grant::Grant,
    ids::NodeId,
    key::Key,
    page::{Page, PageName},
    version::Version,
};
use std::collections::{BTreeMap, BTreeSet};

pub(super) const NODES: [u64; 4] = [1, 2, 3, 4];
pub(super) const KEYS: [&str; 4] = ["a", "b", "c", "d"];
const STEPS: usize = 250;

#[derive(Default)]
pub(super) struct Journal {
    pub(super) pages: BTreeMap<PageName, Page>,
    /// The pages that the running inventory has yet to offer.
    pub(super) inventory: Option<Vec<PageName>>,
    /// Every position that the node has stored, oldest first.
    pub(super) positions: Vec<Testimony>,
}

/// A journaled put. Its attestations may be published at any time.
#[derive(Clone)]
pub(super) struct Put {
    pub(super) grant: Grant,
    pub(super) terms: Terms,
    pub(super) page: Page,
    pub(super) attesting: Vec<u64>,
}

/// A key's current version, and the log time at which its hold ends.
pub(super) type Current = BTreeMap<Key, (Version, Option<u64>)>;

pub(super) struct History {
    pub(super) rng: TestRng,
    pub(super) cluster: Cluster,
    pub(super) journals: BTreeMap<u64, Journal>,
    pub(super) clock: u64,
    pub(super) term: u64,
    pub(super) puts: Vec<Put>,
    pub(super) applied: BTreeSet<PageName>,
    /// Granted moves and loads.
    pub(super) transfers: Vec<(Grant, CommitEntry)>,
    pub(super) delayed: Vec<Report>,
    pub(super) backup: Option<(Vec<u8>, Current)>,
    pub(super) current: Current,
    /// The copies promised to each version that was acknowledged and not removed on purpose.
    pub(super) promised: BTreeMap<Version, usize>,
    /// The pages of each version that disk faults have destroyed.
    pub(super) destroyed: BTreeMap<Version, usize>,
}

impl History {
    fn new(seed: u32) -> Self {
        Self {
            rng: TestRng::from_seed(RngAlgorithm::ChaCha, &seed.to_le_bytes().repeat(8)),
            cluster: Cluster::new(NODES.len() as u64, 2),
            journals: NODES.map(|node| (node, Journal::default())).into(),
            clock: 0,
            term: 0,
            puts: Vec::new(),
            applied: BTreeSet::new(),
            transfers: Vec::new(),
            delayed: Vec::new(),
            backup: None,
            current: Current::new(),
            promised: BTreeMap::new(),
            destroyed: BTreeMap::new(),
        }
    }

    pub(super) fn below(&mut self, bound: usize) -> usize {
        self.rng.next_u32() as usize % bound
    }

    pub(super) fn one_of<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())]
    }

    pub(super) fn journal(&mut self, node: u64) -> &mut Journal {
        self.journals.get_mut(&node).unwrap()
    }

    pub(super) fn set_current(&mut self, key: &Key, new: Option<(Version, Option<u64>)>) {
        if let Some((old, _)) = self.current.remove(key) {
            self.promised.remove(&old);
        }
        self.current.extend(new.map(|new| (key.clone(), new)));
    }

    fn copies_on_disk(&self, version: Version) -> usize {
        self.journals.values().filter(|journal| journal.pages.keys().any(|name| name.version == version)).count()
    }

    fn check(&mut self) {
        assert!(self.cluster.shard.witnesses().is_empty(), "a false alarm");
        for key in KEYS.map(key) {
            if self.current.get(&key).and_then(|it| it.1).is_some_and(|end| end <= self.cluster.at) {
                self.set_current(&key, None);
            }
            let located = self.cluster.shard.locate(SPACE, &key, &BTreeSet::new());
            assert_eq!(located.as_ref().map(|it| it.version), self.current.get(&key).map(|it| it.0), "{key}");
            for copy in located.iter().flat_map(|it| &it.journaled).filter(|copy| copy.available) {
                assert!(self.journals[&copy.node.0].pages.contains_key(&copy.name), "{copy:?} does not exist");
            }
        }
        for (version, promised) in &self.promised {
            let destroyed = self.destroyed.get(version).unwrap_or(&0);
            assert!(self.copies_on_disk(*version) + destroyed >= *promised, "the protocol lost a copy of {version}");
        }
    }

    /// Ends all faults. Every value with a page left must then have exactly its wanted copies, and no other page stays.
    fn settle(&mut self) {
        self.cluster.wait(TTL);
        self.check();
        for node in NODES {
            self.cluster.set_standing(node, Standing::Serving, Labels::default());
            self.restart(node);
        }
        for _ in 0..4 {
            self.repair();
            for node in NODES {
                self.cluster.inventory(node, &self.journals[&node].pages.values().collect::<Vec<_>>());
                while self.decide_orphan(OrphanDecision::Discard).is_some() {}
                self.obey(node);
            }
            self.check();
        }
        let mut listed = BTreeSet::new();
        for located in KEYS.iter().filter_map(|name| self.cluster.shard.locate(SPACE, &key(name), &BTreeSet::new())) {
            assert!([0, usize::from(located.wanted)].contains(&located.journaled.len()), "{located:?}");
            listed.extend(located.journaled.into_iter().map(|copy| (copy.node, copy.name)));
        }
        let held =
            self.journals.iter().flat_map(|(node, it)| it.pages.keys().map(|name| (NodeId(*node), name.clone())));
        assert_eq!(listed, held.collect());
    }
}

#[test]
fn random_histories_neither_lose_nor_resurrect_nor_leak() {
    let mut commits = 0;
    for seed in 0..cases() {
        eprintln!("seed {seed}");
        let mut history = History::new(seed);
        for step in 0..STEPS {
            history.exchange_position();
            history.step();
            history.check();
            if step % 25 == 0 {
                let decoded = Shard::decode(&history.cluster.shard.encode()).unwrap();
                assert_eq!(decoded, history.cluster.shard);
                history.cluster.shard = decoded;
            }
        }
        history.settle();
        history.cluster.drain();
        for node in NODES {
            history.obey(node);
            assert!(history.journals[&node].pages.is_empty());
        }
        commits += history.applied.len();
    }
    assert!(commits > 5 * cases() as usize, "only {commits} puts were applied");
}
