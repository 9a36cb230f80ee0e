//! `quarry weights`. The client's `Weights` has the rules, and `safetensors` reads a model's files.

mod command;
mod safetensors;

pub(crate) use command::run;
