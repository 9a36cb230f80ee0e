//! Finds and reads the tensors in a model's safetensors files.
//!
//! ```text
//! file = length of the header u64 ‖ JSON header ‖ the elements of all tensors
//! ```

use quarry_client::weights::Tensor;
use quarry_tools_common::exit::Failure;
use serde::Deserialize;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io::{self, Read as _},
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
};

/// Names the files of a model that has several.
const INDEX: &str = "model.safetensors.index.json";
/// The limit of the format's own library.
const HEADER_BYTES_MAX: u64 = 100_000_000;

/// A tensor in a file.
pub(super) struct Stored {
    pub(super) tensor: Tensor,
    file: PathBuf,
    offset: u64,
}

impl Stored {
    pub(super) fn read(&self) -> Result<Vec<u8>, Failure> {
        let mut bytes = vec![0; self.tensor.bytes()?];
        let read = File::open(&self.file).and_then(|file| file.read_exact_at(&mut bytes, self.offset));
        read.map_err(|error| Failure::of_file(&self.file, &error))?;
        Ok(bytes)
    }
}

#[derive(Deserialize)]
struct Entry {
    dtype: String,
    shape: Vec<usize>,
    data_offsets: (u64, u64),
}

#[derive(Deserialize)]
struct Index {
    weight_map: BTreeMap<String, String>,
}

/// The tensors of a folder or a file, by name. It reads only the headers.
pub(super) fn find(source: &Path) -> Result<BTreeMap<String, Stored>, Failure> {
    let mut found = BTreeMap::new();
    for file in files(source)? {
        for stored in tensors_in(&file).map_err(|error| Failure::of_file(&file, &error))? {
            if let Some(other) = found.insert(stored.tensor.name.clone(), stored) {
                let (name, files) = (other.tensor.name, format!("{} and {}", other.file.display(), file.display()));
                return Err(Failure::usage(format!("both {files} have the tensor {name:?}")).hint("import one model"));
            }
        }
    }
    if found.is_empty() {
        return Err(Failure::usage(format!("{} has no tensors in .safetensors files", source.display())));
    }
    Ok(found)
}

/// The files that an engine would load: those of the index if there is one, and otherwise all.
fn files(source: &Path) -> Result<BTreeSet<PathBuf>, Failure> {
    let index = source.join(INDEX);
    if index.exists() {
        let read = || {
            io::Result::Ok(serde_json::from_str::<Index>(fs::read_to_string(&index)?.trim_start_matches('\u{feff}'))?)
        };
        let names = read().map_err(|error| Failure::of_file(&index, &error))?.weight_map;
        return Ok(names.into_values().map(|name| source.join(name)).collect());
    }
    if source.is_file() {
        return Ok(BTreeSet::from([source.to_owned()]));
    }
    let entries = fs::read_dir(source).and_then(Iterator::collect::<io::Result<Vec<_>>>);
    let entries = entries.map_err(|error| Failure::of_file(source, &error))?.into_iter();
    // macOS puts a hidden companion beside each file of an archive.
    let visible = entries.filter(|entry| !entry.file_name().as_encoded_bytes().starts_with(b"."));
    Ok(visible
        .map(|entry| entry.path())
        .filter(|path| path.extension().is_some_and(|it| it == "safetensors"))
        .collect())
}

fn tensors_in(path: &Path) -> io::Result<Vec<Stored>> {
    let invalid = |why: String| io::Error::new(io::ErrorKind::InvalidData, why);
    let mut file = File::open(path)?;
    let size = file.metadata()?.len();
    let mut length = [0; 8];
    let is_long_enough = file.read_exact(&mut length).is_ok();
    let length = u64::from_le_bytes(length);
    if !is_long_enough || length > HEADER_BYTES_MAX.min(size) {
        return Err(invalid("it is not a safetensors file; a clone without Git LFS has only pointers".to_owned()));
    }
    let mut header: BTreeMap<String, serde_json::Value> =
        serde_json::from_reader(io::BufReader::new(file.take(length)))?;
    header.remove("__metadata__");

    let mut tensors = Vec::new();
    for (name, entry) in header {
        let Entry { dtype, shape, data_offsets: (start, end) } = serde_json::from_value(entry)?;
        let tensor = Tensor::new(name, dtype, shape);
        let bytes = tensor.bytes().map_err(|error| invalid(error.to_string()))? as u64;
        if end.checked_sub(start) != Some(bytes) || end > size.saturating_sub(8 + length) {
            return Err(invalid(format!("it is cut short or damaged at the tensor {:?}", tensor.name)));
        }
        tensors.push(Stored { tensor, file: path.to_owned(), offset: 8 + length + start });
    }
    Ok(tensors)
}
