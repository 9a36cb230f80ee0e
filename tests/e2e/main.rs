//! End-to-end tests of user-visible behaviour on a healthy cluster of real processes.
//!
//! They cover puts, gets, deletes, namespaces, commands, limits and malformed requests. The `faults` and `crash` suites
//! cover process failures. Most tests share one cluster and use separate namespaces.

mod batches;
mod blocks;
mod commands;
mod commits;
mod drops;
mod eviction;
mod examples;
mod health;
mod hints;
mod leased_hits;
mod leases;
mod library;
mod limited;
mod local_path;
mod members;
mod moves;
mod namespaces;
mod neighbours;
mod observe;
mod operators;
mod pins;
mod placement;
mod ports;
mod rails;
mod recorded;
mod restores;
mod revocations;
mod revoked;
mod revoked_credentials;
mod secrets;
mod shards;
mod stripes;
mod tier;
mod trust;
mod validation;
mod values;
mod versions;
mod weights;
mod whole_blocks;
