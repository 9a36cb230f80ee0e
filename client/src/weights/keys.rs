//! The keys of a model's values. No I/O.
//!
//! ```text
//! folder   = ".weights/" ‖ model ‖ "@" ‖ version ID ‖ "-" ‖ revision in hex ‖ "/"
//! pack     = folder ‖ series ‖ "." ‖ shard ‖ "." ‖ number
//! manifest = folder ‖ "manifest." ‖ part
//! ```

use super::{error::WeightsError, head::Attempt, packs::Pack};
use quarry_wire::{key::Key, limits::HEAD_NAME_BYTES_MAX};

/// The keys of one model.
#[derive(Debug)]
pub(super) struct Keys {
    pub(super) prefix: String,
}

impl Keys {
    pub(super) fn new(model: &str) -> Result<Self, WeightsError> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_./".contains(&byte);
        if model.is_empty() || model.len() > HEAD_NAME_BYTES_MAX || !model.bytes().all(is_allowed) {
            let expected = format!("1 to {HEAD_NAME_BYTES_MAX} of ASCII letters, digits, '-', '_', '.' and '/'");
            return Err(WeightsError::invalid(format!("a model's name is {expected}, not {model:?}")));
        }
        Ok(Self { prefix: format!(".weights/{model}@") })
    }

    pub(super) fn folder(&self, Attempt { id, revision }: Attempt) -> String {
        format!("{}{id}-{revision:x}/", self.prefix)
    }

    pub(super) fn pack(&self, attempt: Attempt, &Pack { numbers: [series, shard, number], .. }: &Pack) -> Key {
        key(&format!("{}{series}.{shard}.{number}", self.folder(attempt)))
    }

    pub(super) fn manifest(&self, attempt: Attempt, part: usize) -> Key {
        key(&format!("{}manifest.{part}", self.folder(attempt)))
    }

    /// Sorts after every key in the folder of `attempt`, and before every later folder.
    pub(super) fn after(&self, attempt: Attempt) -> Key {
        key(&format!("{}~", self.folder(attempt)))
    }

    /// The attempt in whose folder `key` lies.
    pub(super) fn attempt_of(&self, key: &Key) -> Option<Attempt> {
        let text = str::from_utf8(key.as_bytes()).ok()?;
        let (id, revision) = text.strip_prefix(&self.prefix)?.split_once('/')?.0.rsplit_once('-')?;
        let attempt = Attempt { id: id.parse().ok()?, revision: u64::from_str_radix(revision, 16).ok()? };
        Some(attempt).filter(|it| text.starts_with(&self.folder(*it)) && *key < self.after(*it))
    }
}

fn key(text: &str) -> Key {
    Key::new(text).expect("a model's name leaves room for the rest of a key")
}
