//! `cargo xtask dist`: makes the files of a release for this machine's architecture (decision 0072).
//!
//! The Python package's own build backend compiles everything, with a toolchain for glibc 2.28. This task adds the
//! bundled libfabric and the licences to that wheel, and packs the wheel's commands into the archive.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `task` | the steps of the build |
//! | `toolchain` | the compilers |
//! | `licences` | the licences of the dependencies |
//! | `packing` | the wheel and the archive |
//! | `elf` | checking that the binaries load on every supported host |

mod elf;
mod licences;
mod packing;
mod task;
mod toolchain;

pub(crate) use task::{DistArgs, run};

use crate::{execute::ExecuteError, page::FileError, prepare::PrepareError};
use std::path::PathBuf;

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Why the task failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DistError {
    #[error(transparent)]
    Execute(#[from] ExecuteError),
    #[error(transparent)]
    File(#[from] FileError),
    #[error(transparent)]
    Prepare(#[from] PrepareError),
    #[error("cargo metadata: {0}")]
    Metadata(#[from] serde_json::Error),
    #[error("{} would not load on every supported host: it needs {}", file.display(), needs.join(", "))]
    NotPortable { file: PathBuf, needs: Vec<String> },
}
