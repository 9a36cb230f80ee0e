//! The staging area: registered memory from which clients read pages of journals and origins by RDMA.
//!
//! The area lies outside the shards' accounting, and needs no log entry. A reader gets a *ticket*, which keeps the
//! page's buffer from reuse. Whatever the area cannot serve is streamed in the same reply.
//!
//! `table` decides about buffers and tickets, and `area` moves the bytes.
//!
//! `reads` chooses how a read is answered. `turns` makes it wait until `readers` and `headroom` admit it. `keyless`
//! keeps limited clients to streams.

mod area;
mod headroom;
mod keyless;
pub(crate) mod metrics;
mod readers;
mod reads;
mod table;
mod turns;

pub(crate) use area::PageKey;
pub(crate) use keyless::restrict_to_stream;
pub(crate) use reads::{Delivery, ReadPlan, Staging};
