//! Durable values on real processes and disks (*Durable means durable*, *Nothing leaks*).
//!
//! A killed process loses its memory but not the page cache. The journal's own tests and the simulator cover the loss
//! of unsynced writes.

mod budget;
mod commands;
mod commits;
mod crashes;
mod disks;
mod history;
mod repair;
mod restores;
mod support;
mod upgrade;
mod volatile;
mod voters;
mod writes;
