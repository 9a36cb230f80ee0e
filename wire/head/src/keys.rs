//! The keys of a model's values.
//!
//! ```text
//! folder   = ".weights/" ‖ model ‖ "@" ‖ version ID ‖ "-" ‖ revision in hex ‖ "/"
//! pack     = folder ‖ series ‖ "." ‖ shard ‖ "." ‖ number
//! manifest = folder ‖ "manifest." ‖ part
//! files    = folder ‖ "files." ‖ part
//! ```

use crate::{Attempt, HeadError};
use quarry_wire::{key::Key, limits::HEAD_NAME_BYTES_MAX};

const ROOT: &str = ".weights/";

/// The keys of one model.
#[derive(Debug)]
pub struct Keys {
    /// What all of them begin with.
    pub prefix: String,
}

impl Keys {
    /// # Errors
    /// `model` is not a valid name.
    pub fn new(model: &str) -> Result<Self, HeadError> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_./".contains(&byte);
        if model.is_empty() || model.len() > HEAD_NAME_BYTES_MAX || !model.bytes().all(is_allowed) {
            let expected = format!("1 to {HEAD_NAME_BYTES_MAX} of ASCII letters, digits, '-', '_', '.' and '/'");
            return Err(HeadError::Invalid(format!("a model's name is {expected}, not {model:?}")));
        }
        Ok(Self { prefix: format!("{ROOT}{model}@") })
    }

    /// The model to which `key` belongs. The record of an import has a `#` after that name.
    #[must_use]
    pub fn model_of(key: &Key) -> Option<&str> {
        let (model, _) = str::from_utf8(key.as_bytes()).ok()?.strip_prefix(ROOT)?.split_once(['@', '#'])?;
        Self::new(model).ok().map(|_| model)
    }

    /// What the keys of one attempt begin with.
    #[must_use]
    pub fn folder(&self, Attempt { id, revision }: Attempt) -> String {
        format!("{}{id}-{revision:x}/", self.prefix)
    }

    /// The key of a pack.
    #[must_use]
    pub fn pack(&self, attempt: Attempt, [series, shard, number]: [usize; 3]) -> Key {
        key(&format!("{}{series}.{shard}.{number}", self.folder(attempt)))
    }

    /// The key of a part of the manifest.
    #[must_use]
    pub fn manifest(&self, attempt: Attempt, part: usize) -> Key {
        key(&format!("{}manifest.{part}", self.folder(attempt)))
    }

    /// The key of a part of the small files.
    #[must_use]
    pub fn files(&self, attempt: Attempt, part: usize) -> Key {
        key(&format!("{}files.{part}", self.folder(attempt)))
    }

    /// Sorts after every key in the folder of `attempt`, and before every later folder.
    #[must_use]
    pub fn after(&self, attempt: Attempt) -> Key {
        key(&format!("{}~", self.folder(attempt)))
    }

    /// The attempt in whose folder `key` lies.
    #[must_use]
    pub fn attempt_of(&self, key: &Key) -> Option<Attempt> {
        let text = str::from_utf8(key.as_bytes()).ok()?;
        let (id, revision) = text.strip_prefix(&self.prefix)?.split_once('/')?.0.rsplit_once('-')?;
        let attempt = Attempt { id: id.parse().ok()?, revision: u64::from_str_radix(revision, 16).ok()? };
        Some(attempt).filter(|it| text.starts_with(&self.folder(*it)) && *key < self.after(*it))
    }
}

fn key(text: &str) -> Key {
    Key::new(text).expect("a model's name leaves room for the rest of a key")
}
