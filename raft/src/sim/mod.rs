//! Deterministic simulation: many hosts on one thread, with one seed and virtual time.
//!
//! Groups, logs, snapshots, read rounds and openraft run the production code. The disk ([`Disk`]), the network
//! ([`Net`]) and randomness ([`roll`]) are simulated. [`note`] hashes every event into a trace, so different traces for
//! one seed reveal nondeterminism.
//!
//! Invariants:
//! - *One seed, one history*: all randomness comes from the seed and all time from the paused runtime. No code iterates
//!   over hash maps or uses another thread.
//! - *A crash loses unsynced writes*: a crashed host cannot read, write or send. At most a prefix of its unsynced
//!   writes survives.
//!
//! For tests only, behind the feature `sim`.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `world` | the seed, the time and the trace |
//! | `disk`, `net` | the simulated disk and network |
//! | `runtime` | openraft's runtime, with seeded randomness |

pub(crate) mod disk;
mod net;
pub(crate) mod runtime;
mod world;

pub use disk::{Disk, DiskProfile};
pub use net::{Net, NetworkFaults};
pub(crate) use world::with_injected_bug;
pub use world::{Run, between, chance, draw, inject_loud_leaders, is_active, note, now, roll, run};
