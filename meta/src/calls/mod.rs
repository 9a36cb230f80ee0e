//! What the handlers of all gRPC calls share: admission, deadlines and common refusals.

pub(crate) mod gate;
pub(crate) mod refusals;
