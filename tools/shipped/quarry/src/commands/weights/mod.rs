//! `quarry weights`. The client's `Weights` has the rules.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `command`, `ls` | the subcommands, and their output |
//! | `import`, `export` | from the files of a model to a version, and back |
//! | `pieces` | the parts in which both move tensors |
//! | `fit` | whether servers can switch from one version to another |

mod command;
mod export;
mod fit;
mod import;
mod ls;
mod pieces;

pub(crate) use command::run;
