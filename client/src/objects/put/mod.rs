//! Puts an object: divides it into pages, stores them within a session and publishes them.
//!
//! `writer` makes pages of a `source`, `page_writer` stores them, `ledger` records them and `session` publishes them.
//! `room` keeps concurrent puts from blocking each other.
//!
//! A page is a durable value, so its put has the three retry loops of the [write path](crate::write), each for one
//! kind of failure:
//!
//! | loop | repeats | why the next loop cannot do it |
//! | --- | --- | --- |
//! | `LeaderSearch` | one request, at another meta node | The request keeps its ID, so a lost reply wastes no grant. |
//! | `write::open` | a grant, during a shortage | One task polls for all puts of a slab pool, and they use no slot. |
//! | `write::pipeline` | a write, in another slot | The frame is at hand, and the value keeps its version. |
//!
//! `PageWriter::store` adds the only loop of objects, for two things that the put of a value must not do. It rewrites a
//! page after an unknown outcome, which is safe because a page's key has one content. It also extends the deadline
//! while other pages are stored or room is being freed, so that a large object does not fail because its pages queue.

pub(crate) mod ledger;
pub(crate) mod outage;
pub(crate) mod page_writer;
mod room;
pub(crate) mod session;
pub(crate) mod source;
pub(crate) mod writer;
