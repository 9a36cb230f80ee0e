//! Parses byte sizes such as `4096`, `64KiB` or `1.5 TiB`.

/// Reads a number with an optional unit of KiB, MiB, GiB or TiB, and rounds it down to whole bytes.
///
/// The unit may have any case, and may lack its B, as in Kubernetes. `GB` and `G` are refused, because some mean a
/// power of 1000 by them, and others a power of 1024.
pub fn parse(text: &str) -> Result<u64, String> {
    bytes_of(text.trim())
        .ok_or_else(|| format!("expected a number of bytes such as 4096, 64KiB, 16MiB or 1GiB, found {text:?}"))
}

fn bytes_of(text: &str) -> Option<u64> {
    let number_end = text.find(|letter: char| !letter.is_ascii_digit() && letter != '.').unwrap_or(text.len());
    let (number, unit) = text.split_at(number_end);
    let unit_bytes: u128 = match unit.trim_start().to_ascii_lowercase().as_str() {
        "" | "b" if !number.contains('.') => 1,
        "kib" | "ki" => 1 << 10,
        "mib" | "mi" => 1 << 20,
        "gib" | "gi" => 1 << 30,
        "tib" | "ti" => 1 << 40,
        _ => return None,
    };
    // Floating point would round large sizes, so 1.25 is read as 125 / 100.
    let (whole, decimals) = number.split_once('.').unwrap_or((number, ""));
    let numerator: u128 = format!("{whole}{decimals}").parse().ok()?;
    let denominator = 10_u128.checked_pow(decimals.len().try_into().ok()?)?;
    (numerator.checked_mul(unit_bytes)? / denominator).try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_decimal_numbers_with_binary_units() {
        assert_eq!(parse("4096"), Ok(4096));
        assert_eq!(parse("64KiB"), Ok(65536));
        assert_eq!(parse("0.1KiB"), Ok(102));
        for text in ["1536GiB", "1.5TiB", " 1.50 TiB ", "1.5tib", "1.5Ti"] {
            assert_eq!(parse(text), Ok(3 << 39), "{text}");
        }
        for invalid in ["", "KiB", ".KiB", "64KB", "64G", "1.5", "1,5GiB", "1.2.3GiB", "-1", "99999999999GiB"] {
            assert!(parse(invalid).is_err(), "{invalid}");
        }
    }
}
