//! Reads one file of a model, and notices if it changes during the import.

use super::{entries::JSON_BYTES_MAX, header};
use quarry_client::{Object, weights::Tensor};
use quarry_tools_common::exit::Failure;
use serde::de::DeserializeOwned;
use std::{
    fs::{self, File, Metadata},
    os::unix::fs::{FileExt as _, MetadataExt as _},
    path::PathBuf,
};

const LENGTH_BYTES: usize = size_of::<u64>();

/// A regular file or an object, as it was when the import found it.
pub(super) struct ModelFile {
    /// For an object, its URL.
    pub(super) path: PathBuf,
    pub(super) length: u64,
    content: Content,
}

enum Content {
    Local(Box<Metadata>),
    /// Its reads fail once it is replaced.
    Remote(Box<Object>),
}

impl ModelFile {
    pub(super) fn local(path: PathBuf) -> Result<Self, Failure> {
        let found = fs::metadata(&path).map_err(|error| Failure::of_file(&path, &error))?;
        let is_file = found.is_file();
        let file = Self { path, length: found.len(), content: Content::Local(Box::new(found)) };
        // A FIFO or a device could block forever.
        if is_file { Ok(file) } else { Err(file.invalid("it is not a regular file")) }
    }

    pub(super) fn remote(url: PathBuf, object: Object) -> Self {
        Self { path: url, length: object.stat().length, content: Content::Remote(Box::new(object)) }
    }

    /// The tensors of a safetensors file, each with its offset in the file.
    pub(super) async fn tensors(&self) -> Result<Vec<(Tensor, u64)>, Failure> {
        let mut length = [0; LENGTH_BYTES];
        let rest = self.length.checked_sub(LENGTH_BYTES as u64).ok_or_else(|| self.invalid("it is cut short"))?;
        self.fill(&mut length, 0).await?;
        let length = u64::from_le_bytes(length);
        if length > JSON_BYTES_MAX {
            return Err(self.invalid("it is not a safetensors file; a clone without Git LFS has only pointers"));
        }
        let data_bytes = rest.checked_sub(length).ok_or_else(|| self.invalid("it is cut short in its header"))?;
        let json = self.json_at(LENGTH_BYTES as u64, length).await?;
        let tensors = header::parse(&json, data_bytes).map_err(|why| self.invalid(&why))?;
        Ok(tensors.into_iter().map(|(tensor, offset)| (tensor, LENGTH_BYTES as u64 + length + offset)).collect())
    }

    /// All of a small file.
    pub(super) async fn bytes(&self) -> Result<Vec<u8>, Failure> {
        self.json_at(0, self.length).await
    }

    /// The text of a JSON file.
    pub(super) async fn text(&self) -> Result<String, Failure> {
        String::from_utf8(self.bytes().await?).map_err(|_| self.invalid("it is not JSON"))
    }

    /// Parses `text`, which is from this file.
    pub(super) fn parse<T: DeserializeOwned>(&self, text: &str) -> Result<T, Failure> {
        serde_json::from_str(text.trim_start_matches('\u{feff}')).map_err(|error| self.invalid(&error.to_string()))
    }

    /// Fills `bytes` from `offset` on.
    pub(super) async fn fill(&self, bytes: &mut [u8], offset: u64) -> Result<(), Failure> {
        let found = match &self.content {
            Content::Local(found) => found,
            Content::Remote(object) => return Ok(object.read_into(offset, bytes).await.map(drop)?),
        };
        let read = |file: File| file.read_exact_at(bytes, offset).and_then(|()| file.metadata());
        let now = File::open(&self.path).and_then(read).map_err(|error| Failure::of_file(&self.path, &error))?;
        let stamp = |it: &Metadata| (it.len(), it.mtime(), it.mtime_nsec());
        if stamp(&now) != stamp(found) {
            let failure = Failure::error(format!("{} has changed during the import", self.path.display()));
            return Err(failure.hint("import it again once the save has finished"));
        }
        Ok(())
    }

    async fn json_at(&self, offset: u64, length: u64) -> Result<Vec<u8>, Failure> {
        if length > JSON_BYTES_MAX {
            return Err(self.invalid(&format!("it has more than {JSON_BYTES_MAX} bytes of JSON")));
        }
        let mut bytes = vec![0; usize::try_from(length).expect("the length is within the limit")];
        self.fill(&mut bytes, offset).await?;
        Ok(bytes)
    }

    fn invalid(&self, why: &str) -> Failure {
        Failure::error(format!("{}: {why}", self.path.display())).hint("download or save the model again")
    }
}
