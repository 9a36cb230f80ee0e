//! Effects on the whole process: its children, its allocator, its threads and its signal handlers.

pub(crate) mod child;
pub(crate) mod heap;
pub(crate) mod helpers;
pub(crate) mod signals;
