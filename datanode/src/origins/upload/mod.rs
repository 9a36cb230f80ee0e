//! Uploads the parts of objects in the background, within the limits of the namespace and the node.

pub(crate) mod background;
pub(crate) mod part;
pub(crate) mod rate_limiter;
pub(crate) mod staging;
pub(crate) mod throttle;
