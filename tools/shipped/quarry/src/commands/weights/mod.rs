//! `quarry weights`. The client's `Weights` has the rules, and `import` publishes a model's files.

mod command;
mod import;

pub(crate) use command::run;
