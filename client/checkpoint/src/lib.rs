//! The rules of checkpoints. This crate only decides: it has no I/O, no clock and no randomness.
//!
//! A *run* is a folder with one subfolder per *step* of a training. A save writes its files, the *parts*, and then a
//! *marker* that refers to them, usually `.metadata`. A *leftover* is a file of a failed save or an interrupted delete.
//!
//! The Rust client, the commands and the Python package are the drivers. They collect the facts, and run the actions.
//!
//! | module | decides |
//! | --- | --- |
//! | [`names`] | which names are steps, markers, and files of a save |
//! | [`marks`] | how a checkpoint marks a milestone and the best model |
//! | [`contents`] | which files the bytes of a `.metadata` refer to |
//! | [`layouts`] | which folders without `.metadata` hold a finished save |
//! | [`parts`] | whether an object is the part that a marker requires |
//! | [`folder`] | whether a checkpoint loads, and from where |
//! | [`durability`] | what a checkpoint survives |
//! | [`save`] | the steps of a save |
//! | [`overwrite`] | what a save or copy does about the checkpoint that it replaces |
//! | [`plan`] | the order of the copies or deletes of one call |
//! | [`keys`] | which steps and runs the keys of one call affect |
//! | [`successors`] | which uploads a delete by key waits for |
//! | [`retention`] | which folders a prune keeps |
//! | [`foreign`] | which files stay in a folder that is pruned |
//!
//! Keeps *The origin's checkpoint is one save*, *A save that returns has its parts* and *A run keeps its progress*.

pub mod contents;
pub mod durability;
mod file;
pub mod folder;
pub mod foreign;
pub mod keys;
pub mod layouts;
pub mod marks;
pub mod names;
pub mod overwrite;
pub mod parts;
pub mod plan;
pub mod retention;
pub mod save;
pub mod successors;
#[cfg(test)]
mod tests;

pub use file::{File, Record};
