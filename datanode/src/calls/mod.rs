//! What the handlers of all gRPC calls share.

pub(crate) mod deadlines;
pub(crate) mod refusals;
pub(crate) mod scope;
