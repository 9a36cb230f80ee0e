//! The keys of blocks, and their groups.
//!
//! ```text
//! hash        = first 16 bytes of SHA-256(the engine's name of the block), in hex
//! tag         = first 6 bytes of SHA-256(the group's name), in hex
//! plain key   = "kv1/" ‖ hash
//! grouped key = "kv1/" ‖ tag ‖ hash
//! marker      = "kv1/cleared/" ‖ tag
//! ```
//!
//! The keys of a group's parts also begin with its tag, so one listing finds all that `clear.rs` must delete. Clients
//! before release 0.4.0 know only plain keys, but clear the same prefix.

use crate::Key;
use quarry_wire::{limits::GROUP_MARKER_PREFIX, manifest::GroupTag};
use sha2::{Digest as _, Sha256};

const START: &[u8] = b"kv1/";
const HASH_BYTES: usize = 16;
/// The length of the prefix that all keys of a group share.
const GROUP_PREFIX_BYTES: usize = START.len() + 2 * size_of::<GroupTag>();
const GROUPED_KEY_BYTES: usize = GROUP_PREFIX_BYTES + 2 * HASH_BYTES;

/// The key of a block. It is a hash of the engine's key, which may have any length.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct BlockKey(pub(super) Key);

impl BlockKey {
    /// The block that the engine calls `name`.
    pub fn new(name: impl AsRef<[u8]>) -> Self {
        Self::of_digest(None, &Sha256::digest(name))
    }

    /// The block that the engine calls `name` within `group`. It is another block than that of [`Self::new`], and belongs
    /// to `group` whichever group a job names.
    ///
    /// Under such a key, a block of under [`WHOLE_BYTES`](super::WHOLE_BYTES) is stored as one value, which makes its
    /// jobs faster. A load then checks only the total size of its buffers, so `name` should determine their sizes.
    pub fn in_group(group: Group, name: impl AsRef<[u8]>) -> Self {
        Self::of_digest(Some(group), &Sha256::digest(name))
    }

    fn of_digest(group: Option<Group>, digest: &[u8]) -> Self {
        let hash = &digest[..HASH_BYTES];
        match group {
            Some(Group(tag)) => Self(hex_key(&[&tag, hash])),
            None => Self(hex_key(&[hash])),
        }
    }

    /// The key of the value that exists once the block is complete. A router can ask for it with
    /// [`exists_many`](crate::Namespace::exists_many), which neither locks the block nor counts as a use.
    #[must_use]
    pub const fn head(&self) -> &Key {
        &self.0
    }

    /// The group that the key carries.
    pub(super) fn group(&self) -> Option<Group> {
        if !carries_group(&self.0) {
            return None;
        }
        let mut tag = GroupTag::default();
        let digits = &self.0.as_bytes()[START.len()..GROUP_PREFIX_BYTES];
        hex::decode_to_slice(digits, &mut tag).expect("a grouped key has its tag in hex");
        Some(Group(tag))
    }
}

/// Whether the [head](BlockKey::head) of a block is a grouped key.
pub(super) fn carries_group(head: &Key) -> bool {
    head.as_bytes().len() == GROUPED_KEY_BYTES
}

/// Makes the keys of names with a common start, which it hashes only once.
#[derive(Clone, Debug)]
pub struct KeyPrefix {
    hash: Sha256,
    group: Option<Group>,
}

impl KeyPrefix {
    /// With a `group`, the keys are those of [`BlockKey::in_group`], and otherwise those of [`BlockKey::new`].
    pub fn new(prefix: impl AsRef<[u8]>, group: Option<Group>) -> Self {
        Self { hash: Sha256::new_with_prefix(prefix), group }
    }

    /// The key of the prefix followed by `name`.
    pub fn key(&self, name: impl AsRef<[u8]>) -> BlockKey {
        BlockKey::of_digest(self.group, &self.hash.clone().chain_update(name).finalize())
    }
}

/// Blocks that are cleared together, such as those of one model.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Group(GroupTag);

impl Group {
    /// The group with this name. Only [`BlockKey::in_group`] makes it a part of a block's key.
    pub fn new(name: impl AsRef<[u8]>) -> Self {
        Self(*Sha256::digest(name).first_chunk().expect("a digest is longer than a tag"))
    }

    pub(super) const fn tag(self) -> GroupTag {
        self.0
    }

    /// The start of its grouped keys, and of the keys of its parts.
    pub(super) fn prefix(self) -> Key {
        hex_key(&[&self.0])
    }

    /// The key that exists once the group has been cleared.
    pub(super) fn marker_key(self) -> Key {
        Key::new(format!("{GROUP_MARKER_PREFIX}{}", hex::encode(self.0))).expect("the key has 24 bytes")
    }
}

/// [`START`], followed by `fields` in hex. The text is built on the stack, because a lookup makes thousands of keys.
fn hex_key(fields: &[&[u8]]) -> Key {
    let mut text = [0; GROUPED_KEY_BYTES];
    text[..START.len()].copy_from_slice(START);
    let mut end = START.len();
    for field in fields {
        let digits = &mut text[end..end + 2 * field.len()];
        hex::encode_to_slice(field, digits).expect("each byte has two digits");
        end += digits.len();
    }
    Key::new(&text[..end]).expect("the key has under 50 bytes")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_keys_of_blocks_never_change() {
        let group = Group::new("");
        let (plain, grouped) = (BlockKey::new("abc"), BlockKey::in_group(group, "abc"));
        assert_eq!(plain.head().as_bytes(), b"kv1/ba7816bf8f01cfea414140de5dae2223");
        assert_eq!(grouped.head().as_bytes(), b"kv1/e3b0c44298fcba7816bf8f01cfea414140de5dae2223");
        assert_eq!(group.prefix().as_bytes(), b"kv1/e3b0c44298fc");
        assert_eq!((plain.group(), grouped.group()), (None, Some(group)));
    }

    #[test]
    fn a_prefix_of_any_length_gives_the_key_of_the_whole_name() {
        let (group, name) = (Group::new("model"), Vec::from_iter(0..200_u8));
        for (prefix, rest) in (0..=name.len()).map(|at| name.split_at(at)) {
            assert_eq!(KeyPrefix::new(prefix, None).key(rest), BlockKey::new(&name));
            assert_eq!(KeyPrefix::new(prefix, Some(group)).key(rest), BlockKey::in_group(group, &name));
        }
    }
}
