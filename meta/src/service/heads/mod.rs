//! The `Heads` service of the directory's leader: the heads of live weights, and who reads them.

mod readers;
mod server;

pub(crate) use server::HeadsService;
