//! Objects: one scenario per rule, and random histories.

mod encoding;
mod fixture;
mod keeps;
mod markers;
mod multipart;
mod overwrites;
mod purges;
mod random;
mod replaced;
mod restores;
mod sessions;
mod tombstones;
mod uploads;
mod vanished;
