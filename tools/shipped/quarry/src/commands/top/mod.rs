//! `quarry top`: the namespaces and processes of a cluster, refreshed every second.
//!
//! The meta nodes' status replies name the data nodes, and each node reports the admin port to scrape. Rates are
//! computed from consecutive readings. A process that cannot be scraped gets a row with the error.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `command` | the refresh loop |
//! | `reading` | one sample of the cluster |
//! | `namespaces`, `processes` | the rows of the two tables |
//! | `screen` | the tables as text |

mod command;
mod namespaces;
mod processes;
mod reading;
mod screen;

pub(crate) use command::top;
