//! Finds the markers among the sources of a command, and checks that their parts are there.
//!
//! `Markers::find` runs the scan before any byte is copied. A *job* is the copy of one file or object, and is
//! identified by its index. A marker's *parts* are the files or objects that must exist wherever it does. They follow
//! from its *list* of named objects, from the bytes of a checkpoint's `.metadata`, or from its name. `parts_prefix`
//! recognizes such a name.

use crate::commands::{
    objects::{
        input::{Input, Source},
        location::url,
        markers::{
            Marker, Place,
            earlier::find_copy,
            faults::{BROKEN_HINT, check_object, refusal},
        },
        metadata::CALLS_MAX,
        printable,
        transfer::{Job, Target},
        warn,
    },
    values::sources::is_input,
};
use futures::{StreamExt as _, stream};
use quarry_checkpoint::names::{relative, resolve, split};
use quarry_client::{
    Checkpoint, ObjectKey, ObjectOptions, Objects, Version,
    rules::{COMMIT_FILE, FoundPart, PathIndex, RequiredPart, find_replaced_part, is_marker_by_name, parts_prefix},
};
use quarry_tools_common::exit::{Failure, Format};
use std::collections::BTreeMap;

/// A larger `.metadata` is not read into memory to find its parts.
const METADATA_BYTES_MAX: u64 = 1 << 30;
/// Each comparison of a part may read two streams.
const COMPARISONS_AT_ONCE: usize = 8;

pub(super) struct MarkerScan<'a> {
    jobs: &'a [Job],
    places: &'a [Place],
    format: Format,
    by_target: PathIndex<'a>,
    by_source: PathIndex<'a>,
    /// The folders whose listing has failed.
    unlisted: Vec<&'a str>,
    /// Whether the source of each job is an object that names others.
    has_list: Vec<bool>,
}

/// What shows the parts of a marker.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Basis {
    /// Its name alone, so they are the files beside it.
    Name,
    List,
    Bytes,
    /// Nothing: it is some program's file that happens to be called `.metadata`.
    Nothing,
}

impl<'a> MarkerScan<'a> {
    pub(super) async fn new(jobs: &'a [Job], places: &'a [Place], format: Format) -> Self {
        let by_source = PathIndex::new(jobs.iter().map(|job| &*job.name));
        let is_unlisted = |job: &Job| job.plan.as_ref().is_err_and(Failure::is_of_listing);
        let unlisted = jobs.iter().zip(places).filter(|(job, _)| is_unlisted(job)).map(|(_, it)| &*it.target).collect();
        let has_list = async |(job, place): (&Job, &Place)| match (&place.listed, object_of(job)) {
            (Some(stat), _) => stat.is_marker,
            // After an error, the scan of the object itself decides.
            (None, Some((objects, key))) => {
                let cluster = objects.with_options(ObjectOptions::new().cluster_only(true));
                cluster.stat(key).await.map_or(true, |stat| stat.is_some_and(|stat| stat.is_marker))
            }
            (None, None) => false,
        };
        let has_list = stream::iter(jobs.iter().zip(places)).map(&has_list).buffered(CALLS_MAX).collect().await;
        Self {
            jobs,
            places,
            format,
            by_target: PathIndex::new(places.iter().map(|it| &*it.target)),
            by_source,
            unlisted,
            has_list,
        }
    }

    pub(super) fn is_marker(&self, index: usize) -> bool {
        let may_be = self.has_list[index] || parts_prefix(&self.places[index].target).is_some();
        // A pipe cannot be read twice, and standard output keeps the order of the arguments.
        may_be
            && match &self.jobs[index].plan {
                Ok((Source::Started(..), _) | (_, Target::Stdout)) => false,
                Ok((Source::File(path), _)) => !is_input(path) && path.is_file(),
                Ok((Source::Object(..), _)) | Err(_) => true,
            }
    }

    /// Pairs each commit file with the files in its folder, which it follows but does not name.
    pub(super) fn commit_pairs(&self) -> Vec<(usize, usize)> {
        let mut pairs = self.by_target.pairs(|index| self.has_list[index]);
        pairs.retain(|(marker, _)| split(&self.places[*marker].target).1 == COMMIT_FILE);
        pairs
    }

    /// Describes the marker of a job. It has a fault if its copy must not be written. `None` for a plain file.
    pub(super) async fn marker(&self, index: usize) -> Option<Marker> {
        let mut marker = Marker::default();
        let Place { target: path, is_named, .. } = &self.places[index];
        let mut basis = Basis::Name;
        let checked = match &self.jobs[index].plan {
            Ok((source, target)) => {
                marker.target = Some(target.clone());
                Box::pin(self.check(index, source, target, &mut marker, &mut basis)).await
            }
            Err(failure) => Err(failure.clone()),
        };
        match checked {
            // A readable marker that the user names without any of its parts is copied despite its fault. The user may
            // want to look at it, or copy a folder file by file.
            Err(failure) if *is_named && marker.parts.is_empty() && marker.stamp.is_some() => {
                if matches!(marker.target, Some(Target::Object(..))) {
                    warn(&format!("{path} does not name its files: {failure}"), self.format);
                }
                marker.others.clear();
                return Some(marker);
            }
            checked => marker.fault = checked.err(),
        }
        let more = match basis {
            Basis::List if marker.fault.is_none() => Vec::new(),
            Basis::Bytes | Basis::Nothing if marker.fault.is_none() => {
                Box::pin(self.named_in_destination(path, marker.target.as_ref())).await
            }
            // After a fault, any file may be one that the destination's marker needs.
            _ => self.by_target.beside(path, |index| self.has_list[index]),
        };
        for part in more {
            marker.parts.entry(part).or_default();
        }
        (basis != Basis::Nothing || !marker.parts.is_empty()).then_some(marker)
    }

    /// The jobs whose targets the destination's marker names. A source on a disk has lost that list, and a new version
    /// of such an object would break the marker.
    async fn named_in_destination(&self, path: &str, target: Option<&Target>) -> Vec<usize> {
        let Some(Target::Object(objects, key)) = target else { return Vec::new() };
        // The copy itself reports a cluster that does not answer.
        let list = objects.named_by(key).await.ok().flatten().unwrap_or_default();
        let job = |(part, _): &(ObjectKey, Version)| {
            self.by_target.find(&resolve(split(path).0, &relative(split(key.as_str()).0, part.as_str()))?)
        };
        list.iter().filter_map(job).collect()
    }

    /// Adds the parts that the marker's list or its bytes require. Sets `basis` once it has read them.
    async fn check(
        &self,
        index: usize,
        source: &Source,
        target: &Target,
        marker: &mut Marker,
        basis: &mut Basis,
    ) -> Result<(), Failure> {
        let path = &self.places[index].target;
        let mut input = Input::open(source.again().expect("a marker is no stream"), None).await?;
        let list = match source {
            Source::Object(objects, key) if self.has_list[index] => objects.named_by(key).await?.unwrap_or_default(),
            _ => Vec::new(),
        };
        let is_metadata = parts_prefix(path).is_some();
        let is_read = is_metadata && input.length.is_some_and(|length| length <= METADATA_BYTES_MAX);
        let mut bytes = Vec::new();
        while is_read && let Some(chunk) = input.next().await? {
            bytes.extend_from_slice(&chunk);
        }
        marker.stamp = Some(input.stamp());
        marker.saved = if is_metadata { input.saved() } else { None };
        let files = Checkpoint::files_in(&bytes).ok_or_else(|| Failure::error("it is truncated").hint(BROKEN_HINT))?;
        let folder = split(path).0;
        let may_be_checkpoint = is_marker_by_name(path) || is_marker_by_name(&self.jobs[index].name);
        *basis = match (list.is_empty(), files.is_empty()) {
            (false, _) => Basis::List,
            (true, false) => Basis::Bytes,
            (true, true) if is_read && !may_be_checkpoint => Basis::Nothing,
            (true, true) => Basis::Name,
        };
        if *basis == Basis::Name && self.unlisted.iter().any(|above| is_within(folder, above)) {
            return Err(Failure::error("it is not copied, because the listing of its folder is incomplete"));
        }

        // Collect all parts first: a marker with a fault still protects the earlier copies of the others.
        let mut elsewhere = Vec::new();
        // The parts that the command does not copy, by their paths from the marker's folder, with their least lengths.
        let mut outside = BTreeMap::new();
        if let Source::Object(objects, _) = source {
            for (key, version) in list {
                match self.by_source.find(&printable(&url(&objects.info().name, key.as_ref()))) {
                    Some(part) => drop(marker.parts.insert(part, Some(version))),
                    None => elsewhere.push((key, version)),
                }
            }
        }
        let mut lengths = Vec::new();
        for (path, length_min) in files {
            match self.by_target.find(&format!("{folder}{path}")) {
                Some(part) => {
                    marker.parts.entry(part).or_default();
                    lengths.push((part, length_min));
                }
                None => drop(outside.insert(path, length_min)),
            }
        }
        marker.parts.iter().try_for_each(|(part, version)| self.check_version(*part, *version))?;
        lengths.into_iter().try_for_each(|(part, length_min)| self.check_length(part, length_min))?;
        if let Source::Object(objects, key) = source {
            // Without a list, no version shows that a part belongs to another save.
            if *basis == Basis::Bytes
                && let Some(fault) = find_replaced_part(objects, key.as_str()).await?
            {
                return Err(Failure::error(printable(&format!("it is not copied, because its file {fault}"))));
            }
            let stats = objects.stat_many(elsewhere.iter().map(|(key, _)| key)).await;
            for ((part, version), stat) in elsewhere.into_iter().zip(stats) {
                let stat = stat?.ok_or_else(|| refusal(part.as_str(), "is missing"))?;
                check_object(part.as_str(), &stat, Some(version))?;
                let path = relative(split(key.as_str()).0, part.as_str());
                // A part is borrowed if it lies outside the marker's folder. A copy within the namespace goes on naming
                // that same object.
                let is_borrowed = path.starts_with("../");
                if is_borrowed && matches!(target, Target::Object(other, _) if other.info().id == objects.info().id) {
                    if stat.state.is_some() {
                        marker.others.push((part, version));
                    }
                } else if is_metadata || !is_borrowed {
                    outside.entry(path).or_insert(stat.length);
                }
            }
        }
        let find =
            async |(path, length_min): (String, u64)| Box::pin(find_copy(source, target, &path, length_min)).await;
        let mut found = stream::iter(outside).map(&find).buffered(COMPARISONS_AT_ONCE);
        while let Some(named) = found.next().await {
            marker.others.extend(named?);
        }
        Ok(())
    }

    fn check_version(&self, part: usize, version: Option<Version>) -> Result<(), Failure> {
        // A listing of the origin has no versions. The copy compares them again.
        let listed = self.places[part].listed.as_ref().filter(|stat| stat.state.is_some());
        listed.map_or(Ok(()), |stat| check_object(&self.jobs[part].name, stat, version))
    }

    fn check_length(&self, part: usize, length_min: u64) -> Result<(), Failure> {
        let length = match &self.jobs[part].plan {
            Ok((Source::File(path), _)) => path.metadata().ok().map(|about| about.len()),
            _ => self.places[part].listed.as_ref().map(|stat| stat.length),
        };
        let Some(length) = length else { return Ok(()) };
        let found = FoundPart { version: None, length, is_expired: false };
        RequiredPart { version: None, length_min }
            .check(found)
            .map_err(|fault| refusal(&self.jobs[part].name, fault.text()))
    }
}

fn object_of(job: &Job) -> Option<(&Objects, &ObjectKey)> {
    match &job.plan {
        Ok((Source::Object(objects, key), _)) => Some((objects, key)),
        _ => None,
    }
}

/// Whether `folder` is `above` or lies in it.
fn is_within(folder: &str, above: &str) -> bool {
    above.is_empty() || folder.strip_prefix(above.trim_end_matches('/')).is_some_and(|rest| rest.starts_with('/'))
}
