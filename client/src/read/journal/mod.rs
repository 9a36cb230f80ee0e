//! Reads durable values from their holders' journals.
//!
//! `locate.rs` asks the shards for the holders, `reader.rs` chooses among them, and `page.rs` reads from one.
//! `holders.rs` keeps the answers for further ranges.

mod holders;
pub(crate) mod locate;
pub(crate) mod page;
mod reader;

pub(crate) use reader::JournalReader;
