//! Describes tensors and the slices of them that a process has. No I/O.

use super::{error::WeightsError, region::Region};
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// More dimensions than this are no tensor of a model.
const DIMENSIONS_MAX: usize = 8;
/// Keeps all arithmetic on sizes far from overflow.
const TENSOR_BYTES_MAX: usize = 1 << 44;

/// A tensor of a model. Its elements are little-endian, in C order.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Tensor {
    /// Its name in a checkpoint, such as `model.layers.0.mlp.up_proj.weight`.
    pub name: String,
    /// The type of its elements as safetensors names it, such as `BF16`.
    pub dtype: String,
    /// The length of each dimension.
    pub shape: Vec<usize>,
}

impl Tensor {
    /// Describes a tensor.
    pub fn new(name: impl Into<String>, dtype: impl Into<String>, shape: impl Into<Vec<usize>>) -> Self {
        Self { name: name.into(), dtype: dtype.into(), shape: shape.into() }
    }

    /// The size of all its elements.
    ///
    /// # Errors
    /// [`WeightsError::Invalid`] if its type is unknown, or its shape is beyond the limits.
    pub fn bytes(&self) -> Result<usize, WeightsError> {
        let Self { name, dtype, shape } = self;
        let element = self.element_bytes();
        if element == 0 {
            return Err(WeightsError::invalid(format!("the tensor {name:?} has the unsupported type {dtype:?}")));
        }
        let bound = shape.iter().fold(element, |bytes, length| bytes.saturating_mul(*length.max(&1)));
        if shape.len() > DIMENSIONS_MAX || bound > TENSOR_BYTES_MAX {
            let limit = format!("more than {DIMENSIONS_MAX} dimensions or {} TiB", TENSOR_BYTES_MAX >> 40);
            return Err(WeightsError::invalid(format!("the tensor {name:?} of shape {shape:?} has {limit}")));
        }
        Ok(element * shape.iter().product::<usize>())
    }

    /// Zero for an unknown type.
    pub(super) fn element_bytes(&self) -> usize {
        match self.dtype.as_str() {
            "BOOL" | "U8" | "I8" | "F8_E4M3" | "F8_E4M3FNUZ" | "F8_E5M2" | "F8_E5M2FNUZ" | "F8_E8M0" => 1,
            "U16" | "I16" | "F16" | "BF16" => 2,
            "U32" | "I32" | "F32" => 4,
            "U64" | "I64" | "F64" | "C64" => 8,
            _ => 0,
        }
    }

    /// Sorts the tensors of one [`Kind`] next to each other, in the order of their layers.
    pub(super) fn place(&self) -> (Kind<'_>, u64) {
        let mut start = 0;
        for part in self.name.split('.') {
            let end = start + part.len();
            if let Ok(layer) = part.parse() {
                return (Kind(&self.name[..start], &self.name[end..], &self.dtype, &self.shape), layer);
            }
            start = end + 1;
        }
        (Kind(&self.name, "", &self.dtype, &self.shape), 0)
    }
}

/// What the same parameter of all layers has in common: its name before and after the first number, its type and its shape.
/// An engine splits all tensors of a kind alike.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Kind<'a>(&'a str, &'a str, &'a str, &'a [usize]);

/// A rectangular part of a tensor.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Slice {
    pub(super) tensor: Tensor,
    pub(super) region: Region,
}

impl Slice {
    /// The elements of `tensor` with these indexes in each dimension.
    pub fn new(tensor: Tensor, ranges: impl IntoIterator<Item = Range<usize>>) -> Self {
        Self { tensor, region: Region(ranges.into_iter().map(|range| (range.start, range.end)).collect()) }
    }

    /// All of `tensor`.
    #[must_use]
    pub fn whole(tensor: Tensor) -> Self {
        Self { region: Region::whole(&tensor.shape), tensor }
    }

    /// The tensor that it is a part of.
    #[must_use]
    pub const fn tensor(&self) -> &Tensor {
        &self.tensor
    }

    /// Its indexes in each dimension of the tensor.
    pub fn ranges(&self) -> impl Iterator<Item = Range<usize>> {
        self.region.0.iter().map(|(start, end)| *start..*end)
    }

    /// Checks that it lies in its tensor, and returns its size.
    pub(super) fn bytes(&self) -> Result<usize, WeightsError> {
        let Self { tensor: tensor @ Tensor { name, shape, .. }, region } = self;
        tensor.bytes()?;
        if !region.lies_in(shape) {
            let why = format!("the slice {:?} does not lie in the tensor {name:?} of shape {shape:?}", region.0);
            return Err(WeightsError::invalid(why));
        }
        Ok(region.elements() * tensor.element_bytes())
    }
}
