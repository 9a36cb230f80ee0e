//! `quarry weights export`: writes a version as a folder of Hugging Face. `plan` lays out the files, and `write` fills them.

mod plan;
mod write;

pub(super) use write::export;
