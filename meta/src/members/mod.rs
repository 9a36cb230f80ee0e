//! The meta nodes as a group: membership changes, leadership transfers, exclusion and state versions.

pub(crate) mod change;
pub(crate) mod exclusion;
pub(crate) mod leader_balance;
pub(crate) mod leadership;
pub(crate) mod marks;
pub(crate) mod peers;
pub(crate) mod upgrade;
