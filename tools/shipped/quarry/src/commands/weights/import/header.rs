//! Parses and checks the header of a safetensors file. No I/O.
//!
//! ```text
//! file = length of the header u64 ‖ JSON header ‖ the elements of all tensors, without a gap or an overlap
//! ```

use super::entries::Entries;
use quarry_client::weights::Tensor;
use serde::{
    Deserialize, Deserializer,
    de::{Error as _, SeqAccess, Visitor},
};
use std::fmt;

/// Bounds the memory of a shape. [`Tensor::bytes`] has the exact limit.
const DIMENSIONS_MAX: usize = 16;

#[derive(Deserialize)]
struct Entry {
    dtype: String,
    #[serde(deserialize_with = "shape")]
    shape: Vec<usize>,
    data_offsets: (u64, u64),
}

/// Each tensor with its offset in the `data_bytes` that follow the header.
pub(super) fn parse(json: &[u8], data_bytes: u64) -> Result<Vec<(Tensor, u64)>, String> {
    let Entries::<Entry>(entries) =
        serde_json::from_slice(json).map_err(|error| format!("its header is invalid: {error}"))?;
    let mut entries = Vec::from_iter(entries);
    entries.sort_by_key(|(_, entry)| entry.data_offsets);

    let (mut tensors, mut covered) = (Vec::new(), 0);
    for (name, Entry { dtype, shape, data_offsets: (start, end) }) in entries {
        let tensor = Tensor::new(name, dtype, shape);
        let bytes = tensor.bytes().map_err(|error| error.to_string())? as u64;
        if start != covered || end != start + bytes {
            return Err(format!("the offsets of the tensor {:?} do not fit its shape or its neighbors", tensor.name));
        }
        if end > data_bytes {
            return Err(format!("it is cut short at the tensor {:?}", tensor.name));
        }
        covered = end;
        tensors.push((tensor, start));
    }
    if covered < data_bytes {
        return Err(format!("it has {} bytes after its last tensor", data_bytes - covered));
    }
    Ok(tensors)
}

fn shape<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<usize>, D::Error> {
    deserializer.deserialize_seq(ShapeVisitor)
}

struct ShapeVisitor;

impl<'de> Visitor<'de> for ShapeVisitor {
    type Value = Vec<usize>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a shape")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut lengths: A) -> Result<Vec<usize>, A::Error> {
        let mut shape = Vec::new();
        while let Some(length) = lengths.next_element()? {
            if shape.len() == DIMENSIONS_MAX {
                return Err(A::Error::custom("a tensor has too many dimensions"));
            }
            shape.push(length);
        }
        Ok(shape)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(name: &str, shape: &str, start: u64, end: u64) -> String {
        format!(r#""{name}":{{"dtype":"F16","shape":[{shape}],"data_offsets":[{start},{end}]}}"#)
    }

    fn parsed(entries: &[String], data_bytes: u64) -> Result<Vec<(Tensor, u64)>, String> {
        parse(format!("{{{}}}  ", entries.join(",")).as_bytes(), data_bytes)
    }

    #[test]
    fn tensors_may_be_scalar_empty_and_in_any_order() {
        let metadata = r#""__metadata__":{"format":"pt"}"#.to_owned();
        let found = parsed(&[entry("a", "2", 2, 6), metadata, entry("b", "0,4", 2, 2), entry("c", "", 0, 2)], 6);
        let tensor = |name, shape: &[usize]| Tensor::new(name, "F16", shape);
        assert_eq!(found.unwrap(), [(tensor("c", &[]), 0), (tensor("b", &[0, 4]), 2), (tensor("a", &[2]), 2)]);
    }

    #[test]
    fn the_tensors_must_cover_the_data_exactly_once() {
        for (second, data_bytes, cause) in [
            (entry("b", "2", 4, 8), 7, "cut short"),
            (entry("b", "2", 4, 8), 9, "1 bytes after"),
            (entry("b", "2", 2, 6), 6, "offsets"),
            (entry("b", "2", 6, 10), 10, "offsets"),
            (entry("b", "3", 4, 8), 8, "offsets"),
            (entry("b", "2", u64::MAX - 4, u64::MAX), 8, "offsets"),
            (entry("a", "2", 4, 8), 8, "twice"),
        ] {
            let refusal = parsed(&[entry("a", "2", 0, 4), second], data_bytes).unwrap_err();
            assert!(refusal.contains(cause), "{refusal}");
        }
    }

    #[test]
    fn an_oversized_entry_is_refused_before_the_rest_is_parsed() {
        for (start, cause) in [
            (format!(r#"{{"a":{{"shape":[{}"#, "1,".repeat(100)), "too many dimensions"),
            (format!(r#"{{"{}""#, "a".repeat(513)), "more than 512 bytes"),
        ] {
            let refusal = parse(start.as_bytes(), 0).unwrap_err();
            assert!(refusal.contains(cause), "{refusal}");
        }
    }
}
