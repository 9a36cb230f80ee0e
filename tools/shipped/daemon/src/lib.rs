//! The process around a meta or data node: its configuration, signals, logs, limits and the admin port.

pub mod args;
pub mod config;
pub mod descriptors;
mod held_memory;
pub mod host_check;
pub mod http;
pub mod http_limits;
pub mod local;
pub mod logs;
mod machine;
mod meta_memory;
pub mod metrics;
mod page;
pub mod panics;
pub mod serve;
pub mod service_manager;

pub use machine::is_in_memory;
