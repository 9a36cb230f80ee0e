//! The keys of blocks, and their groups.
//!
//! ```text
//! hash     = first 16 bytes of SHA-256(the engine's name of the block), in hex
//! tag      = first 6 bytes of SHA-256(the group's name), in hex
//! head key = "kv1/" ‖ tag ‖ hash
//! ```
//!
//! The keys of a group's parts also begin with its tag, so one listing finds all that `clear.rs` must delete.

use crate::Key;
use quarry_wire::manifest::GroupTag;
use sha2::{Digest as _, Sha256};

const START: &[u8] = b"kv1/";
const HASH_BYTES: usize = 16;
/// The length of the prefix that all keys of a group share.
const GROUP_PREFIX_BYTES: usize = START.len() + 2 * size_of::<GroupTag>();
const HEAD_BYTES: usize = GROUP_PREFIX_BYTES + 2 * HASH_BYTES;

/// The end of a head key, which is equal for one name in all groups.
pub(crate) type NameHash = [u8; 2 * HASH_BYTES];

/// The key of a block: its group and a hash of the engine's name for it, which may have any length.
///
/// A load of a [whole](crate::blocks::WHOLE_BYTES) block checks only the total size of its buffers, so the name should
/// determine their sizes.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct BlockKey {
    pub(crate) head: Key,
    /// Whether the key has no group of its own. `head` is then that of the default group.
    pub(crate) is_plain: bool,
}

impl BlockKey {
    /// The block that the engine calls `name`, in the group `""`. A job that names a group uses that one instead.
    pub fn new(name: impl AsRef<[u8]>) -> Self {
        Self::of_digest(None, &Sha256::digest(name))
    }

    /// The block that the engine calls `name` within `group`, whichever group a job names.
    pub fn in_group(group: Group, name: impl AsRef<[u8]>) -> Self {
        Self::of_digest(Some(group), &Sha256::digest(name))
    }

    fn of_digest(group: Option<Group>, digest: &[u8]) -> Self {
        Self { head: hex_key(&[&group.unwrap_or_default().0, &digest[..HASH_BYTES]]), is_plain: group.is_none() }
    }

    /// The key of the value that exists once the block is complete. A router can ask for it with
    /// [`exists_many`](crate::Namespace::exists_many), which neither locks the block nor counts as a use.
    ///
    /// For a block in another group than `""`, make the key with [`Self::in_group`].
    #[must_use]
    pub const fn head(&self) -> &Key {
        &self.head
    }

    /// The head key in a job that names `group`.
    pub(crate) fn head_in(&self, group: Option<Group>) -> Key {
        let Some(group) = group.filter(|group| self.is_plain && *group != Group::default()) else {
            return self.head.clone();
        };
        let mut text = [0; HEAD_BYTES];
        text.copy_from_slice(self.head.as_bytes());
        hex::encode_to_slice(group.0, &mut text[START.len()..GROUP_PREFIX_BYTES]).expect("each byte has two digits");
        Key::new(&text[..]).expect("the key has under 50 bytes")
    }
}

/// The hash of the name in a [head](BlockKey::head) key.
pub(crate) fn name_hash(head: &Key) -> &NameHash {
    head.as_bytes().last_chunk().expect("a head key ends with a hash")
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

/// Blocks that are cleared together, such as those of one model. The default is the group `""`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Group(GroupTag);

impl Group {
    /// The group with this name.
    pub fn new(name: impl AsRef<[u8]>) -> Self {
        Self(*Sha256::digest(name).first_chunk().expect("a digest is longer than a tag"))
    }

    /// The group in a [head](BlockKey::head) key.
    pub(crate) fn of(head: &Key) -> Self {
        let mut tag = GroupTag::default();
        let digits = &head.as_bytes()[START.len()..GROUP_PREFIX_BYTES];
        hex::decode_to_slice(digits, &mut tag).expect("a head key has its tag in hex");
        Self(tag)
    }

    pub(crate) const fn tag(self) -> GroupTag {
        self.0
    }

    /// The start of its head keys, and of the keys of its parts.
    pub(crate) fn prefix(self) -> Key {
        hex_key(&[&self.0])
    }
}

impl Default for Group {
    fn default() -> Self {
        // The tag of the empty name. A lookup makes thousands of keys, and would otherwise hash it for each.
        Self([0xe3, 0xb0, 0xc4, 0x42, 0x98, 0xfc])
    }
}

/// [`START`], followed by `fields` in hex. The text is built on the stack, because a lookup makes thousands of keys.
fn hex_key(fields: &[&[u8]]) -> Key {
    let mut text = [0; HEAD_BYTES];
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
        let (plain, grouped) = (BlockKey::new("abc"), BlockKey::in_group(Group::new("abc"), "abc"));
        assert_eq!(plain.head().as_bytes(), b"kv1/e3b0c44298fcba7816bf8f01cfea414140de5dae2223");
        assert_eq!(grouped.head().as_bytes(), b"kv1/ba7816bf8f01ba7816bf8f01cfea414140de5dae2223");
        assert_eq!(Group::new("").prefix().as_bytes(), b"kv1/e3b0c44298fc");
        assert_eq!([&plain, &grouped].map(|key| Group::of(key.head())), ["", "abc"].map(Group::new));
    }

    #[test]
    fn only_a_key_without_a_group_takes_that_of_its_job() {
        let (own, other) = (Group::new("own"), Group::new("other"));
        let head = |group| BlockKey::in_group(group, "abc").head;
        assert_eq!(BlockKey::new("abc").head_in(None), head(Group::new("")));
        assert_eq!(BlockKey::new("abc").head_in(Some(other)), head(other));
        assert_eq!(BlockKey::in_group(own, "abc").head_in(Some(other)), head(own));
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
