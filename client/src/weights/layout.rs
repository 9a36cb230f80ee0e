//! Plans how a version is stored, from the slices that each rank has. The plan is the version's manifest. No I/O.
//!
//! A *series* is a run of tensors of one kind that the ranks divide alike, and a *shard* is one rank's region in each of
//! them. The manifest lists only those, so it grows with ranks times kinds, and not with tiles. `packs.rs` derives the rest.

use super::{
    error::WeightsError,
    files::{self, Files, Lengths},
    region::Region,
    tensor::{Slice, Tensor},
};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, HashMap},
    ops::Range,
};

const FORMAT: u32 = 1;
/// The grid of a tensor has this many cells along each dimension, so that 1, 2, 4 or 8 ranks read whole cells.
const CUTS: usize = 8;
/// A grid gets coarser until a cell has this many bytes in all tensors of its kind.
const CELL_BYTES_MIN: usize = 2 << 10;
/// The limit of a pack grows with the model, from the first size to the second.
const PACK_BYTES_MIN: usize = 1 << 20;
const PACK_BYTES_MAX: usize = 32 << 20;
/// Between those sizes, a model has about this many full packs.
const PACKS: usize = 4096;

/// How the tensors of a version are stored, and which rank writes what. Equal slices give equal layouts.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Layout {
    pub(super) manifest: Manifest,
    /// The place of each tensor in the manifest.
    indexes: HashMap<String, usize>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Manifest {
    format: u32,
    /// The limit of a pack.
    pub(super) pack_bytes: usize,
    pub(super) tensors: Vec<Tensor>,
    pub(super) series: Vec<Series>,
    /// Readers of release 0.5.0 ignore these.
    #[serde(default, skip_serializing_if = "Lengths::is_empty")]
    pub(super) files: Lengths,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Series {
    pub(super) tensors: Range<usize>,
    /// The cells of the grid along each dimension.
    pub(super) cuts: Vec<usize>,
    /// Each rank with its region. The regions cover each tensor exactly once.
    pub(super) shards: Vec<(usize, Region)>,
}

/// The ranks that have each region of a tensor.
type Holders<'a> = BTreeMap<&'a Region, Vec<usize>>;

impl Layout {
    /// Plans a version from the slices of each rank. Of several ranks that have the same slice, one writes it.
    ///
    /// # Errors
    /// [`WeightsError::Invalid`] unless the slices cover each of their tensors without a gap or an overlap.
    pub fn plan(ranks: &[Vec<Slice>]) -> Result<Self, WeightsError> {
        let mut tensors = holders(ranks)?;
        tensors.sort_by_cached_key(|&(tensor, _)| (tensor.place(), &tensor.name));

        let mut series = Vec::new();
        let mut loads = vec![0; ranks.len()];
        let mut first = 0;
        for kind in tensors.chunk_by(|one, next| one.0.place().0 == next.0.place().0) {
            let cuts = grid(kind[0].0, kind.len());
            for run in kind.chunk_by(|one, next| one.1 == next.1) {
                let (tensor, holders) = &run[0];
                let mut shards = Vec::new();
                for (region, ranks) in holders {
                    let rank = *ranks.iter().min_by_key(|rank| loads[**rank]).expect("a rank has named the region");
                    loads[rank] += region.elements() * tensor.element_bytes() * run.len();
                    shards.push((rank, (*region).clone()));
                }
                series.push(Series { tensors: first..first + run.len(), cuts: cuts.clone(), shards });
                first += run.len();
            }
        }
        let pack_bytes =
            (loads.iter().sum::<usize>() / PACKS).next_power_of_two().clamp(PACK_BYTES_MIN, PACK_BYTES_MAX);
        let tensors = tensors.into_iter().map(|(tensor, _)| tensor.clone()).collect();
        Self::new(Manifest { format: FORMAT, pack_bytes, tensors, series, files: Lengths::new() })
            .map_err(WeightsError::invalid)
    }

    /// Divides whole tensors into groups of about `bytes`, for one process that writes each in turn as a rank.
    ///
    /// # Errors
    /// As for [`Tensor::bytes`].
    pub fn groups(mut tensors: Vec<Tensor>, bytes: usize) -> Result<Vec<Vec<Slice>>, WeightsError> {
        tensors.sort_by(|one, other| one.place().cmp(&other.place()));
        let mut groups: Vec<Vec<Slice>> = Vec::new();
        let mut filled = 0;
        for tensor in tensors {
            let size = tensor.bytes()?;
            match groups.last_mut() {
                Some(group) if filled + size <= bytes => group.push(Slice::whole(tensor)),
                _ => {
                    groups.push(vec![Slice::whole(tensor)]);
                    filled = 0;
                }
            }
            filled += size;
        }
        Ok(groups)
    }

    /// All tensors.
    #[must_use]
    pub fn tensors(&self) -> &[Tensor] {
        &self.manifest.tensors
    }

    pub(super) fn bytes(&self) -> usize {
        self.tensors().iter().flat_map(Tensor::bytes).sum()
    }

    /// The place in the manifest of the tensor of `slice`, whose elements take `bytes` in the caller's memory.
    pub(super) fn index_of(&self, slice: &Slice, bytes: usize) -> Result<usize, WeightsError> {
        let Tensor { name, dtype, shape } = &slice.tensor;
        let missing = || WeightsError::invalid(format!("the version has no tensor {name:?}"));
        let index = *self.indexes.get(name).ok_or_else(missing)?;
        let stored = &self.tensors()[index];
        if *stored != slice.tensor {
            let why = format!("the tensor {name:?} is {} {:?}, not {dtype} {shape:?}", stored.dtype, stored.shape);
            return Err(WeightsError::invalid(why));
        }
        let needed = slice.bytes()?;
        if needed != bytes {
            return Err(WeightsError::invalid(format!(
                "the slice of {name:?} has {needed} bytes, but its memory {bytes}"
            )));
        }
        Ok(index)
    }

    pub(super) fn encode(&self, files: &Files) -> Vec<u8> {
        serde_json::to_vec(&Manifest { files: files.lengths(), ..self.manifest.clone() })
            .expect("a manifest has only strings and numbers")
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, WeightsError> {
        let manifest = serde_json::from_slice(bytes).map_err(|error| error.to_string());
        manifest.and_then(Self::new).map_err(|why| WeightsError::Unreadable { what: "the version's manifest", why })
    }

    /// Checks all that the derivation of the packs relies on.
    fn new(manifest: Manifest) -> Result<Self, String> {
        let Manifest { format, pack_bytes, tensors, series, files } = &manifest;
        files::check(files)?;
        if *format != FORMAT || !(PACK_BYTES_MIN..=PACK_BYTES_MAX).contains(pack_bytes) {
            return Err(format!("it has format {format} with packs of {pack_bytes} bytes"));
        }
        let mut covered = 0;
        for Series { tensors: run, cuts, shards } in series {
            let (members, first) = match tensors.get(run.clone()) {
                Some(members @ [first, ..]) if run.start == covered => (members, first),
                _ => return Err("its series are out of order".to_owned()),
            };
            first.bytes().map_err(|error| error.to_string())?;
            let is_grid = cuts.len() == first.shape.len() && cuts.iter().all(|it| (1..=2 * CUTS).contains(it));
            if !is_grid || members.iter().any(|it| (&it.dtype, &it.shape) != (&first.dtype, &first.shape)) {
                return Err(format!("the series of {:?} is malformed", first.name));
            }
            check_coverage(first, &Vec::from_iter(shards.iter().map(|(_, region)| region)))?;
            covered = run.end;
        }
        if covered == 0 || covered != tensors.len() {
            return Err("a version needs at least one tensor, and a series for each".to_owned());
        }
        let indexes = tensors.iter().enumerate().map(|(index, tensor)| (tensor.name.clone(), index)).collect();
        Ok(Self { manifest, indexes })
    }
}

fn holders(ranks: &[Vec<Slice>]) -> Result<Vec<(&Tensor, Holders<'_>)>, WeightsError> {
    let mut by_name: HashMap<&str, (&Tensor, Holders<'_>)> = HashMap::new();
    for (rank, slices) in ranks.iter().enumerate() {
        for slice @ Slice { tensor, region } in slices {
            let (known, holders) = by_name.entry(&tensor.name).or_insert_with(|| (tensor, Holders::new()));
            if *known != tensor {
                let Tensor { name, dtype, shape } = tensor;
                let other = format!("{} {:?} on an earlier one", known.dtype, known.shape);
                let remedy = "describe a rank's part as a slice of the whole tensor";
                let why = format!("the tensor {name:?} is {dtype} {shape:?} on rank {rank}, but {other}: {remedy}");
                return Err(WeightsError::invalid(why));
            }
            if slice.bytes()? > 0 {
                holders.entry(region).or_default().push(rank);
            }
        }
    }
    Ok(by_name.into_values().collect())
}

/// The cells along each dimension of `count` tensors like this one.
fn grid(tensor: &Tensor, count: usize) -> Vec<usize> {
    let bytes = tensor.bytes().unwrap_or(0) * count;
    let mut cuts = match tensor.shape.len() {
        // An engine splits each half of a fused gate and up projection by itself.
        2 if tensor.name.contains("gate_up") => vec![2 * CUTS, CUTS],
        2 => vec![CUTS, CUTS],
        3 if tensor.name.contains("gate_up") => vec![CUTS, 2 * CUTS, CUTS],
        3 => vec![CUTS, CUTS, CUTS],
        // Norms and biases are too small to matter.
        dimensions => vec![1; dimensions],
    };
    while bytes / cuts.iter().product::<usize>() < CELL_BYTES_MIN
        && let Some(finest) = cuts.iter_mut().filter(|it| **it > 1).max()
    {
        *finest /= 2;
    }
    cuts
}

/// Checks that `regions`, which are sorted, have each element of `tensor` once.
fn check_coverage(tensor: &Tensor, regions: &[&Region]) -> Result<(), String> {
    let Tensor { name, shape, .. } = tensor;
    if !regions.is_sorted() || regions.iter().any(|region| !region.lies_in(shape) || region.elements() == 0) {
        return Err(format!("the slices of the tensor {name:?} are malformed"));
    }
    for (index, region) in regions.iter().enumerate() {
        let may_meet = |later: &&&Region| later.0.first().zip(region.0.first()).is_none_or(|(it, own)| it.0 < own.1);
        if let Some(later) = regions[index + 1..].iter().take_while(may_meet).find(|later| later.overlaps(region)) {
            return Err(format!("the slices {:?} and {:?} of the tensor {name:?} overlap", region.0, later.0));
        }
    }
    let (found, all) = (regions.iter().map(|it| it.elements()).sum::<usize>(), shape.iter().product::<usize>());
    if found != all {
        return Err(format!("the ranks have only {found} of the {all} elements of the tensor {name:?}"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rows(name: &str, rows: Range<usize>) -> Slice {
        Slice::new(Tensor::new(name, "F32", [8, 4]), [rows, 0..4])
    }

    #[test]
    fn slices_with_a_gap_an_overlap_or_two_shapes_are_refused() {
        let refusal = |other: Slice| Layout::plan(&[vec![rows("w", 0..4)], vec![other]]).unwrap_err().to_string();
        assert!(refusal(rows("w", 5..8)).contains("only 28 of the 32 elements"));
        assert!(refusal(rows("w", 3..7)).contains("overlap"));
        assert!(refusal(rows("w", 4..9)).contains("does not lie in"));
        assert!(refusal(Slice::whole(Tensor::new("w", "F16", [8, 4]))).contains("F16 [8, 4] on rank 1"));
        assert!(refusal(Slice::whole(Tensor::new("v", "F4", [8]))).contains("unsupported type"));
        assert!(Layout::plan(&[vec![]]).unwrap_err().to_string().contains("at least one tensor"));
    }

    #[test]
    fn replicas_share_the_writing() {
        let replica = Vec::from_iter(["a", "b", "c", "d"].map(|name| rows(name, 0..8)));
        let layout = Layout::plan(&[replica.clone(), replica]).unwrap();
        assert_eq!(Vec::from_iter(layout.manifest.series.iter().map(|it| it.shards[0].0)), [0, 1, 0, 1]);
    }

    #[test]
    fn the_stored_form_of_a_manifest_stays_readable() {
        let stored = r#"{"format":1,"pack_bytes":1048576,"tensors":[{"name":"l.9.w","dtype":"F32","shape":[8,4]},{"name":"l.10.w","dtype":"F32","shape":[8,4]}],"series":[{"tensors":{"start":0,"end":2},"cuts":[1,1],"shards":[[0,[[0,4],[0,4]]],[1,[[4,8],[0,4]]]]}]}"#;
        let rank = |range: Range<usize>| vec![rows("l.10.w", range.clone()), rows("l.9.w", range)];
        assert_eq!(Layout::decode(stored.as_bytes()).unwrap(), Layout::plan(&[rank(0..4), rank(4..8)]).unwrap());
        for (good, bad) in [(r#""format":1"#, r#""format":2"#), (r#""end":2"#, r#""end":3"#), ("[1,1]", "[0,1]")] {
            assert!(matches!(
                Layout::decode(stored.replace(good, bad).as_bytes()),
                Err(WeightsError::Unreadable { .. })
            ));
        }
    }
}
