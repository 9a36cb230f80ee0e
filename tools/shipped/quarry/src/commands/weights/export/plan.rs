//! Lays out the safetensors files of an export, with the names of Transformers and PEFT. No I/O.

use quarry_client::weights::{Tensor, WeightsError};
use serde_json::{Map, json};
use std::{cmp::Reverse, collections::BTreeMap};

/// A header is padded to a multiple of this, which is the widest element.
const ALIGNMENT: usize = 8;

/// The files of all tensors.
#[derive(Default)]
pub(super) struct Plan {
    /// The name and the first bytes of each file: the shards with their headers, and then any index.
    pub(super) files: Vec<(String, Vec<u8>)>,
    /// For each tensor, the place of its file in `files`, and its offset in that.
    pub(super) places: BTreeMap<String, (usize, u64)>,
}

impl Plan {
    /// A shard has at most `shard_bytes` of tensors, unless it has only one. PEFT reads no shards.
    pub(super) fn new(tensors: &[Tensor], is_adapter: bool, shard_bytes: usize) -> Result<Self, WeightsError> {
        let mut sized = tensors.iter().map(|it| Ok((it, it.bytes()?))).collect::<Result<Vec<_>, WeightsError>>()?;
        sized.sort_by_key(|(tensor, _)| &tensor.name);
        let (mut shards, mut filled, mut total) = (Vec::<Vec<_>>::new(), 0, 0);
        for (tensor, bytes) in sized {
            (filled, total) = (filled + bytes, total + bytes);
            match shards.last_mut() {
                Some(shard) if is_adapter || filled <= shard_bytes => shard.push((tensor, bytes)),
                _ => {
                    shards.push(vec![(tensor, bytes)]);
                    filled = bytes;
                }
            }
        }

        let (mut plan, count) = (Self::default(), shards.len());
        for (number, shard) in (1..).zip(shards) {
            let name = match count {
                _ if is_adapter => "adapter_model.safetensors".to_owned(),
                1 => "model.safetensors".to_owned(),
                _ => format!("model-{number:05}-of-{count:05}.safetensors"),
            };
            plan.add_shard(name, shard);
        }
        if count > 1 {
            let map = BTreeMap::from_iter(plan.places.iter().map(|(name, (file, _))| (name, &plan.files[*file].0)));
            let index = json!({ "metadata": { "total_size": total }, "weight_map": map });
            plan.files.push(("model.safetensors.index.json".to_owned(), format!("{index:#}\n").into()));
        }
        Ok(plan)
    }

    fn add_shard(&mut self, name: String, mut tensors: Vec<(&Tensor, usize)>) {
        // With the widest elements first, every tensor is aligned for a reader that maps the file.
        tensors.sort_by_key(|(tensor, bytes)| Reverse(bytes / tensor.shape.iter().product::<usize>().max(1)));
        let mut header = Map::from_iter([("__metadata__".to_owned(), json!({ "format": "pt" }))]);
        let (mut offsets, mut end) = (Vec::new(), 0);
        for (Tensor { name, dtype, shape, .. }, bytes) in tensors {
            header.insert(name.clone(), json!({ "dtype": dtype, "shape": shape, "data_offsets": [end, end + bytes] }));
            offsets.push((name.clone(), end));
            end += bytes;
        }
        let mut header = serde_json::to_vec(&header).expect("a header has only strings and numbers");
        header.resize(header.len().next_multiple_of(ALIGNMENT), b' ');
        let start = [&(header.len() as u64).to_le_bytes(), &header[..]].concat();
        let file = self.files.len();
        self.places.extend(offsets.into_iter().map(|(name, offset)| (name, (file, (start.len() + offset) as u64))));
        self.files.push((name, start));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(plan: &Plan) -> Vec<&str> {
        plan.files.iter().map(|(name, _)| name.as_str()).collect()
    }

    #[test]
    fn a_large_model_gets_shards_with_an_index_and_aligned_tensors() {
        let tensors = [Tensor::new("a", "U8", [3]), Tensor::new("b", "F64", [1]), Tensor::new("c", "BF16", [20])];
        assert_eq!(names(&Plan::new(&tensors, false, 51).unwrap()), ["model.safetensors"]);
        assert_eq!(names(&Plan::new(&tensors, true, 16).unwrap()), ["adapter_model.safetensors"]);

        let plan = Plan::new(&tensors, false, 16).unwrap();
        let [first, second] = ["model-00001-of-00002.safetensors", "model-00002-of-00002.safetensors"];
        assert_eq!(names(&plan), [first, second, "model.safetensors.index.json"]);
        let index = json!({ "metadata": { "total_size": 51 }, "weight_map": { "a": first, "b": first, "c": second } });
        assert_eq!(serde_json::from_slice::<serde_json::Value>(&plan.files[2].1).unwrap(), index);
        let start = plan.files[0].1.len() as u64;
        assert_eq!((start % 8, plan.places["b"], plan.places["a"]), (0, (0, start), (0, start + 8)));
    }
}
