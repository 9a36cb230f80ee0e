//! The data folder: its owner record, and its key store.

pub(crate) mod disk;
pub(crate) mod encryption;
