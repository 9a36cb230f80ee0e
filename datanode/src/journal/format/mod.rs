//! The bytes of the journal on disk.

pub(crate) mod batch;
pub(crate) mod blocks;
pub(crate) mod checkpoint;
pub(crate) mod encrypted;
pub(crate) mod record;
pub(crate) mod scan;
