//! The folder of a model's files, on the disk or in a namespace of objects.

use super::file::ModelFile;
use quarry_client::Objects;
use quarry_tools_common::exit::Failure;
use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
};

/// One folder.
#[derive(Clone)]
pub(super) struct Place {
    /// For a folder of objects, its URL.
    pub(super) path: PathBuf,
    /// Its namespace, and its prefix, which is empty or ends with a slash.
    remote: Option<(Objects, String)>,
}

impl Place {
    pub(super) const fn local(path: PathBuf) -> Self {
        Self { path, remote: None }
    }

    /// The root of a namespace.
    pub(super) fn remote(objects: Objects) -> Self {
        Self { path: format!("quarry://{}", objects.info().name).into(), remote: Some((objects, String::new())) }
    }

    pub(super) fn child(&self, name: &str) -> Self {
        if name.is_empty() {
            return self.clone();
        }
        let remote = self.remote.as_ref().map(|(objects, prefix)| (objects.clone(), format!("{prefix}{name}/")));
        Self { path: self.path.join(name), remote }
    }

    /// The names of its files and subfolders.
    pub(super) async fn names(&self) -> Result<BTreeSet<String>, Failure> {
        let Some((objects, prefix)) = &self.remote else {
            return local_names(&self.path).map_err(|error| Failure::of_file(&self.path, &error));
        };
        let (mut names, mut after) = (BTreeSet::new(), None);
        loop {
            let page = objects.list_folder(prefix, after.as_ref(), usize::MAX).await?;
            let keys = page.entries.iter().map(|it| it.key.to_string()).chain(page.folders);
            names.extend(keys.filter_map(|key| Some(key.strip_prefix(prefix)?.trim_end_matches('/').to_owned())));
            after = page.after;
            if after.is_none() {
                return Ok(names);
            }
        }
    }

    /// `None` if there is no file of this name.
    pub(super) async fn file(&self, name: &str) -> Result<Option<ModelFile>, Failure> {
        let path = self.path.join(name);
        match &self.remote {
            Some((objects, prefix)) => {
                let object = objects.open(format!("{prefix}{}", name.trim_start_matches("./"))).await?;
                Ok(object.map(|object| ModelFile::remote(path, object)))
            }
            // A link without its target is an error, as after a download that has failed.
            None if path.is_dir() || path.symlink_metadata().is_err_and(|it| it.kind() == io::ErrorKind::NotFound) => {
                Ok(None)
            }
            None => ModelFile::local(path).map(Some),
        }
    }
}

fn local_names(folder: &Path) -> io::Result<BTreeSet<String>> {
    fs::read_dir(folder)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
}
