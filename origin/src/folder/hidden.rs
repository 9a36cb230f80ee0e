//! The files of [`Origin::read_hidden`](crate::Origin::read_hidden) in a folder. Every function blocks on the disk.

use super::{dir::Result, tree::Tree};
use crate::page_checksums::FILE_BYTES_MAX;
use bytes::Bytes;

impl Tree {
    pub(super) fn read_hidden(&self, name: &str) -> Result<Option<Bytes>> {
        let (path, name) = split(name);
        let Some(dir) = self.container()?.map(|container| container.find(path)).transpose()?.flatten() else {
            return Ok(None);
        };
        Ok(dir.read_bytes(name, FILE_BYTES_MAX)?.map(Bytes::from))
    }

    pub(super) fn write_hidden(&self, name: &str, bytes: &[u8]) -> Result<()> {
        let (path, name) = split(name);
        self.writable_container()?.ensure(path)?.write(name, bytes, None)
    }

    pub(super) fn remove_hidden(&self, name: &str) -> Result<()> {
        let (path, name) = split(name);
        let dir = self.container()?.map(|container| container.find(path)).transpose()?.flatten();
        dir.map_or(Ok(()), |dir| dir.unlink(name))
    }
}

fn split(name: &str) -> (&str, &str) {
    name.rsplit_once('/').expect("a hidden file is in a folder")
}
