//! Parses a JSON object with one entry for each tensor, in bounded memory. No I/O.
//!
//! The crate `safetensors` first builds a tree of the whole header, which can take many times its size.

use serde::{
    Deserialize, Deserializer,
    de::{Error as _, MapAccess, Visitor},
};
use std::{collections::BTreeMap, fmt, marker::PhantomData};

/// The limit of a header in the format's own library. An index has the same limit here.
pub(super) const JSON_BYTES_MAX: u64 = 100_000_000;
/// The largest mixtures of experts have a few hundred thousand.
pub(super) const TENSORS_MAX: usize = 1_000_000;
const NAME_BYTES_MAX: usize = 512;

/// The entries by the name of their tensor.
pub(super) struct Entries<T>(pub(super) BTreeMap<String, T>);

/// An object whose contents are skipped.
#[derive(Deserialize)]
struct Metadata {}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Entries<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(EntriesVisitor(PhantomData))
    }
}

struct EntriesVisitor<T>(PhantomData<T>);

impl<'de, T: Deserialize<'de>> Visitor<'de> for EntriesVisitor<T> {
    type Value = Entries<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object with the names of tensors")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Entries<T>, A::Error> {
        let mut entries = BTreeMap::new();
        while let Some(name) = map.next_key::<String>()? {
            if name == "__metadata__" {
                map.next_value::<Option<Metadata>>()?;
            } else if name.len() > NAME_BYTES_MAX {
                return Err(A::Error::custom(format!("a tensor's name has more than {NAME_BYTES_MAX} bytes")));
            } else if entries.len() == TENSORS_MAX {
                return Err(A::Error::custom(format!("it has more than {TENSORS_MAX} tensors")));
            } else if entries.insert(name.clone(), map.next_value()?).is_some() {
                return Err(A::Error::custom(format!("it has the tensor {name:?} twice")));
            }
        }
        Ok(Entries(entries))
    }
}
