//! Decides whether a source and an object have the same bytes.
//!
//! Another length or CRC-32C proves a difference. An equal CRC proves nothing: all files that end in their own CRC have
//! the same one. Equality takes equal bytes, or an equal SHA-256.

use crate::commands::objects::input::Input;
use bytes::{Buf as _, Bytes};
use quarry_client::{DigestKind, Digests, ObjectStat};
use quarry_tools_common::exit::Failure;
use ring::digest::{Context, SHA256, digest};
use tokio::task::spawn_blocking;

/// Computes the SHA-256 of chunks on another thread.
pub(super) struct Hasher(Context);

impl Hasher {
    pub(super) fn new() -> Self {
        Self(Context::new(&SHA256))
    }

    pub(super) async fn add(mut self, chunk: Bytes) -> Result<Self, Failure> {
        let hash = move || {
            self.0.update(&chunk);
            self
        };
        spawn_blocking(hash).await.map_err(Failure::error)
    }

    pub(super) fn finish(self) -> Digests {
        stated(self.0.finish().as_ref())
    }
}

fn stated(sha256: &[u8]) -> Digests {
    Digests::new().with(DigestKind::Sha256, sha256)
}

/// The SHA-256 of `input`, if that is known without reading it.
pub(super) fn known_digest(input: &Input) -> Option<Digests> {
    match input.whole() {
        Some(bytes) => Some(stated(digest(&SHA256, bytes).as_ref())),
        None => input.whole_object()?.digests.get(DigestKind::Sha256).map(stated),
    }
}

/// Whether `input` has the bytes of the object `stat`. `None` if only a read of the object can tell; `input` is then
/// still unread.
pub(in crate::commands::objects) async fn by_record(
    input: &mut Input,
    stat: &ObjectStat,
) -> Result<Option<bool>, Failure> {
    if !input.may_have(stat.length) || input.checksum().zip(stat.checksum).is_some_and(|(ours, theirs)| ours != theirs)
    {
        return Ok(Some(false));
    }
    let Some(theirs) = stat.digests.get(DigestKind::Sha256).map(stated) else { return Ok(None) };
    if let Some(ours) = known_digest(input) {
        return Ok(Some(ours == theirs));
    }
    let mut hasher = Hasher::new();
    let mut length = 0;
    let mut next = input.next().await?;
    while let Some(chunk) = next {
        length += chunk.len() as u64;
        // A stream may never end.
        if length > stat.length {
            return Ok(Some(false));
        }
        (hasher, next) = tokio::try_join!(hasher.add(chunk), input.next())?;
    }
    Ok(Some(hasher.finish() == theirs))
}

/// Whether `input` has the bytes of the object `theirs`, whose record has not decided it.
pub(in crate::commands::objects) async fn by_reading(input: &mut Input, theirs: &mut Input) -> Result<bool, Failure> {
    if let Some(stat) = input.whole_object()
        && let Some(is_same) = by_record(theirs, stat).await?
    {
        return Ok(is_same);
    }
    by_bytes(input, theirs).await
}

/// Reads both inputs up to their first difference.
pub(super) async fn by_bytes(one: &mut Input, other: &mut Input) -> Result<bool, Failure> {
    let mut ours = Bytes::new();
    let mut theirs = Bytes::new();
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
    use super::*;
    use crate::commands::objects::input::{Source, Started};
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
