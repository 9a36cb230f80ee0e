//! Parses and prints keys, which may hold any bytes. The printed form is unambiguous.
//!
//! An argument is taken as raw bytes, or as hexadecimal with `--key-hex`. Text output escapes control characters and
//! invalid UTF-8 as `\xNN`, and a backslash as `\\`. In JSON, a key that is not UTF-8 has a null `key` and a `key_hex`.

use crate::exit::Failure;
use clap::Args;
use quarry_client::Key;
use serde_json::{Map, Value};
use std::{ffi::OsStr, fmt::Write as _, os::unix::ffi::OsStrExt as _};

/// Maximum number of characters of an argument that an error quotes.
const SHOWN_MAX: usize = 40;

/// The encoding of keys in arguments and output.
#[derive(Args, Debug, Default)]
pub struct KeyForm {
    /// Keys are given and printed in hexadecimal.
    #[arg(long)]
    pub key_hex: bool,
}

impl KeyForm {
    /// Parses an argument as a key.
    pub fn read(&self, argument: &OsStr) -> Result<Key, Failure> {
        let bytes = self.bytes(argument)?;
        let shown = || shortened(&argument.to_string_lossy());
        Key::new(bytes).map_err(|error| Failure::usage(format!("the key {:?}: {error}", shown())))
    }

    /// Parses each argument as a key.
    pub fn read_all(&self, argument: &[impl AsRef<OsStr>]) -> Result<Vec<Key>, Failure> {
        argument.iter().map(|argument| self.read(argument.as_ref())).collect()
    }

    /// Decodes an argument without the length check of a key, because a prefix may be empty.
    pub fn bytes(&self, argument: &OsStr) -> Result<Vec<u8>, Failure> {
        if !self.key_hex {
            return Ok(argument.as_bytes().to_vec());
        }
        hex::decode(argument.as_bytes()).map_err(|error| {
            let shown = shortened(&argument.to_string_lossy());
            Failure::usage(format!("expected a key in hexadecimal, found {shown:?}: {error}"))
        })
    }

    /// Formats a key for text output.
    pub fn text(&self, key: &Key) -> String {
        if self.key_hex { hex::encode(key.as_bytes()) } else { escaped(key.as_bytes()) }
    }

    /// Builds a JSON object from the key and the fields of `rest`.
    pub fn json(&self, key: &Key, rest: Value) -> Value {
        let text = std::str::from_utf8(key.as_bytes()).ok();
        let mut object = Map::new();
        object.insert("key".to_owned(), text.into());
        if self.key_hex || text.is_none() {
            object.insert("key_hex".to_owned(), hex::encode(key.as_bytes()).into());
        }
        if let Value::Object(rest) = rest {
            object.extend(rest);
        }
        Value::Object(object)
    }
}

/// Truncates an argument for an error message.
fn shortened(argument: &str) -> String {
    match argument.char_indices().nth(SHOWN_MAX) {
        Some((end, _)) => format!("{}...", &argument[..end]),
        None => argument.to_owned(),
    }
}

fn escaped(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    let code = |text: &mut String, bytes: &[u8]| {
        for byte in bytes {
            write!(text, "\\x{byte:02x}").expect("writing to a string cannot fail");
        }
    };
    for chunk in bytes.utf8_chunks() {
        for letter in chunk.valid().chars() {
            match letter {
                '\\' => text.push_str("\\\\"),
                control if control.is_control() => code(&mut text, control.encode_utf8(&mut [0; 4]).as_bytes()),
                other => text.push(other),
            }
        }
        code(&mut text, chunk.invalid());
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    const PLAIN: KeyForm = KeyForm { key_hex: false };
    const HEX: KeyForm = KeyForm { key_hex: true };

    #[test]
    fn keys_are_printed_unambiguously_on_one_line() {
        for (bytes, text) in [
            (&b"seq{42}/block-0"[..], "seq{42}/block-0"),
            ("schlüssel/鍵".as_bytes(), "schlüssel/鍵"),
            (b"a\nb\x1b[2J", "a\\x0ab\\x1b[2J"),
            (b"\xff\x00a", "\\xff\\x00a"),
            (b"\\xff", "\\\\xff"),
        ] {
            assert_eq!(PLAIN.text(&Key::new(bytes).unwrap()), text);
        }
    }

    #[test]
    fn hexadecimal_keys_are_read_as_they_are_printed() {
        let key = Key::new(b"\xff\x00a").unwrap();
        assert_eq!(HEX.text(&key), "ff0061");
        assert_eq!(HEX.read(OsStr::new("ff0061")).unwrap(), key);
        for invalid in ["f", "xx", ""] {
            assert_eq!(HEX.read(OsStr::new(invalid)).unwrap_err().code, crate::exit::Code::Usage, "{invalid}");
        }
    }

    #[test]
    fn an_invalid_key_is_reported_truncated_and_with_the_limit() {
        let error_for = |argument: &str| PLAIN.read(OsStr::new(argument)).unwrap_err().to_string();
        assert_eq!(error_for(""), "the key \"\": a key has 1 to 512 bytes, found 0");
        let long = error_for(&"ü".repeat(400));
        assert_eq!(
            long,
            format!(
                "the key \"{}...\": a key has 1 to 512 bytes, found 800: shorten it, or hash its long part",
                "ü".repeat(40)
            )
        );
    }

    #[test]
    fn json_adds_hex_for_keys_that_are_not_utf8() {
        let json = |form: KeyForm, key: &[u8]| form.json(&Key::new(key).unwrap(), json!({ "bytes": 1 }));
        assert_eq!(json(PLAIN, b"a\n"), json!({ "key": "a\n", "bytes": 1 }));
        assert_eq!(json(PLAIN, b"\xff"), json!({ "key": null, "key_hex": "ff", "bytes": 1 }));
        assert_eq!(json(HEX, b"a"), json!({ "key": "a", "key_hex": "61", "bytes": 1 }));
    }
}
