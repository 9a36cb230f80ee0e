//! Reads from the bytes of a `.metadata` which files its checkpoint needs. A pickle is scanned and never run.
//!
//! PyTorch writes `.metadata` in Python's pickle format, and Quarry's callback for Transformers writes JSON. The
//! scanner of a run needs the files to tell whether a checkpoint is complete, and a save by URL renames them.

use crate::{folder::Checkpoint, names::PART_SUFFIX};
use serde::Deserialize;
use std::collections::BTreeMap;

/// The first opcode of a pickle of protocol 2 or later.
const PROTO: u8 = 0x80;
/// The fields of PyTorch's `_StorageInfo`, which locates one item in a file.
const FIELDS: [&str; 3] = ["relative_path", "offset", "length"];

/// The `.metadata` of `QuarryCallback`.
#[derive(Deserialize)]
struct Index {
    folder: String,
    files: Vec<String>,
}

impl Checkpoint {
    /// The files that the bytes of a `.metadata` refer to: the relative path of each, and its least length.
    ///
    /// There are none unless PyTorch or Python's `QuarryCallback` wrote it. `None` if the bytes are truncated.
    #[must_use]
    pub fn files_in(metadata: &[u8]) -> Option<BTreeMap<String, u64>> {
        if let [PROTO, 2..=5, ..] = metadata {
            return scan(metadata);
        }
        match serde_json::from_slice(metadata) {
            Ok(Index { folder, files }) => Some(files.iter().map(|it| (format!("{folder}/{it}"), 0)).collect()),
            Err(error) if error.is_eof() && metadata.starts_with(br#"{"folder""#) => None,
            Err(_) => Some(BTreeMap::new()),
        }
    }
}

/// Replaces the strings in a pickle that are keys of `names`. `None` unless the pickle reaches its last opcode.
#[must_use]
pub fn with_files_renamed(mut pickle: &[u8], names: &BTreeMap<String, String>) -> Option<Vec<u8>> {
    let mut renamed = Vec::with_capacity(pickle.len());
    let mut open_frame = None;
    loop {
        let before = pickle;
        let token = next_token(&mut pickle)?;
        let bytes = &before[..before.len() - pickle.len()];
        if let Token::Text(text) = token
            && let Some(name) = names.get(text)
        {
            renamed.push(b'X');
            renamed.extend(u32::try_from(name.len()).ok()?.to_le_bytes());
            renamed.extend(name.as_bytes());
        } else {
            renamed.extend(bytes);
        }
        // Python reads a pickle frame by frame, so each must state its new length.
        if matches!(token, Token::Frame) {
            let following = pickle.len().checked_sub(usize::try_from(number(&bytes[1..])).ok()?)?;
            open_frame = Some(OpenFrame { start: renamed.len(), following });
        }
        if let Some(OpenFrame { start, .. }) = open_frame.take_if(|frame| pickle.len() <= frame.following) {
            let length = u64::try_from(renamed.len() - start).ok()?.to_le_bytes();
            renamed[start - length.len()..start].copy_from_slice(&length);
        }
        if matches!(token, Token::Stop) {
            return Some(renamed);
        }
    }
}

/// A frame of a pickle that is being rewritten.
struct OpenFrame {
    /// Where its opcodes begin in the result, right after its length.
    start: usize,
    /// The number of bytes after it in the original.
    following: usize,
}

#[derive(Clone, Copy)]
enum Token<'a> {
    Text(&'a str),
    Number(u64),
    /// Stores the previous token under this number, or else under the next one.
    Remember(Option<u64>),
    Recall(u64),
    /// The pickle's opcode `FRAME`, which only groups other opcodes.
    Frame,
    Stop,
    Other,
}

/// The files that a pickle refers to, or `None` unless it reaches its last opcode.
fn scan(mut pickle: &[u8]) -> Option<BTreeMap<String, u64>> {
    use Token::{Frame, Number, Other, Recall, Remember, Stop, Text};
    let is_part = |path: &str| path.ends_with(PART_SUFFIX) && !path.starts_with('/') && !path.contains("://");
    let mut files: BTreeMap<&str, u64> = BTreeMap::new();
    // A pickle spells a repeated string once, and later refers to it by a number.
    let mut memo = BTreeMap::new();
    let mut remembered = 0;
    // The latest six tokens. A `_StorageInfo` appears as its three field names, each followed by its value.
    let mut last = [Other; 6];
    loop {
        let token = match next_token(&mut pickle)? {
            Stop => return Some(files.into_iter().map(|(path, length)| (path.to_owned(), length)).collect()),
            Frame => continue,
            Remember(number) => {
                if let Text(text) = last[5]
                    && (is_part(text) || FIELDS.contains(&text))
                {
                    memo.insert(number.unwrap_or(remembered), text);
                }
                remembered += 1;
                continue;
            }
            Recall(number) => memo.get(&number).map_or(Other, |text| Text(text)),
            token => token,
        };
        last.rotate_left(1);
        last[5] = token;
        let (path, end) = match last {
            [Text(first), Text(path), Text(second), Number(offset), Text(third), Number(length)]
                if [first, second, third] == FIELDS =>
            {
                (path, offset.saturating_add(length))
            }
            [.., Text(path)] => (path, 0),
            _ => continue,
        };
        if is_part(path) {
            let least = files.entry(path).or_default();
            *least = end.max(*least);
        }
    }
}

/// Takes one opcode and its argument off `pickle`. Python's `pickletools` documents them.
fn next_token<'a>(pickle: &mut &'a [u8]) -> Option<Token<'a>> {
    let opcode = *pickle.split_off_first()?;
    // The argument has `fixed` bytes, or follows a length field of `counted` bytes.
    let (fixed, counted) = match opcode {
        b'K' | b'h' | b'q' | PROTO | 0x82 => (1, 0),
        b'M' | 0x83 => (2, 0),
        b'J' | b'j' | b'r' | 0x84 => (4, 0),
        b'G' | 0x95 => (8, 0),
        b'C' | b'U' | 0x8a | 0x8c => (0, 1),
        b'B' | b'T' | b'X' | 0x8b => (0, 4),
        0x8d | 0x8e | 0x96 => (0, 8),
        // A module and a name, each on its own line.
        b'c' => (pickle.split_inclusive(|byte| *byte == b'\n').take(2).map(<[u8]>::len).sum(), 0),
        _ => (0, 0),
    };
    let length = usize::try_from(number(pickle.split_off(..counted)?)).ok()?;
    let argument = pickle.split_off(..length.checked_add(fixed)?)?;
    Some(match opcode {
        b'X' | 0x8c => str::from_utf8(argument).map_or(Token::Other, Token::Text),
        b'K' | b'M' => Token::Number(number(argument)),
        b'J' | 0x8a if argument.len() <= 8 && argument.last() < Some(&0x80) => Token::Number(number(argument)),
        b'q' | b'r' => Token::Remember(Some(number(argument))),
        0x94 => Token::Remember(None),
        b'h' | b'j' => Token::Recall(number(argument)),
        0x95 => Token::Frame,
        b'.' => Token::Stop,
        _ => Token::Other,
    })
}

/// Decodes up to eight bytes in little-endian order.
fn number(bytes: &[u8]) -> u64 {
    bytes.iter().rev().fold(0, |sum, byte| sum << 8 | u64::from(*byte))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn files<const N: usize>(files: [(&str, u64); N]) -> BTreeMap<String, u64> {
        files.into_iter().map(|(path, length)| (path.to_owned(), length)).collect()
    }

    #[test]
    fn the_parts_are_the_whole_texts_with_the_suffix() {
        let pickle = b"\x80\x04\x8c\x0c__0_0.distcp\x94X\x0d\0\0\0__10_0.distcp\x8c\x0aa.distcp.b\x8c\x09/a.distcp.";
        assert_eq!(Checkpoint::files_in(pickle), Some(files([("__0_0.distcp", 0), ("__10_0.distcp", 0)])));
        assert_eq!(Checkpoint::files_in(b".distcp"), Some(files([])));
    }

    #[test]
    fn a_file_reaches_to_the_end_of_its_last_item_and_no_prefix_of_a_pickle_is_whole() {
        let first = b"\x80\x04}\x94(\x8c\x0drelative_path\x94\x8c\x08a.distcp\x94\x8c\x06offset\x94K\x00\x8c\x06length\x94K\x2eu";
        let second = b"}\x94(h\x01h\x02h\x03\x8a\x05\0\0\0\0\x01h\x04M\x00\x01u.";
        let pickle = [&first[..], second].concat();
        assert_eq!(Checkpoint::files_in(&pickle), Some(files([("a.distcp", (1 << 32) + 256)])));
        assert!((2..pickle.len()).all(|length| Checkpoint::files_in(&pickle[..length]).is_none()));
    }

    #[test]
    fn the_index_of_the_callback_names_its_files() {
        let index = br#"{"folder": "save-1", "files": ["a", "b/c"]}"#;
        assert_eq!(Checkpoint::files_in(index), Some(files([("save-1/a", 0), ("save-1/b/c", 0)])));
        assert_eq!(Checkpoint::files_in(&index[..30]), None);
        assert_eq!([&b""[..], b"{}"].map(Checkpoint::files_in), [Some(files([])), Some(files([]))]);
    }

    proptest! {
        #[test]
        fn any_bytes_are_scanned_without_a_panic(bytes: Vec<u8>) {
            scan(&bytes);
            let _ = with_files_renamed(&bytes, &BTreeMap::new());
        }
    }
}
