//! Parses a TOML file that an operator has typed, and explains the common slips. No I/O.

use quarry_keys::master_key::without_keys;
use serde::de::DeserializeOwned;
use std::path::Path;

/// Reads the `bytes` of the file at `path`.
pub(super) fn parse<T: DeserializeOwned>(bytes: &[u8], path: &Path) -> Result<T, String> {
    let explain = |why: &str| format!("{}: {}", path.display(), without_keys(why.trim_end()));
    let text = str::from_utf8(bytes).map_err(|_| explain("the file has another encoding: save it as UTF-8"))?;
    if let Err(error) = text.parse::<toml::Table>()
        && let Some(advice) = error.span().and_then(|span| missing_quotes(text, span.start))
    {
        return Err(explain(&advice));
    }
    toml::from_str(text).map_err(|error| explain(&error.to_string()))
}

/// Gives advice if the syntax error at byte `offset` is in a value that only lacks its quotes. The parser takes an
/// address or a size for a number, so its own message would mislead.
fn missing_quotes(text: &str, offset: usize) -> Option<String> {
    let (before, after) = text.split_at_checked(offset)?;
    let line_so_far = before.rsplit('\n').next()?;
    let start = line_so_far.rsplit(['=', '[', ',', '{']).next()?;
    let end = after.split([',', ']', '}', '#', '\n']).next()?;
    let written = format!("{start}{end}");
    let value = written.trim().trim_matches(['“', '”', '„', '‘', '’']);
    let is_bare = !value.is_empty() && !value.contains(['"', '\'', '=']) && value.parse::<toml::Value>().is_err();
    if !line_so_far.contains('=') || !is_bare {
        return None;
    }
    Some(format!("line {}: this value needs straight quotes: write \"{value}\"", before.split('\n').count()))
}
