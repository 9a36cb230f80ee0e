//! Seeded histories of one shard and four model journals.
//!
//! The fixture checks the shard's own invariants after every command. After every step, the history also compares the
//! shard with the journals and with what clients were promised.

mod history;
mod steps;
