//! The user's metadata as the headers of S3 and Azure.

use quarry_wire::object::Metadata;

const S3: &str = "x-amz-meta-";
const AZURE: &str = "x-ms-meta-";
/// Precedes a name in hexadecimal digits. The value then follows a `=`.
const ESCAPED: &str = "quarry_";

pub(crate) fn s3_headers(metadata: &Metadata) -> impl Iterator<Item = (String, String)> {
    metadata.iter().map(|(name, value)| (format!("{S3}{name}"), value.to_owned()))
}

/// Escapes the pairs that Azure would refuse or misread: its names are identifiers, and one of them marks a directory.
pub(crate) fn azure_headers(metadata: &Metadata) -> impl Iterator<Item = (String, String)> {
    metadata.iter().map(|(name, value)| {
        let is_identifier = !name.starts_with(|it: char| it.is_ascii_digit()) && !name.contains(['-', '.']);
        if is_identifier && name != "hdi_isfolder" && !value.is_empty() {
            (format!("{AZURE}{name}"), value.to_owned())
        } else {
            (format!("{AZURE}{ESCAPED}{}", hex::encode(name)), format!("={value}"))
        }
    })
}

/// Decodes the headers of either store. Quarry's own metadata have reserved names, and are thus left out.
pub(crate) fn of_headers(headers: &http::HeaderMap) -> Metadata {
    Metadata::of_foreign(headers.iter().filter_map(|(name, value)| {
        let name = name.as_str().strip_prefix(S3).or_else(|| name.as_str().strip_prefix(AZURE))?;
        let value = value.to_str().ok()?;
        match name.strip_prefix(ESCAPED) {
            Some(digits) => Some((String::from_utf8(hex::decode(digits).ok()?).ok()?, value.strip_prefix('=')?)),
            None => Some((name.to_owned(), value)),
        }
    }))
}
