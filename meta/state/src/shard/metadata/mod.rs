//! The memory that a shard's records take on a meta node, and the budget for it.
//!
//! Each table has a ledger, which it updates with every change of a record. The bytes are estimated from the records
//! alone, so all replicas count the same. Apply decides nothing by them: the leader admits a request before it proposes.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `ledger` | bytes by namespace |
//! | `sizes` | the estimates for single records |
//! | `slabs` | the bytes of a slab, without a visit of its slots |
//! | `charges` | pins and request outcomes, whose records name no namespace |
//! | `totals` | the sums over all ledgers, and their check |
//! | `budget` | which namespace may grow, must wait or must evict |
//!
//! Keeps *Metadata is bounded*.

mod budget;
mod charges;
mod ledger;
pub(super) mod sizes;
mod slabs;
mod totals;

pub use budget::{Account, Budget, Part};
pub(super) use charges::Charges;
pub(super) use ledger::Ledger;
pub use ledger::Usage;
pub use sizes::{kept_grant_bytes, kept_request_bytes};
pub(super) use slabs::SlabCounts;
