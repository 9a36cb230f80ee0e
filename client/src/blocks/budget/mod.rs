//! Limits how long a slow or failed cluster can delay an engine.
//!
//! `pieces` cuts a large job into steps, and `guard` runs each step within its time budget. `window` limits the work in
//! flight, and `congestion` slows stores on congested links. `stall` measures the time that a step could not run, and
//! `breaker` fails calls at once during an outage.

mod breaker;
pub(super) mod congestion;
pub(super) mod guard;
pub(super) mod pieces;
mod stall;
pub(super) mod window;
