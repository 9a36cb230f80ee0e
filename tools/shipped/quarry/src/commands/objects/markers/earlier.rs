//! Checks that the destination already has a *part*, which is a file or object that a marker names. The scan of a
//! marker calls this for each part that the command does not copy itself.
//!
//! All checkpoints of a model have files of the same names and lengths, so only the contents show to which one a part
//! belongs.

use super::faults::{check_object, refusal};
use crate::commands::{
    objects::{
        input::{Input, Source},
        transfer::{Target, compare},
    },
    values::destination::folder_of,
};
use quarry_checkpoint::names::{resolve, split};
use quarry_client::{ObjectKey, ObjectStat, Objects, Version};
use quarry_tools_common::exit::Failure;
use std::path::Path;

/// A part that exists.
struct Part {
    source: Source,
    length: u64,
    /// `None` for a file.
    stat: Option<ObjectStat>,
}

/// Checks that the part at `path` from the marker `source` also lies beside `target`. Returns that copy if a marker can
/// name it.
pub(super) async fn find_copy(
    source: &Source,
    target: &Target,
    path: &str,
    length_min: u64,
) -> Result<Option<(ObjectKey, Version)>, Failure> {
    let copy = match target {
        Target::Object(objects, key) => beside_object(objects, key, path).await?,
        Target::File(file) => beside_file(file, path)?,
        Target::InFolder(root, relative) => beside_file(&root.join(relative), path)?,
        Target::Stdout => unreachable!("standard output gets no marker"),
    };
    let Some(copy) = copy.filter(|copy| copy.length >= length_min) else {
        return Err(refusal(path, "is missing from the copy"));
    };
    let mut named = None;
    if let Some(stat) = &copy.stat {
        check_object(path, stat, None)?;
        // A marker cannot name an object that only the origin knows, which has no upload state.
        named = stat.state.and(stat.version).map(|version| (stat.key.clone(), version));
    }
    let original = match source {
        Source::Object(objects, key) => beside_object(objects, key, path).await?,
        Source::File(file) | Source::Started(file, _) => beside_file(file, path)?,
    };
    // The source may lack a part that was moved ahead of its marker, or that another host has written. The copy is then
    // accepted without a comparison.
    if let Some(original) = original
        && !is_same(original, copy).await?
    {
        return Err(refusal(path, "has other bytes in the destination"));
    }
    Ok(named)
}

async fn beside_object(objects: &Objects, marker: &ObjectKey, path: &str) -> Result<Option<Part>, Failure> {
    let key = resolve(split(marker.as_str()).0, path).and_then(|key| ObjectKey::for_reading(key).ok());
    let Some(key) = key else { return Ok(None) };
    let Some(stat) = objects.stat(&key).await? else { return Ok(None) };
    Ok(Some(Part { source: Source::Object(objects.clone(), key), length: stat.length, stat: Some(stat) }))
}

fn beside_file(marker: &Path, path: &str) -> Result<Option<Part>, Failure> {
    // The marker's folder may not exist yet, so the file system cannot follow `..`.
    let folder = std::path::absolute(folder_of(marker))?;
    let below = path.trim_start_matches("../");
    let Some(above) = folder.ancestors().nth((path.len() - below.len()) / "../".len()) else { return Ok(None) };
    let file = above.join(below);
    let about = file.metadata().ok().filter(|about| about.is_file());
    Ok(about.map(|about| Part { source: Source::File(file), length: about.len(), stat: None }))
}

async fn is_same(original: Part, copy: Part) -> Result<bool, Failure> {
    if original.length != copy.length {
        return Ok(false);
    }
    let mut input = Input::open(original.source, None).await?;
    if let Some(stat) = &copy.stat
        && let Some(is_same) = compare::by_record(&mut input, stat).await?
    {
        return Ok(is_same);
    }
    compare::by_reading(&mut input, &mut Input::open(copy.source, None).await?).await
}
