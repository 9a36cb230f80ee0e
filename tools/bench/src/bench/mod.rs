//! `quarry bench`: compares Quarry's performance with the raw speed of this machine.
//!
//! Each benchmark starts a cluster of real processes in a temporary directory and removes it afterwards. Compared
//! workloads alternate within one run, and a failed measurement is reported as an error, never as a number.
//! `docs/performance.md` explains the results. Comparisons with other stores are the Python scripts beside this crate.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `args`, `command`, `session` | the arguments, the entry point and the state of a run |
//! | `suites` | the benchmarks |
//! | `raw_fabric`, `target` | the raw fabric, for comparison |
//! | `bench_cluster`, `values` | the cluster and the data under test |
//! | `measure`, `cpu` | elapsed time and CPU time |
//! | `machine`, `report`, `error` | the output |

mod args;
mod bench_cluster;
mod command;
mod cpu;
mod error;
mod machine;
mod measure;
mod raw_fabric;
mod report;
mod session;
mod suites;
pub mod target;
mod values;

pub use args::BenchArgs;
pub use command::run;
use session::Session;
