//! Memory and journal space: grants, extent lending and eviction.

pub(crate) mod eviction;
pub(crate) mod grants;
pub(crate) mod journals;
pub(crate) mod lending;
pub(crate) mod recent;
