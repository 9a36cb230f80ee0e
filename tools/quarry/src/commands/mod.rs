//! The subcommands other than the daemons.

pub(crate) mod doctor;
pub(crate) mod inspect;
pub(crate) mod keys;
pub(crate) mod launcher;
pub(crate) mod top;
pub(crate) mod up;
pub(crate) mod values;
