//! The `Heads` service of the directory's leader: the heads of live weights, who reads them, and a survey of their health.

mod readers;
mod server;
mod survey;
mod table;

pub(crate) use server::HeadsService;
pub(crate) use survey::Survey;
pub(crate) use table::ReaderTable;
