//! Finds journal space for durable grants, and shares it among the puts of objects.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `reports` | the free space that the data nodes report, and queries that refresh it |
//! | `admission` | choosing the journals for one grant |
//! | `pressure` | how much the eviction of uploaded objects should free |
//! | `outlook` | measuring the room for one put |
//! | `budget` | whether puts fit into that room |
//! | `reservations` | which puts start, wait or give way |

mod admission;
mod budget;
mod outlook;
mod pressure;
mod reports;
mod reservations;

pub(crate) use admission::{Admission, Candidates, unuploaded_share};
pub(crate) use budget::{check_fits, is_unuploaded_share_full};
pub(crate) use pressure::Shortfalls;
pub(crate) use reports::Journals;
pub(crate) use reservations::{Outlook, Put, Reservations, Verdict};
