//! Effects on the whole process: its children, its allocator and its signal handlers.

pub(crate) mod child;
pub(crate) mod heap;
pub(crate) mod signals;
