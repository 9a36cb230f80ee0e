//! Finds the tensors of a model in its folder, its index or its one file. `folder.rs` chooses among the files.

use super::{
    super::pieces,
    entries::{Entries, TENSORS_MAX},
    file::ModelFile,
    folder::{self, CONFIG, INDEX_SUFFIX, TEMPLATES},
    place::Place,
};
use crate::commands::objects::location::Location;
use quarry_checkpoint::{folder::Checkpoint, names::METADATA};
use quarry_client::{
    Client,
    weights::{Files, Slice, Tensor},
};
use quarry_tools_common::exit::{Code, Failure};
use serde::Deserialize;
use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsStr,
    path::Path,
};

const DCP_HINT: &str =
    "load it with dcp.load, and publish the model: see \"From a checkpoint of PyTorch\" in docs/use/releases.md";

/// The files of a whole model.
#[derive(Default)]
pub(super) struct Source {
    files: Vec<ModelFile>,
    tensors: BTreeMap<String, Stored>,
    pub(super) small_files: Files,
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
    /// Reads and checks the headers, and the small files of a folder.
    pub(super) async fn open(client: &Client, argument: &OsStr, is_adapter: bool) -> Result<Self, Failure> {
        let (place, file) = locate(client, argument).await?;
        let mut source = Self::default();
        match file {
            Some(_) if is_adapter => return Err(Failure::usage("an adapter is a folder, with its configuration")),
            Some(file) => {
                folder::check_alone(&file.path.file_name().unwrap_or_default().to_string_lossy())?;
                source.add(&place, file).await?;
            }
            None => source.add_folder(&saved_folder(place).await?, is_adapter).await?,
        }
        if source.tensors.is_empty() {
            return Err(Failure::usage(format!("{} has no tensors", argument.display())).hint("save the model again"));
        }
        Ok(source)
    }

    /// All tensors, sorted by name.
    pub(super) fn tensors(&self) -> impl Iterator<Item = &Tensor> {
        self.tensors.values().map(|stored| &stored.tensor)
    }

    /// The elements of a piece of one of its tensors.
    pub(super) async fn read(&self, piece: &Slice) -> Result<Vec<u8>, Failure> {
        let Stored { file, offset, .. } = &self.tensors[&piece.tensor().name];
        let span = pieces::span(piece)?;
        let mut bytes = vec![0; span.len()];
        self.files[*file].fill(&mut bytes, offset + span.start as u64).await?;
        Ok(bytes)
    }

    async fn add_folder(&mut self, place: &Place, is_adapter: bool) -> Result<(), Failure> {
        let names = place.names().await?;
        let chosen = if is_adapter {
            folder::choose_adapter(&names)
        } else {
            folder::choose(&names, configured_file(place).await?.as_deref())
        };
        for name in chosen.map_err(|failure| failure.about(|why| format!("{}: {why}", place.path.display())))? {
            self.add(place, promised_file(place, &name, "the folder or its configuration").await?).await?;
        }

        let mut small = Vec::from_iter(names.iter().filter(|name| folder::is_small_file(name, is_adapter)).cloned());
        if names.contains(TEMPLATES) {
            let templates = place.child(TEMPLATES).names().await?.into_iter().filter(|name| !name.starts_with('.'));
            small.extend(templates.map(|name| format!("{TEMPLATES}/{name}")));
        }
        let (mut contents, mut bytes) = (Vec::new(), 0);
        for name in small {
            let Some(file) = place.file(&name).await? else { continue };
            bytes += file.length;
            if bytes > Files::BYTES_MAX as u64 {
                let why =
                    format!("with {}, the small files exceed {} MiB", file.path.display(), Files::BYTES_MAX >> 20);
                return Err(Failure::usage(why).hint("name the .safetensors file or the index, to import only tensors"));
            }
            contents.push((name, file.bytes().await?));
        }
        self.small_files = Files::new(contents)?;
        Ok(())
    }

    /// Adds a safetensors file, or all files of an index. As in Transformers, tensors that the index omits count too.
    async fn add(&mut self, place: &Place, file: ModelFile) -> Result<(), Failure> {
        if !file.path.to_string_lossy().ends_with(INDEX_SUFFIX) {
            return self.add_tensors(file).await;
        }
        let Index { weight_map: Entries(promised) } = file.parse(&file.text().await?)?;
        for name in BTreeSet::from_iter(promised.values()) {
            folder::check_inside(name)?;
            self.add_tensors(promised_file(place, name, "the index").await?).await?;
        }
        if let Some((tensor, name)) = promised.iter().find(|(tensor, _)| !self.tensors.contains_key(*tensor)) {
            let why = format!("{} lacks the tensor {tensor:?}, which the index lists", place.path.join(name).display());
            return Err(Failure::error(why).hint("download or save the model again"));
        }
        Ok(())
    }

    async fn add_tensors(&mut self, file: ModelFile) -> Result<(), Failure> {
        for (tensor, offset) in file.tensors().await? {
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

/// The folder that `argument` names, or the file and its folder.
async fn locate(client: &Client, argument: &OsStr) -> Result<(Place, Option<ModelFile>), Failure> {
    match Location::parse(argument)? {
        Location::Standard => Err(Failure::usage("an import cannot read standard input")),
        Location::Local(path) if path.is_dir() => Ok((Place::local(path), None)),
        Location::Local(path) => {
            let folder = path.parent().unwrap_or_else(|| Path::new("")).to_owned();
            Ok((Place::local(folder), Some(ModelFile::local(path)?)))
        }
        Location::Remote { namespace, path, end } => {
            let objects = client.objects(&namespace).await.map_err(|error| match error {
                quarry_client::ObjectError::NotObjects { .. } => {
                    Failure::from(error).hint("quarry weights cp copies a version")
                }
                error => error.into(),
            });
            let (folder, name) = path.rsplit_once('/').unwrap_or(("", &path));
            let parent = Place::remote(objects?).child(folder);
            let file = if end.is_empty() && !name.is_empty() { parent.file(name).await? } else { None };
            Ok(if file.is_some() { (parent, file) } else { (parent.child(name), None) })
        }
    }
}

/// A step of the Trainer's callback has its files in the subfolder that its `.metadata` names.
async fn saved_folder(place: Place) -> Result<Place, Failure> {
    let (names, path) = (place.names().await?, place.path.display());
    if names.is_empty() {
        return Err(Failure::new(Code::NotFound, format!("{path} has no files")));
    }
    if names.iter().any(|name| name.ends_with(".safetensors")) {
        return Ok(place);
    }
    let Some(marker) = place.file(METADATA).await? else { return Ok(place) };
    let files = Checkpoint::files_in(&marker.bytes().await?).unwrap_or_default();
    if files.keys().any(|name| name.ends_with(".distcp")) {
        return Err(Failure::usage(format!("{path} is a distributed checkpoint of PyTorch")).hint(DCP_HINT));
    }
    let Some((save, _)) = files.keys().find_map(|name| name.split_once('/')) else { return Ok(place) };
    folder::check_inside(save)?;
    Ok(place.child(save))
}

async fn promised_file(place: &Place, name: &str, lister: &str) -> Result<ModelFile, Failure> {
    place.file(name).await?.ok_or_else(|| {
        Failure::usage(format!("{} is missing, although {lister} lists it", place.path.join(name).display()))
            .hint("let the download or the save finish")
    })
}

/// The file that the folder's configuration names as its weights.
async fn configured_file(place: &Place) -> Result<Option<String>, Failure> {
    let Some(file) = place.file(CONFIG).await? else { return Ok(None) };
    let text = file.text().await?;
    if !text.contains("\"transformers_weights\"") {
        return Ok(None);
    }
    // Python writes these two words, which are not JSON.
    let config: Config = file.parse(&text.replace("Infinity", "0").replace("NaN", "0"))?;
    Ok(config.transformers_weights)
}
