//! The subcommands other than the daemons.

pub(crate) mod access_keys;
pub(crate) mod cluster;
pub(crate) mod doctor;
pub(crate) mod gateway;
pub(crate) mod inspect;
pub(crate) mod keys;
pub(crate) mod launcher;
mod local_gateway;
pub(crate) mod objects;
pub(crate) mod top;
pub(crate) mod up;
pub(crate) mod values;
pub(crate) mod weights;
