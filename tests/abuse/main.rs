//! Stress tests with hostile writers, readers, nodes and messages, on real processes and libfabric.
//!
//! Each test's comment names the safeguard that it covers. Only `races`, `stopped` and `slow_readers` were run with
//! their safeguard removed, and they failed as expected. `QUARRY_ABUSE_TIMES=10` multiplies the iterations by ten, and
//! `QUARRY_SEED` replays a seed. The `faults` and `crash` suites cover simpler faults.

mod blocked;
mod deposed;
mod doctor;
mod floods;
mod history;
mod kills;
mod leaders;
mod messages;
mod mutants;
mod paths;
mod races;
mod replies;
mod requests;
mod restarts;
mod rotations;
mod runs;
mod slow_readers;
mod stopped;
mod streams;
