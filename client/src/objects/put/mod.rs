//! Puts an object: divides it into pages, stores them within a session and publishes them.
//!
//! `writer` makes pages of a `source`, `page_writer` stores them, `ledger` records them and `session` publishes them.
//! `room` keeps concurrent puts from blocking each other. `read_back` fetches the pages of earlier attempts.
//!
//! Three loops repeat the work for a page, each for one kind of failure:
//!
//! | loop | repeats | why the next loop cannot do it |
//! | --- | --- | --- |
//! | `LeaderSearch` | one request, at another meta node | The request keeps its ID, so a lost reply wastes no grant. |
//! | `write::open` | a grant, during a shortage | One task polls for all puts of a slab pool, and they use no slot. |
//! | `PageWriter::store` | the write and commit, in another slot | It is the last, and alone knows the put's progress. |
//!
//! The [write path](crate::write) makes only one attempt for a page. Its retries keep the put of a value linearizable,
//! but a page's key has one content, so any failure and any unknown outcome simply lead to another write.

pub(crate) mod ledger;
pub(crate) mod outage;
pub(crate) mod page_writer;
pub(crate) mod read_back;
mod room;
pub(crate) mod session;
pub(crate) mod source;
pub(crate) mod writer;
