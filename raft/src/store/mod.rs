//! A node's folder: its ownership, and the database of logs and votes.
//!
//! ```text
//! <dir>/FORMAT                    "quarry-raft 2\nnode 3\n", and "generation 2\n" if it is not the first;
//!                                 an encrypted folder has format 3, and a last line with its keys (encryption/)
//! <dir>/LOCK                      locked while a process uses the folder
//! <dir>/MARK                      the folder's id, and whether it is a member's (folder/mark.rs)
//! <dir>/log/                      sled database (keys.rs); crash leftovers are removed first (unfinished.rs)
//! <dir>/journal-{0,1}             its latest writes, synced before they are acknowledged (journal.rs)
//! <dir>/CHECKPOINT                what the database held at its last flush (checkpoint.rs)
//! <dir>/snapshots/group-<g>/      snapshot files (snapshot.rs) and a partial transfer (incoming.rs)
//! ```
//!
//! The database holds only logs and votes; the journal covers its unflushed writes. State machines live in memory,
//! because storing them in sled makes it grow without bound.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `handle` | opening, locking and closing the folder |
//! | `format` | the FORMAT file |
//! | `startup`, `unfinished`, `checkpoint` | recovering and verifying the database |
//! | `log` | one group's log and vote |
//! | `committer`, `journal` | making writes durable |
//! | `database`, `keys`, `removal` | the database and its contents |
//! | `snapshot`, `incoming`, `file` | snapshot files |
//! | `encryption` | data keys, and rewriting under a new one |
//! | `shrink` | returning the database's unused space at startup |
//! | `salvage` | reading a damaged folder |
//! | `disk` | file operations that survive a power cut, and free space |

mod checkpoint;
pub(crate) mod committer;
pub(crate) mod database;
pub(crate) mod disk;
pub(crate) mod encryption;
mod file;
mod format;
mod handle;
pub(crate) mod incoming;
pub(crate) mod journal;
pub(crate) mod keys;
pub(crate) mod log;
mod removal;
mod salvage;
mod shrink;
pub(crate) mod snapshot;
mod startup;
#[cfg(test)]
mod tests;
pub(crate) mod unfinished;

pub(crate) use format::{read_format, write_format};
pub(crate) use handle::{Open, Store, snapshot_dirs};
use removal::cut;
use startup::{Database, open_database, replay_write};
