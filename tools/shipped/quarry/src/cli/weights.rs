//! The arguments of the commands on live weights.

use super::Connect;
use clap::{Args, Subcommand};
use std::ffi::OsString;

#[derive(Subcommand, Debug)]
pub(crate) enum WeightsCommand {
    /// Publish the safetensors files of a model as a version, which fences its trainer; a repeat changes nothing.
    Import {
        /// A model's folder, its index, or its only .safetensors file; local, or in a namespace of objects.
        source: OsString,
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
        /// Publish the folder's adapter of PEFT instead of a model.
        #[arg(long)]
        adapter: bool,
    },
    /// Write the current version, or MODEL@VERSION, as a folder that Transformers or PEFT loads.
    Export {
        #[command(flatten)]
        model: ModelArgs,
        /// A local folder that is new or empty.
        folder: OsString,
    },
    /// Make a version the current one of another model, with the same ID, which fences that model's trainer.
    Cp {
        /// The model whose current version is copied, or MODEL@VERSION with a step, an ID or a tag.
        source: OsString,
        #[command(flatten)]
        model: ModelArgs,
        /// Allow a lower step than the current version's, which moves the servers back.
        #[arg(long)]
        rewind: bool,
        /// Replace a current version with other names or shapes.
        #[arg(long)]
        force: bool,
    },
    /// Keep a version under a tag, or move the tag to it. Servers of MODEL@TAG follow.
    Tag {
        #[command(flatten)]
        model: ModelArgs,
        /// The version as ls prints it, its step, or another tag.
        version: String,
        /// A name that begins with a letter.
        tag: String,
    },
    /// Remove a tag, so that the next publish may delete its version.
    Untag {
        #[command(flatten)]
        model: ModelArgs,
        /// The tag.
        tag: String,
    },
    /// List the versions of a model and the servers that follow it; for a namespace, those of all its models.
    Ls(ModelArgs),
    /// Make a kept version the current one, until the next publish.
    Activate {
        #[command(flatten)]
        model: ModelArgs,
        /// The version as ls prints it, its step, or its tag.
        version: String,
    },
    /// Delete a model without tags, with all its versions. Its servers keep the weights that they have.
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
