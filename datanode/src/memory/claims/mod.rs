//! Claims decide which writer may write which bytes of this node's memory. `holdings.rs` enforces the decisions.
//!
//! Each armed grant has a claim, which records its span, token, lane and state. The protocol's model depends on each of
//! these rules:
//!
//! - A grant is armed only if its token exceeds every token ever armed on its bytes, including those of closed claims.
//! - Arming closes every older overlapping claim and every lane that such a claim used, because a write in flight on
//!   that lane would otherwise continue. All other claims on those lanes close too (*Fenced writers*).
//! - A claim that its writer closed as *drained*, with all its writes completed, has left its lane. Its bytes are reused
//!   without a fence (`tests/models/src/drain.rs`).
//! - A writer that is limited to namespaces is believed only within the claim's namespace. A grant of another one over
//!   those bytes still closes the lane.
//! - While `cache` memory is reused within seconds, any other close retires the lane: it takes no new slabs, so it ends
//!   before the fence comes. Writers that never report a drained claim rely on this.
//! - A closed claim never reopens. Each of its slots can be confirmed until a higher token claims the slot's bytes.
//! - A lane closes with its last open claim. If all its claims were drained, it stays *idle* for as long as it accepts
//!   new slabs, so that the writer's next slab needs no new connection.
//! - Below the lane limit, a durable slab has a lane to itself. Its memory can be granted again as soon as its pages
//!   are journaled, and that fence must not close the writer's other slabs.
//! - A lane lives on one rail, and a claim never changes its lane. The rules above do not depend on rails
//!   (`tests/models/src/rails.rs`).
//! - The node's own writes (moves) are armed once, under the same rules, and need no lane. The node checks that the
//!   claim is still open before it writes each piece ([`Claims::own_slot`]).
//!
//! This module has no signatures, endpoints, keys or clocks. Time is an argument and only bounds resource use.
//!
//! Memory use is bounded: a closed claim is removed when a higher claim covers it, or after a retention period. In the
//! latter case the extent's floor refuses every unknown grant with the same or a lower token.
//!
//! `table` has the claims and lanes, which `arming` and `closing` change. `types` and `refusal` have the arguments and
//! results of those calls.

mod arming;
mod closing;
mod refusal;
mod table;
#[cfg(test)]
mod tests;
mod types;

pub use refusal::{ArmRefusal, ConfirmRefusal};
pub use table::Claims;
pub use types::{ArmPlan, Closing, Confirmable, LaneId, NodeTime, RailId};
