//! Parses byte sizes such as `4096` or `64KiB`. Fractions are not supported.

/// Reads a whole number of bytes with an optional unit of KiB, MiB, GiB or TiB.
pub fn parse(text: &str) -> Result<u64, String> {
    let invalid = || format!("expected a number of bytes such as 4096, 64KiB, 16MiB or 1GiB, found {text:?}");
    let digits = text.find(|letter: char| !letter.is_ascii_digit()).unwrap_or(text.len());
    let (number, unit) = text.split_at(digits);
    let shift = match unit {
        "" | "B" => 0,
        "KiB" => 10,
        "MiB" => 20,
        "GiB" => 30,
        "TiB" => 40,
        _ => return Err(invalid()),
    };
    let number: u64 = number.parse().map_err(|_| invalid())?;
    number.checked_mul(1 << shift).ok_or_else(invalid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_whole_numbers_with_binary_units() {
        assert_eq!(parse("4096"), Ok(4096));
        assert_eq!(parse("64KiB"), Ok(65536));
        assert_eq!(parse("16GiB"), Ok(16 << 30));
        for invalid in ["", "KiB", "64KB", "1.5GiB", "-1", "99999999999GiB", "1 MiB"] {
            assert!(parse(invalid).is_err(), "{invalid}");
        }
    }
}
