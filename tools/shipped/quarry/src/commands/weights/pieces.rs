//! Divides a model into groups that fit in memory. No I/O.
//!
//! A *piece* is a slice whose elements are contiguous in its file. Most pieces are whole tensors.

use quarry_client::weights::{Layout, Slice, Tensor, WeightsError};
use std::ops::Range;

/// An import or an export keeps at most this many bytes of tensors in memory.
pub(super) const GROUP_BYTES: usize = 512 << 20;

/// Groups of at most `bytes_max`, which must fit an element. Together they cover each tensor once.
pub(super) fn groups(tensors: Vec<Tensor>, bytes_max: usize) -> Result<Vec<Vec<Slice>>, WeightsError> {
    let mut groups = Vec::new();
    for group in Layout::groups(tensors, bytes_max)? {
        match &group[..] {
            [only] => cut(only.clone(), bytes_max, &mut groups)?,
            _ => groups.push(group),
        }
    }
    Ok(groups)
}

/// The bytes of a piece within its tensor.
pub(super) fn span(piece: &Slice) -> Result<Range<usize>, WeightsError> {
    let tensor = piece.tensor();
    let (mut start, mut elements, mut all) = (0, 1, 1);
    for (range, length) in piece.ranges().zip(&tensor.shape) {
        start = start * length + range.start;
        elements *= range.len();
        all *= length;
    }
    let element_bytes = tensor.bytes()? / all.max(1);
    Ok(start * element_bytes..(start + elements) * element_bytes)
}

/// Halves a piece along its outermost dimension until each half fits a group.
fn cut(piece: Slice, bytes_max: usize, groups: &mut Vec<Vec<Slice>>) -> Result<(), WeightsError> {
    if span(&piece)?.len() <= bytes_max {
        groups.push(vec![piece]);
        return Ok(());
    }
    let mut ranges = Vec::from_iter(piece.ranges());
    let dimension = ranges.iter().position(|range| range.len() > 1).expect("a group fits one element");
    let Range { start, end } = ranges[dimension];
    for half in [start..start.midpoint(end), start.midpoint(end)..end] {
        ranges[dimension] = half;
        cut(Slice::new(piece.tensor().clone(), ranges.clone()), bytes_max, groups)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pieces_of_a_large_tensor_fit_a_group_and_follow_each_other() {
        let shapes: [&[usize]; 6] = [&[], &[0, 100], &[101], &[9, 3], &[1, 101], &[3, 2, 21]];
        for shape in shapes {
            let tensor = Tensor::new("w", "F32", shape);
            let groups = groups(vec![tensor.clone()], 40).unwrap();
            Layout::plan(&groups).unwrap();
            let mut covered = 0;
            for piece in groups.iter().flatten() {
                let span = span(piece).unwrap();
                assert!(span.start == covered && span.len() <= 40, "{shape:?}: {span:?}");
                covered = span.end;
            }
            assert_eq!(covered, tensor.bytes().unwrap());
        }
    }
}
