//! The text of an object's metadata file, and which file it describes. No I/O.
//!
//! ```text
//! ETAG
//! VERSION
//! CHECKSUM
//! CONTENT TYPE
//! NAME=VALUE               for each pair of the user
//! quarry-md5=MD5-LENGTH    if the writer stated one
//! ```
//! An ETag is `INODE-SECONDS.NANOSECONDS-SIZE`. A copy of the folder changes the inodes, and possibly the times.
//!
//! A metadata file has the time of its object. Another program's rewrite changes only the object's, and a plain copy of the
//! folder changes both. Release 0.5.0 did not set that time, so its metadata files always look copied.

use crate::{
    OriginTime, Stored, Upload,
    common::{crc_text, stated_md5, uploaded_as, version_text},
};
use quarry_wire::{object::Metadata, version::Version};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Starts the line with the MD5. Its name is reserved, so no release takes it for a pair of the user.
const MD5: &str = "quarry-md5=";

/// How a file relates to the one that a metadata file was written for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Relation {
    /// It is that file, or a copy with its time. Other bytes are then damage, which reads detect.
    Same,
    /// It has the size but not the time, so only its content can tell.
    SameSize,
    Other,
}

pub(super) fn encode(upload: &Upload, etag: &str) -> String {
    let version = version_text(upload.version);
    let checksum = crc_text(upload.checksum.0);
    let text = format!("{etag}\n{version}\n{checksum}\n{}\n", upload.content_type);
    let mut text = upload.metadata.iter().fold(text, |text, (name, value)| text + name + "=" + value + "\n");
    if let Some(md5) = upload.md5_text() {
        text.extend([MD5, &md5, "\n"]);
    }
    text
}

/// `file` with the metadata of `text`.
pub(super) fn apply(text: &str, file: Stored) -> Stored {
    let [_, version, checksum, content_type, ref pairs @ ..] = text.lines().collect::<Vec<_>>()[..] else {
        return file;
    };
    let uploaded_as = uploaded_as(version, checksum);
    Stored {
        uploaded_as,
        is_rewritten: uploaded_as.zip(file.modified).is_some_and(|((version, _), at)| !is_time_of(version, at)),
        md5: pairs.iter().find_map(|pair| stated_md5(pair.strip_prefix(MD5)?, file.length)),
        content_type: content_type.to_owned(),
        metadata: Metadata::of_foreign(pairs.iter().filter_map(|pair| pair.split_once('='))),
        ..file
    }
}

/// An upload takes the file's time from the version.
fn is_time_of(version: Version, time: OriginTime) -> bool {
    let wall_ms = version.clock.wall_ms();
    [wall_ms, wall_ms / 1_000 * 1_000].contains(&time.0)
}

/// `text` for a file with this `etag` and the same CRC. The MD5 is dropped, because equal CRCs do not prove it.
pub(super) fn rebind(text: &str, etag: &str) -> String {
    let lines = text.lines().enumerate().skip(1).filter(|(at, line)| *at < 4 || !line.starts_with(MD5));
    lines.fold(format!("{etag}\n"), |text, (_, line)| text + line + "\n")
}

pub(super) fn relation(text: &str, etag: &str) -> Relation {
    let recorded = text.lines().next().unwrap_or_default();
    match (time_and_size(recorded), time_and_size(etag)) {
        _ if recorded == etag => Relation::Same,
        (Some((then, size)), Some((now, found))) if size == found && is_kept(then, now) => Relation::Same,
        (Some((_, size)), Some((_, found))) if size == found => Relation::SameSize,
        _ => Relation::Other,
    }
}

/// The time that the metadata file of `text` must get.
pub(super) fn time_of(text: &str) -> Option<SystemTime> {
    UNIX_EPOCH.checked_add(time_and_size(text.lines().next()?)?.0)
}

/// Whether the metadata file with `text` and the ETag `own` still has that time. Its object's new time is then from a rewrite.
pub(super) fn has_kept_time(text: &str, own: &str) -> bool {
    let times = text.lines().next().and_then(time_and_size).zip(time_and_size(own));
    times.is_some_and(|((then, _), (now, _))| then == now || is_kept(then, now))
}

/// Whether the time `now` is a copy of `then`. `tar` and some file systems drop its last digits.
fn is_kept(then: Duration, now: Duration) -> bool {
    // If the first file system had whole seconds, another file can have the same time by chance.
    let cut = |unit| Duration::new(then.as_secs(), then.subsec_nanos() / unit * unit);
    then.subsec_nanos() != 0 && [1, 100, 1_000, 1_000_000, 1_000_000_000].map(cut).contains(&now)
}

fn time_and_size(etag: &str) -> Option<(Duration, &str)> {
    let (time, size) = etag.split_once('-')?.1.rsplit_once('-')?;
    let (seconds, nanos) = time.split_once('.')?;
    let nanos = u32::from_str_radix(nanos, 16).ok().filter(|nanos| *nanos < 1_000_000_000)?;
    Some((Duration::new(u64::from_str_radix(seconds, 16).ok()?, nanos), size))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_is_the_same_file_only_with_its_time() {
        use Relation::{Other, Same, SameSize};
        let found = ["1-a.7-5", "2-a.7-5", "2-a.0-5", "2-a.6-5", "1-b.7-5", "1-a.7-6"]
            .map(|etag| relation("1-a.7-5\nrest", etag));
        assert_eq!(found, [Same, Same, Same, SameSize, SameSize, Other]);
        assert_eq!(["1-a.0-5", "2-a.0-5"].map(|etag| relation("1-a.0-5\nrest", etag)), [Same, SameSize]);
        assert_eq!(relation("", "1-a.7-5"), Other);
    }
}
