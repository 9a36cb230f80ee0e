//! The backends that carry out operations: libfabric, and an in-memory fake for tests.
//!
//! - `dispatch` passes each call to `raw`, which wraps libfabric, or to `fake`.
//! - `library` loads libfabric, `bundle` finds the bundled copy, and `settings` configures it.
//! - `provider` chooses a provider, and `cards` checks that a card supports fences.

mod bundle;
pub(crate) mod cards;
mod dispatch;
#[cfg(feature = "fake")]
pub(crate) mod fake;
pub(crate) mod library;
pub(crate) mod provider;
pub(crate) mod raw;
pub(crate) mod settings;

pub(crate) use dispatch::{Domain, RawEndpoint, Region};
