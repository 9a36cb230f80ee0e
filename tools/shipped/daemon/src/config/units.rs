//! Reads sizes and rates that are given as a number of bytes or as text with a unit, plain numbers, and lists of names.

use super::validate::REGIONS_MAX;
use quarry_tools_common::size;
use quarry_wire::limits::{EXTENT_BYTES, REGION_BYTES_FULL, REGION_BYTES_MAX};
use serde::{
    Deserialize,
    de::{Deserializer, Error, SeqAccess, Unexpected, Visitor},
};
use std::fmt;

const MEMORY_BYTES_MAX: u64 = REGIONS_MAX as u64 * REGION_BYTES_MAX;
const SIZE: Bytes = Bytes { suffix: "", expected: "a size such as \"512MiB\", \"64GiB\" or \"2TiB\"" };

/// Reads `4096` or `"64GiB"`.
pub(super) fn size<'de, D: Deserializer<'de>>(from: D) -> Result<Option<u64>, D::Error> {
    from.deserialize_any(SIZE).map(Some)
}

/// Reads `"256GiB"` or `[4096, "16GiB"]`, and divides each size that is too large for one region.
pub(super) fn regions<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<u64>, D::Error> {
    let mut regions = Vec::new();
    for mut bytes in from.deserialize_any(Sizes)? {
        if bytes > MEMORY_BYTES_MAX {
            let most = MEMORY_BYTES_MAX >> 30;
            return Err(Error::custom(format!("a data node has at most {most} GiB, so run several on a larger host")));
        }
        if bytes > REGION_BYTES_MAX {
            bytes -= bytes % EXTENT_BYTES;
        }
        while bytes > REGION_BYTES_MAX {
            // A small last region would have small extents, which large values do not fit.
            let region = REGION_BYTES_MAX.min(bytes - REGION_BYTES_FULL);
            regions.push(region);
            bytes -= region;
        }
        regions.push(bytes);
    }
    Ok(regions)
}

/// Reads a size per second. The suffix `/s` is optional.
pub(super) fn rate<'de, D: Deserializer<'de>>(from: D) -> Result<Option<u64>, D::Error> {
    from.deserialize_any(Bytes { suffix: "/s", expected: "a rate such as \"100MiB/s\", or 0" }).map(Some)
}

/// Reads `3` or `0.5`.
pub(super) fn number<'de, D: Deserializer<'de>>(from: D) -> Result<Option<f64>, D::Error> {
    Option::deserialize(from).map_err(|_| Error::custom("expected a number such as 3 or 0.5, without quotes"))
}

/// Reads `["a", "b"]` or `"a,b"`.
pub(super) fn list<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<String>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "expected a list of names such as [\"a\", \"b\"]")]
    enum Names {
        Listed(Vec<String>),
        Joined(String),
    }
    Ok(match Names::deserialize(from)? {
        Names::Listed(names) => names,
        Names::Joined(text) => text.split(',').map(str::trim).filter(|it| !it.is_empty()).map(str::to_owned).collect(),
    })
}

/// Reads `"engines"` or `2000`.
pub(super) fn name_or_number<'de, D: Deserializer<'de>>(from: D) -> Result<Option<String>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "expected a name or a number")]
    enum Identifier {
        Name(String),
        Number(u32),
    }
    Ok(Some(match Identifier::deserialize(from)? {
        Identifier::Name(name) => name,
        Identifier::Number(number) => number.to_string(),
    }))
}

struct Bytes {
    suffix: &'static str,
    expected: &'static str,
}

impl Visitor<'_> for Bytes {
    type Value = u64;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.expected)
    }

    fn visit_u64<E: Error>(self, bytes: u64) -> Result<u64, E> {
        Ok(bytes)
    }

    fn visit_i64<E: Error>(self, bytes: i64) -> Result<u64, E> {
        u64::try_from(bytes).map_err(|_| E::invalid_value(Unexpected::Signed(bytes), &self))
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<u64, E> {
        let size = text.strip_suffix(self.suffix).unwrap_or(text);
        size::parse(size).map_err(|_| E::invalid_value(Unexpected::Str(text), &self))
    }
}

struct Sizes;

impl<'de> Visitor<'de> for Sizes {
    type Value = Vec<u64>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a size such as \"256GiB\", or a list of sizes such as [\"16GiB\", \"8GiB\"]")
    }

    fn visit_u64<E: Error>(self, bytes: u64) -> Result<Vec<u64>, E> {
        Ok(vec![SIZE.visit_u64::<E>(bytes)?])
    }

    fn visit_i64<E: Error>(self, bytes: i64) -> Result<Vec<u64>, E> {
        Ok(vec![SIZE.visit_i64::<E>(bytes)?])
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Vec<u64>, E> {
        Ok(vec![SIZE.visit_str::<E>(text)?])
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Vec<u64>, A::Error> {
        #[derive(Deserialize)]
        #[serde(transparent)]
        struct Size(#[serde(deserialize_with = "size")] Option<u64>);
        let mut sizes = Vec::new();
        while let Some(Size(bytes)) = items.next_element()? {
            sizes.extend(bytes);
        }
        Ok(sizes)
    }
}
