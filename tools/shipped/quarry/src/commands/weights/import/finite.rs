//! Finds NaN and infinity in the elements of a tensor. No I/O.

use quarry_client::weights::Tensor;

/// Whether `bytes`, which are elements of `tensor`, have NaN or infinity. A scalar may be infinite, as a bound for
/// clipping is.
pub(super) fn has_diverged(tensor: &Tensor, bytes: &[u8]) -> bool {
    let is_infinity = matches!(
        (tensor.dtype.as_str(), bytes),
        ("F64", [0, 0, 0, 0, 0, 0, 0xf0, 0x7f | 0xff])
            | ("F32", [0, 0, 0x80, 0x7f | 0xff])
            | ("BF16", [0x80, 0x7f | 0xff])
            | ("F16", [0, 0x7c | 0xfc])
    );
    let is_bound = tensor.shape.is_empty() && is_infinity;
    !is_bound && !is_finite(&tensor.dtype, bytes)
}

fn is_finite(dtype: &str, bytes: &[u8]) -> bool {
    match dtype {
        "F64" => none_has_all(0x7ff0_0000_0000_0000, bytes),
        "F32" | "C64" => none_has_all(0x7f80_0000_7f80_0000, bytes),
        "BF16" => none_has_all(0x7f80_7f80_7f80_7f80, bytes),
        "F16" => none_has_all(0x7c00_7c00_7c00_7c00, bytes),
        "F8_E5M2" => none_has_all(0x7c7c_7c7c_7c7c_7c7c, bytes),
        // The remaining floats have no infinity, and use most values of the highest exponent for numbers.
        "F8_E4M3" => none_has_all(0x7f7f_7f7f_7f7f_7f7f, bytes),
        "F8_E4M3FNUZ" | "F8_E5M2FNUZ" => !bytes.contains(&0x80),
        "F8_E8M0" => !bytes.contains(&0xff),
        _ => true,
    }
}

/// Whether no element has all the bits of its field in `mask`. Each field ends just below its element's sign.
///
/// Adding a field's lowest bit carries into the sign only if the field is full, so one addition tests a whole word.
fn none_has_all(mask: u64, bytes: &[u8]) -> bool {
    let (lowest, signs) = (mask & !(mask << 1), (mask << 1) & !mask);
    let (words, rest) = bytes.as_chunks::<8>();
    let mut last = [0; 8];
    last[..rest.len()].copy_from_slice(rest);
    let mut sums = (u64::from_le_bytes(last) & mask) + lowest;
    for word in words {
        sums |= (u64::from_le_bytes(*word) & mask) + lowest;
    }
    sums & signs == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_scalar_may_be_infinite() {
        let diverged = |shape: &[usize], it: f32| has_diverged(&Tensor::new("w", "F32", shape), &it.to_le_bytes());
        assert!(!diverged(&[], f32::NEG_INFINITY));
        assert!(diverged(&[], f32::NAN) && diverged(&[1], f32::INFINITY));
    }

    #[test]
    fn one_nan_or_infinity_is_found_at_any_place_among_the_largest_numbers() {
        let cases: [(&str, usize, u64, &[u64]); 9] = [
            ("F64", 8, f64::MIN.to_bits(), &[f64::NAN.to_bits(), f64::NEG_INFINITY.to_bits()]),
            ("F32", 4, f32::MIN.to_bits().into(), &[f32::NAN.to_bits().into(), f32::INFINITY.to_bits().into()]),
            ("BF16", 2, 0xff7f, &[0x7f80, 0xffc0]),
            ("F16", 2, 0xfbff, &[0x7c00, 0xfe00]),
            ("F8_E5M2", 1, 0xfb, &[0x7c, 0xff]),
            ("F8_E4M3", 1, 0xfe, &[0x7f, 0xff]),
            ("F8_E4M3FNUZ", 1, 0xff, &[0x80]),
            ("F8_E8M0", 1, 0xfe, &[0xff]),
            ("I16", 2, 0xffff, &[]),
        ];
        for (dtype, width, largest, others) in cases {
            let finite = largest.to_le_bytes()[..width].repeat(11);
            assert!(is_finite(dtype, &finite), "{dtype}");
            for other in others {
                for start in (0..finite.len()).step_by(width) {
                    let mut bytes = finite.clone();
                    bytes[start..start + width].copy_from_slice(&other.to_le_bytes()[..width]);
                    assert!(!is_finite(dtype, &bytes), "{dtype} {other:x} at {start}");
                }
            }
        }
    }
}
