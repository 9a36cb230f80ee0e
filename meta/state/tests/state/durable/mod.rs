//! Durable values: one scenario per rule, and random histories against model journals.

mod balance;
mod encoding;
pub(crate) mod fixture;
mod history;
mod memory;
mod orphans;
mod purges;
mod random;
mod repair;
mod reports;
mod writes;
