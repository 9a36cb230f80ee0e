//! The data folder: its owner record and lock, and its key store.

pub(crate) mod disk;
pub(crate) mod keys;
