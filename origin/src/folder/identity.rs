//! The identity of a folder, which tells it from an empty mount point. Every function that takes a folder blocks.
//!
//! The file `NAME/.quarry/identity` holds a random text. The meta nodes decide which text a data node must find.

use super::{
    dir::{Dir, Result},
    tree::{METADATA, OWN, Tree},
};
use crate::{FailureKind, Settings, common::random};
use parking_lot::Mutex;
use rustix::{
    fs::{self, AtFlags, OFlags},
    io::Errno,
};
use std::{collections::BTreeMap, io::Write as _};

const FILE: &str = "identity";
const IDENTITY_BYTES_MAX: usize = 64;

/// What a data node must find in a folder before it uses it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Expected {
    /// Any folder will do, because the cluster has uploaded nothing to it.
    Any,
    /// This identity.
    Identity(String),
    /// No folder will do, for this reason.
    Nothing(String),
}

/// What a data node has found in a folder.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct FolderReport {
    /// `None` if the folder has none.
    pub identity: Option<String>,
    /// Whether Quarry has uploaded an object there and has not deleted it. Not examined once the identity is known.
    pub has_uploads: bool,
}

/// The expectations of one process, by folder name.
#[derive(Debug, Default)]
pub(crate) struct Expectations(Mutex<BTreeMap<String, Expected>>);

impl Settings {
    /// Sets what all origins in the folder `name` must find, also those that are open. Only another identity replaces
    /// an identity, because a meta node that has restarted or lags may not know it.
    pub fn expect_folder(&self, name: &str, expected: Expected) {
        let mut all = self.expectations.0.lock();
        if matches!(expected, Expected::Identity(_)) || !matches!(all.get(name), Some(Expected::Identity(_))) {
            all.insert(name.to_owned(), expected);
        }
    }

    /// Whether [`Settings::expect_folder`] was called for `name`.
    #[must_use]
    pub fn knows_folder(&self, name: &str) -> bool {
        self.expectations.0.lock().contains_key(name)
    }

    /// Reads the identity of the folder `name`, which is the container of a URL. While no identity is expected, a
    /// folder without one gets one if it has uploads, or if `create` is set. Blocks on the disk.
    ///
    /// # Errors
    /// The folder lacks the expected identity, or cannot be read or written.
    pub fn inspect_folder(&self, name: &str, create: bool) -> Result<FolderReport> {
        let tree = Tree::new(self, name, "")?;
        let container = tree.unverified_container()?;
        if let Expected::Identity(identity) = tree.expected() {
            tree.verify(container.as_ref())?;
            return Ok(FolderReport { identity: Some(identity), has_uploads: false });
        }
        let has_uploads = container.as_ref().map_or(Ok(false), has_uploads)?;
        let identity = match read(container.as_ref())? {
            None if create || has_uploads => write(&Dir::root(&tree.root)?.ensure(name)?)?,
            found => found,
        };
        Ok(FolderReport { identity, has_uploads })
    }
}

impl Tree {
    fn expected(&self) -> Expected {
        self.expectations.0.lock().get(&self.name).cloned().unwrap_or(Expected::Any)
    }

    /// Checks an open folder, so that an unmount cannot come between the check and its use. The failure counts as an
    /// outage: another node may have the folder, and a mount ends it.
    pub(super) fn verify(&self, container: Option<&Dir>) -> Result<()> {
        let path = || self.root.join(&self.name).display().to_string();
        let why = match self.expected() {
            Expected::Any => return Ok(()),
            Expected::Nothing(why) => format!("{} is not verified: {why}", path()),
            Expected::Identity(expected) => match read(container)? {
                Some(found) if found == expected => return Ok(()),
                found => format!(
                    "{} is not the origin's folder: its {OWN}/{FILE} is {} instead of {expected}; mount the folder",
                    path(),
                    found.as_deref().unwrap_or("missing"),
                ),
            },
        };
        Err(FailureKind::Unavailable.because(why))
    }
}

fn read(container: Option<&Dir>) -> Result<Option<String>> {
    let Some(own) = container.map(|container| container.child(OWN)).transpose()?.flatten() else { return Ok(None) };
    if own.regular(FILE)?.is_none() {
        return Ok(None);
    }
    let text = own.read(FILE)?.trim().to_owned();
    if !(1..=IDENTITY_BYTES_MAX).contains(&text.len()) || !text.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
        return Err(own.collision(FILE, &format!("damaged: it must hold 1 to {IDENTITY_BYTES_MAX} letters and digits")));
    }
    Ok(Some(text))
}

/// Gives the folder an identity unless another node was faster, and returns the one that it has.
fn write(container: &Dir) -> Result<Option<String>> {
    let own = container.ensure(OWN)?;
    let identity = hex::encode(random::<16>());
    let temporary = format!("{FILE}-{identity}");
    let Some(mut file) = own.open(&temporary, OFlags::WRONLY | OFlags::CREATE)? else { return Ok(None) };
    let linked = writeln!(file, "{identity}").and_then(|()| file.sync_all()).and_then(|()| {
        match fs::linkat(&own.file, &temporary, &own.file, FILE, AtFlags::empty()) {
            Ok(()) | Err(Errno::EXIST) => Ok(()),
            Err(error) => Err(error.into()),
        }
    });
    own.unlink(&temporary)?;
    linked.map_err(|error| own.failure("create", FILE, error))?;
    own.sync()?;
    read(Some(container))
}

/// Only a commit writes a metadata file, and a delete removes it. An origin check thus leaves none.
fn has_uploads(container: &Dir) -> Result<bool> {
    let Some(metadata) = container.find(METADATA)? else { return Ok(false) };
    for (name, _) in metadata.entries()? {
        if let Some(dir) = metadata.child(&name)?
            && !dir.entries()?.is_empty()
        {
            return Ok(true);
        }
    }
    Ok(false)
}
