//! Reads durable values from their holders' journals.
//!
//! `locate.rs` asks the shards for the holders, `reader.rs` chooses among them, and `page.rs` reads from one.

pub(crate) mod locate;
pub(crate) mod page;
mod reader;

pub(crate) use reader::JournalReader;
