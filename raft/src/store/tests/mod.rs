//! Tests of the store as a whole: openraft's contract, crashes, power cuts and damage.

mod conformance;
mod damage;
mod power;
mod recovery;
pub(super) mod workload;
