//! Objects: one scenario per rule, and random histories.

mod encoding;
pub(crate) mod fixture;
pub(crate) mod keeps;
mod markers;
mod multipart;
mod overwrites;
mod purges;
pub(crate) mod random;
pub(crate) mod replaced;
mod restores;
mod sessions;
mod tombstones;
mod uploads;
mod vanished;
