//! *Durable means durable*: one key, its shard, and the journals of up to three data nodes.
//!
//! The shard is one atomic state machine. Each grant writes one page, so a grant's index is the page's whole name. An
//! attestation may be published at any later time, and more than once. A report may time out and still arrive.
//!
//! The model follows `meta/state/src/shard/durable`. It also has objects of two pages, which the shard does not have
//! yet, to show that the same dialogue can serve them. A run has at most one restore, so the guard against repeated
//! grant IDs is not modelled.

mod cluster;
mod holder;
mod invariants;
mod node;
mod reports;
mod scenario;
mod shard;
mod tests;

use crate::set::Set;

const NODES: usize = 3;
/// The number of page names: first those of the scenario's writes, then those of repairs.
const NAMES: usize = 4;
/// The copies that a commit needs.
const LEAST: usize = 2;

type Name = usize;
type Version = u8;

/// What a page holds.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Content {
    version: Version,
    number: u8,
}

/// The content of each name that has been granted.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
struct Names([Option<Content>; NAMES]);

impl Names {
    fn content(&self, name: Name) -> Content {
        self.0[name].expect("the name was granted")
    }

    fn matching(&self, wanted: impl Fn(Content) -> bool) -> Set {
        (0..NAMES).filter(|name| self.0[*name].is_some_and(&wanted)).collect()
    }

    fn of_version(&self, version: Version) -> Set {
        self.matching(|content| content.version == version)
    }

    /// The names with the same content as `name`, including itself.
    fn aliases(&self, name: Name) -> Set {
        self.matching(|content| content == self.content(name))
    }
}
