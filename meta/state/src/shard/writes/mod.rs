//! Writes: grants of slots, commits with their outcomes, and deletes.
//!
//! | module | responsibility | invariants |
//! | --- | --- | --- |
//! | `grants` | write permission for slots | *Fresh space* |
//! | `commits` | each key's current slot | *No partial copies*, *Idempotent commits* |
//! | `records` | storage of commit outcomes | |
//! | `receipts` | the outcomes of a slab without copies | *Idempotent commits* |
//! | `deletes` | removal of keys | *Linearizable* |

pub(super) mod commits;
pub(super) mod deletes;
pub(super) mod grants;
pub(super) mod receipts;
pub(super) mod records;
