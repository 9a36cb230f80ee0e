//! The process around a meta or data node: signals, logs, limits and the admin port.

pub(crate) mod descriptors;
pub(crate) mod gateway;
pub(crate) mod http;
pub(crate) mod http_limits;
pub(crate) mod logs;
pub(crate) mod page;
pub(crate) mod serve;
pub(crate) mod service_manager;
