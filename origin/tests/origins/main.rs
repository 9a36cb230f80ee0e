//! Tests of the origins against a real folder, Azurite, moto and a scripted server, all on loopback. The
//! ignored tests add MinIO and SeaweedFS.
//!
//! Every origin gets an explicit environment, so no test can reach a metadata service or a public host.

mod conformance;
mod credentials;
mod faults;
mod fixture;
mod folder;
mod profiles;
mod renewals;
mod scripted;
