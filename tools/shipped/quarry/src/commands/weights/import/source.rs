//! Finds the tensors of a model in its folder, its index or its one file. `folder.rs` chooses among the files.

use super::{
    entries::{Entries, TENSORS_MAX},
    file::ModelFile,
    folder::{self, CONFIG, INDEX_SUFFIX},
    pieces,
};
use quarry_client::weights::{Slice, Tensor};
use quarry_tools_common::exit::Failure;
use serde::Deserialize;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::{Path, PathBuf},
};

/// The files of a whole model.
#[derive(Default)]
pub(super) struct Source {
    files: Vec<ModelFile>,
    tensors: BTreeMap<String, Stored>,
}

struct Stored {
    tensor: Tensor,
    /// The place of its file in [`Source::files`].
    file: usize,
    offset: u64,
}

#[derive(Deserialize)]
struct Index {
    weight_map: Entries<String>,
}

#[derive(Deserialize)]
struct Config {
    transformers_weights: Option<String>,
}

impl Source {
    /// Reads and checks the headers.
    pub(super) fn open(path: &Path) -> Result<Self, Failure> {
        let mut source = Self::default();
        if path.is_dir() {
            let names = names_in(path).map_err(|error| Failure::of_file(path, &error))?;
            let configured = if names.contains(CONFIG) { configured_file(path)? } else { None };
            let chosen = folder::choose(&names, configured.as_deref());
            for name in chosen.map_err(|failure| failure.about(|why| format!("{}: {why}", path.display())))? {
                source.add(path, path.join(name))?;
            }
        } else {
            folder::check_alone(&path.file_name().unwrap_or_default().to_string_lossy())?;
            source.add(path.parent().unwrap_or(path), path.to_owned())?;
        }
        if source.tensors.is_empty() {
            return Err(Failure::usage(format!("{} has no tensors", path.display())).hint("save the model again"));
        }
        Ok(source)
    }

    /// All tensors, sorted by name.
    pub(super) fn tensors(&self) -> impl Iterator<Item = &Tensor> {
        self.tensors.values().map(|stored| &stored.tensor)
    }

    /// The elements of a piece of one of its tensors.
    pub(super) fn read(&self, piece: &Slice) -> Result<Vec<u8>, Failure> {
        let Stored { file, offset, .. } = &self.tensors[&piece.tensor().name];
        let span = pieces::span(piece)?;
        let mut bytes = vec![0; span.len()];
        self.files[*file].fill(&mut bytes, offset + span.start as u64)?;
        Ok(bytes)
    }

    /// Adds a safetensors file, or all files of an index. As in Transformers, tensors that the index omits count too.
    fn add(&mut self, folder: &Path, path: PathBuf) -> Result<(), Failure> {
        let file = ModelFile::find(path)?;
        if !file.path.to_string_lossy().ends_with(INDEX_SUFFIX) {
            return self.add_tensors(file);
        }
        let Index { weight_map: Entries(promised) } = file.parse(&file.text()?)?;
        for name in BTreeSet::from_iter(promised.values()) {
            folder::check_inside(name)?;
            let path = folder.join(name);
            if !path.exists() {
                return Err(Failure::usage(format!("{} is missing, although the index lists it", path.display()))
                    .hint("let the download or the save finish"));
            }
            self.add_tensors(ModelFile::find(path)?)?;
        }
        if let Some((tensor, name)) = promised.iter().find(|(tensor, _)| !self.tensors.contains_key(*tensor)) {
            let why = format!("{} lacks the tensor {tensor:?}, which the index lists", folder.join(name).display());
            return Err(Failure::error(why).hint("download or save the model again"));
        }
        Ok(())
    }

    fn add_tensors(&mut self, file: ModelFile) -> Result<(), Failure> {
        for (tensor, offset) in file.tensors()? {
            if let Some(other) = self.tensors.get(&tensor.name) {
                let files = format!("{} and {}", self.files[other.file].path.display(), file.path.display());
                return Err(Failure::usage(format!("both {files} have the tensor {:?}", tensor.name))
                    .hint("save the model again, in an empty folder"));
            }
            if self.tensors.len() == TENSORS_MAX {
                return Err(Failure::usage(format!("the model has more than {TENSORS_MAX} tensors")));
            }
            self.tensors.insert(tensor.name.clone(), Stored { tensor, file: self.files.len(), offset });
        }
        self.files.push(file);
        Ok(())
    }
}

fn names_in(folder: &Path) -> io::Result<BTreeSet<String>> {
    fs::read_dir(folder)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
}

/// The file that the folder's configuration names as its weights.
fn configured_file(folder: &Path) -> Result<Option<String>, Failure> {
    let file = ModelFile::find(folder.join(CONFIG))?;
    let text = file.text()?;
    if !text.contains("\"transformers_weights\"") {
        return Ok(None);
    }
    // Python writes these two words, which are not JSON.
    let config: Config = file.parse(&text.replace("Infinity", "0").replace("NaN", "0"))?;
    Ok(config.transformers_weights)
}
