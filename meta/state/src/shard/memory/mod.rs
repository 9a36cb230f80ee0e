//! The shard's memory: its extents, and their free, quarantined and granted ranges.
//!
//! | module | responsibility | invariants |
//! | --- | --- | --- |
//! | `holdings` | `Memory`, the type that has the regions and extents | |
//! | `space` | free and quarantined ranges of an extent | *Fresh space* |
//! | `extents` | applying the feed; requesting and returning extents | *Nothing leaks*, *Epochs are monotonic* |
//! | `index` | totals per region and node, and free ranges by length | *Indexes match the state* |
//! | `occupancy` | the slabs and slots of each region | *Indexes match the state* |
//! | `fit` | finding free memory on a node | |
//! | `placer` | choosing a slab's place on given nodes | |
//! | `quarantine` | quarantine and all other deadlines | *Leases hold*, *Nothing leaks* |
//! | `unused` | granted bytes that hold no value yet | |
//! | `warm` | ranges of ended grants whose lanes may still be open | |

pub(super) mod extents;
pub(super) mod fit;
pub(super) mod holdings;
pub(super) mod index;
pub(super) mod occupancy;
pub(super) mod placer;
pub(super) mod quarantine;
pub(super) mod space;
pub(super) mod unused;
pub(super) mod warm;
