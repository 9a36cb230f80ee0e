//! Decides whether a source and an object have the same bytes.
//!
//! Another length or CRC-32C proves a difference. An equal CRC proves nothing: all files that end in their own CRC have
//! the same one.

use super::super::input::Input;
use crate::exit::Failure;
use bytes::{Buf as _, Bytes};
use quarry_client::ObjectStat;

/// Whether `input` has the bytes of the object `stat`; `None` if only a read of the object can tell.
pub(super) fn by_record(input: &Input, stat: &ObjectStat) -> Option<bool> {
    let differs = !input.may_have(stat.length) || input.checksum().zip(stat.checksum).is_some_and(|it| it.0 != it.1);
    differs.then_some(false)
}

/// Reads both inputs up to their first difference.
pub(super) async fn by_bytes(one: &mut Input, other: &mut Input) -> Result<bool, Failure> {
    let (mut ours, mut theirs) = (Bytes::new(), Bytes::new());
    loop {
        tokio::try_join!(refill(&mut ours, one), refill(&mut theirs, other))?;
        let length = ours.len().min(theirs.len());
        if length == 0 || ours[..length] != theirs[..length] {
            return Ok(ours.is_empty() && theirs.is_empty());
        }
        ours.advance(length);
        theirs.advance(length);
    }
}

/// Leaves `chunk` empty only at the end of `input`.
async fn refill(chunk: &mut Bytes, input: &mut Input) -> Result<(), Failure> {
    while chunk.is_empty()
        && let Some(next) = input.next().await?
    {
        *chunk = next;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{
        super::super::input::{Source, Started},
        *,
    };
    use std::{fs, io::Cursor};

    #[tokio::test]
    async fn inputs_are_equal_only_in_every_byte_however_they_are_cut() {
        let stream = async |head: &'static str, rest: &'static str| {
            let started = Started { head: head.into(), rest: Box::new(Cursor::new(rest)) };
            Input::open(Source::Started("-".into(), started), None).await.unwrap()
        };
        for (head, rest, expected) in
            [("a", "bcd", true), ("", "abcd", true), ("abc", "", false), ("abcd", "e", false), ("a", "bcx", false)]
        {
            let found = by_bytes(&mut stream("ab", "cd").await, &mut stream(head, rest).await).await.unwrap();
            assert_eq!(found, expected, "{head}{rest}");
        }
    }

    #[tokio::test]
    async fn a_file_that_changes_during_the_comparison_is_not_equal() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, vec![0; 100_000]).unwrap();
        let open = async || Input::open(Source::File(file.path().into()), None).await.unwrap();
        let (mut one, mut other) = (open().await, open().await);
        file.as_file().set_len(100_001).unwrap();
        assert!(by_bytes(&mut one, &mut other).await.unwrap_err().to_string().contains("changed"));
    }
}
