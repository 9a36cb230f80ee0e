//! Identifiers for groups, nodes, log indexes and terms.

use std::fmt;

use serde::{Deserialize, Serialize};

macro_rules! number {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

number! {
    /// One Raft group: a log and a machine of its own. Group 0 is the directory, 1 and up are shards.
    GroupId(u32)
}
number! {
    /// A member of Raft groups. An ID identifies one node with one log and is never reused.
    RaftNodeId(u64)
}
number! {
    /// A position in a group's log. Index 0 holds the initial membership, not a command, so 0 also means "nothing
    /// applied yet".
    LogIndex(u64)
}
number! {
    /// A period with at most one leader. Terms are monotonic.
    Term(u64)
}
