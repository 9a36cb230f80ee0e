//! The arguments of the commands on live weights.

use super::Connect;
use clap::{Args, Subcommand};
use std::{ffi::OsString, path::PathBuf};

#[derive(Subcommand, Debug)]
pub(crate) enum WeightsCommand {
    /// Publish the safetensors files of a model as a version, which fences its trainer; a repeat changes nothing.
    Import {
        /// A model's folder, its index, or its only .safetensors file.
        source: PathBuf,
        #[command(flatten)]
        model: ModelArgs,
        /// The version's step; a later one replaces the current version [default: 0; with --force, the next step]
        #[arg(long)]
        step: Option<u64>,
        /// Allow a lower step than the current version's, which moves the servers back.
        #[arg(long)]
        rewind: bool,
        /// Replace the current version, even with other names or shapes, empty tensors, NaN or infinity.
        #[arg(long)]
        force: bool,
    },
    /// List the versions of a model and the servers that follow it; for a namespace, those of all its models.
    Ls(ModelArgs),
    /// Make a kept version the current one, until the next publish.
    Activate {
        #[command(flatten)]
        model: ModelArgs,
        /// The version as ls prints it, or its step.
        version: String,
    },
    /// Delete a model with all its versions. Its servers keep the weights that they have.
    Rm(ModelArgs),
}

#[derive(Args, Debug)]
pub(crate) struct ModelArgs {
    /// The model.
    #[arg(value_name = "quarry://NAMESPACE/MODEL")]
    pub(crate) url: OsString,
    #[command(flatten)]
    pub(crate) connect: Connect,
}
