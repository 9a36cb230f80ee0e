//! Orders the copies of one `cp`, `mv`, `sync` or `put`, so that the destination never has a marker without the objects
//! that it names, its *parts*. A *job* is the copy of one file or object, and is identified by its index. `Transfers`
//! calls [`Markers`] before and after each job.

use super::{Marker, Naming, Place, faults::refusal, scan::MarkerScan};
use crate::commands::objects::{
    output::prepare,
    printable,
    transfer::{Copied, Job, Target},
    warn,
};
use futures::{StreamExt as _, stream};
use quarry_checkpoint::overwrite::Retraction;
use quarry_client::{
    Deletion, NAMED_MAX, ObjectKey, ObjectOptions, ObjectStat, Objects, UploadState, Version,
    rules::{MarkerPlan, marker_ttl, parts_prefix, remove_unused_files},
};
use quarry_tools_common::exit::{Code, Failure, Format};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::PathBuf,
    time::Duration,
};
use tokio::{sync::SetOnce, time::Instant};

/// Few markers are read at once, because a `.metadata` may have hundreds of megabytes.
const SCANS_AT_ONCE: usize = 4;

/// The markers among the jobs of one command.
#[derive(Default)]
pub(in crate::commands::objects) struct Markers {
    by_job: BTreeMap<usize, Marker>,
    pub(crate) plan: MarkerPlan,
    /// The names and the results of the jobs; empty without markers.
    names: Vec<String>,
    results: Vec<SetOnce<Result<Part, Code>>>,
    /// The objects that the command deletes afterwards.
    pub(crate) surplus: BTreeSet<ObjectKey>,
    /// The keys that the command writes; empty without markers.
    targets: BTreeSet<String>,
    /// How long the files of a replaced save wait for the upload of the new marker. Without it, they stay.
    pub(crate) replaced_timeout: Option<Duration>,
    pub(crate) format: Format,
}

/// A part that has been copied.
struct Part {
    /// The version that was read.
    source: Option<Version>,
    /// The copy, if a marker can name it.
    copy: Option<(ObjectKey, Version)>,
    /// When a TTL removes the copy, if that is never uploaded.
    expires: Option<Instant>,
}

impl Markers {
    /// Finds the markers, and fails the jobs of those that are broken.
    pub(crate) async fn find(jobs: &mut [Job], places: &[Place], format: Format) -> Self {
        let mut markers = Self { format, ..Self::default() };
        // A user who downloads one named object gets it as it is, even if it is a marker.
        if matches!((&*jobs, places), ([Job { plan: Ok((_, target)), .. }], [Place { is_named: true, .. }]) if !matches!(target, Target::Object(..)))
        {
            return markers;
        }
        let scan = MarkerScan::new(jobs, places, format).await;
        let found = (0..jobs.len()).filter(|index| scan.is_marker(*index));
        let describe = async |index| Some((index, scan.marker(index).await?));
        let described = stream::iter(found).map(&describe).buffer_unordered(SCANS_AT_ONCE);
        markers.by_job = described.filter_map(std::future::ready).collect().await;
        let mut pairs = scan.commit_pairs();
        if markers.by_job.is_empty() && pairs.is_empty() {
            return markers;
        }
        for (index, marker) in &markers.by_job {
            pairs.extend(marker.parts.keys().map(|part| (*index, *part)));
        }
        markers.plan = MarkerPlan::new(pairs);
        markers.results = jobs.iter().map(|_| SetOnce::new()).collect();
        markers.names = jobs.iter().map(|job| job.name.clone()).collect();
        for job in &*jobs {
            if let Ok((_, Target::Object(_, key))) = &job.plan {
                markers.targets.insert(key.to_string());
            }
        }
        // A marker shares the fault of one that is its part.
        for index in markers.plan.copy_order(0..jobs.len()) {
            let Some(marker) = markers.by_job.get(&index) else { continue };
            let fault = marker.fault.clone().or_else(|| {
                let mut parts = marker.parts.keys().map(|part| &jobs[*part]);
                parts.find_map(|part| Some(after_failure(&part.name, part.plan.as_ref().err()?.code)))
            });
            if let Some(fault) = fault {
                jobs[index].plan = Err(fault.clone());
                markers.by_job.entry(index).and_modify(|marker| marker.fault = Some(fault));
            }
        }
        markers
    }

    /// Waits for the parts of a job, and fails unless all are copied. `None` unless it is a marker that names them.
    pub(crate) async fn wait(&self, job: usize) -> Result<Option<Naming>, Failure> {
        let mut failure = None;
        for part in self.plan.parts(job) {
            if let Err(code) = self.results[*part].wait().await {
                failure.get_or_insert_with(|| after_failure(&self.names[*part], *code));
            }
        }
        let Some(marker) = self.by_job.get(&job) else { return failure.map_or(Ok(None), Err) };
        let mut parts: BTreeMap<ObjectKey, Version> = marker.others.iter().cloned().collect();
        let mut expiries = Vec::new();
        for (index, version) in &marker.parts {
            let name = &self.names[*index];
            let failure = match self.results[*index].get() {
                Some(Ok(part)) if version.is_none() || *version == part.source => {
                    parts.extend(part.copy.clone());
                    expiries.extend(part.expires.map(|at| (at, name)));
                    continue;
                }
                Some(Ok(_)) => refusal(name, "was replaced"),
                Some(Err(code)) => after_failure(name, *code),
                None => refusal(name, "is a marker that needs this one"),
            };
            let note =
                if matches!(marker.retracted.get(), Some(Ok(true))) { "; the earlier one is removed" } else { "" };
            return Err(failure.about(|why| format!("{why}{note}")));
        }
        // A marker cannot name that many objects, so its copy names none. It is still copied last.
        if parts.len() > NAMED_MAX as usize {
            parts.clear();
        }
        // The marker must expire before the first of its parts does.
        let mut ttl = None;
        if let Some((at, name)) = expiries.into_iter().min() {
            let left = at.saturating_duration_since(Instant::now());
            ttl = Some(marker_ttl(left).ok_or_else(|| refusal(name, "has expired"))?);
        }
        Ok(Some(Naming { parts, stamp: marker.stamp, saved: marker.saved, ttl }))
    }

    pub(crate) fn finish(&self, job: usize, result: &Result<Copied, Failure>) {
        let part = |Copied { stat, source, .. }: &Copied| Part {
            source: source.as_ref().and_then(|source| source.version),
            // A marker cannot name an object that only the origin knows, and need not wait for it.
            copy: stat.state.and(stat.version).map(|version| (stat.key.clone(), version)),
            expires: match (stat.state, stat.hold_left) {
                (Some(UploadState::Never), Some(left)) => Some(Instant::now() + left),
                _ => None,
            },
        };
        if let (Some(marker), Ok(Copied { stat, .. })) = (self.by_job.get(&job), result) {
            marker.has_replaced.set(marker.earlier_checksum.get().is_some_and(|it| Some(it) != stat.checksum));
        }
        if let Some(cell) = self.results.get(job) {
            assert!(cell.set(result.as_ref().map(part).map_err(|failure| failure.code)).is_ok(), "a job ends once");
        }
    }

    /// Notes that `job` is about to overwrite the object `earlier`.
    pub(crate) fn note_overwrite(&self, job: usize, earlier: &ObjectStat) {
        if let Some(marker) = self.by_job.get(&job) {
            marker.earlier_checksum.set(earlier.checksum);
        }
    }

    /// Deletes the shards and marks of the saves that the copies have replaced.
    pub(crate) async fn remove_replaced_files(&self) {
        let Some(timeout) = self.replaced_timeout else { return };
        let remove = async |marker: &Marker| {
            if let Some(Target::Object(objects, key)) = &marker.target
                && let Some(warning) = remove_unused_files(objects, key.as_str(), &self.targets, Some(timeout)).await
            {
                warn(&warning, self.format);
            }
        };
        let replacing = self.by_job.values().filter(|marker| marker.has_replaced.get());
        stream::iter(replacing).for_each_concurrent(SCANS_AT_ONCE, &remove).await;
    }

    /// Removes the destination's markers of a part that is about to be replaced. Old and new parts would otherwise
    /// look like one whole checkpoint. Fails if the source's marker cannot take the place of the destination's.
    pub(crate) async fn release(&self, job: usize) -> Result<(), Failure> {
        // The first entry is `job` itself. The others are the markers that name it, directly or through another marker.
        let above = self.plan.with_markers([job]);
        let markers = || above[1..].iter().rev().filter_map(|it| Some((&self.names[*it], self.by_job.get(it)?)));
        let kept = |name: &str, why: &str| printable(&format!("it is not replaced, because its marker {name} {why}"));
        for (name, marker) in markers().filter(|(_, marker)| marker.fault.is_some()) {
            if find_earlier(marker.target.as_ref()).await?.is_some() {
                return Err(Failure::new(Code::Conflict, kept(name, "cannot be copied")));
            }
        }
        for (name, marker) in markers().filter(|(_, marker)| marker.fault.is_none()) {
            let retract = async || match find_earlier(marker.target.as_ref()).await? {
                Some(Earlier::File(path)) => {
                    fs::remove_file(&path).map(|()| true).map_err(|it| Failure::of_file(&path, &it))
                }
                Some(Earlier::Object(objects, stat)) => {
                    marker.earlier_checksum.set(stat.checksum);
                    delete_marker(objects, &stat).await?;
                    // The command may be killed before it can report anything else.
                    let removed = format!("{} is removed until its files are replaced", stat.key);
                    warn(&printable(&format!("{removed}; if the command ends early, repeat it")), self.format);
                    Ok(true)
                }
                None => Ok(false),
            };
            let retracted = marker.retracted.get_or_init(retract).await.clone();
            retracted
                .map_err(|failure| failure.about(|why| kept(name, &format!("stays in the destination: {why}"))))?;
        }
        Ok(())
    }

    /// Whether `key` is a marker of PyTorch, and the command deletes files that may be its present parts.
    pub(crate) fn has_surplus_parts(&self, key: &ObjectKey) -> bool {
        parts_prefix(key.as_str()).is_some_and(|prefix| self.surplus.iter().any(|it| it.as_str().starts_with(&prefix)))
    }

    /// Whether the destination's marker `found` names an object that is replaced or gone, or will be.
    pub(crate) async fn is_outdated(
        &self,
        objects: &Objects,
        found: &ObjectStat,
        naming: &Naming,
    ) -> Result<bool, Failure> {
        if !found.is_marker || naming.parts.is_empty() {
            return Ok(false);
        }
        // Behind a marker that is not uploaded, the origin may still have the one that it has replaced.
        let stays_in_cluster = matches!(found.state, Some(UploadState::Manual | UploadState::Never));
        if stays_in_cluster && objects.overwrites() && self.has_surplus_parts(&found.key) {
            return Ok(true);
        }
        let mut list = objects.named_by(&found.key).await?.unwrap_or_default();
        list.retain(|(key, version)| naming.parts.get(key) != Some(version));
        if list.iter().any(|(key, _)| naming.parts.contains_key(key) || self.surplus.contains(key)) {
            return Ok(true);
        }
        for (stat, (_, version)) in objects.stat_many(list.iter().map(|(key, _)| key)).await.into_iter().zip(&list) {
            if stat?.is_none_or(|stat| stat.version != Some(*version)) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// The failure of a marker whose part has failed. It has the part's code, whichever of them is reported first.
fn after_failure(part: &str, code: Code) -> Failure {
    Failure::new(code, format!("it is not copied, because its file {part} is not"))
}

/// A marker that the destination has before the copy.
enum Earlier<'a> {
    File(PathBuf),
    Object(&'a Objects, Box<ObjectStat>),
}

/// Ignores another program's object, which no copy replaces.
async fn find_earlier(target: Option<&Target>) -> Result<Option<Earlier<'_>>, Failure> {
    let path = match target {
        Some(Target::Object(objects, key)) => {
            let stat = objects.stat(key).await?.filter(|stat| retraction(objects, stat) != Retraction::Refused);
            return Ok(stat.map(|stat| Earlier::Object(objects, Box::new(stat))));
        }
        Some(Target::InFolder(root, relative)) => prepare(root, relative, true)?,
        Some(Target::File(_) | Target::Stdout) | None => return Ok(None),
    };
    Ok(path.is_file().then_some(Earlier::File(path)))
}

fn retraction(objects: &Objects, marker: &ObjectStat) -> Retraction {
    Retraction::of(marker.into(), objects.overwrites() && marker.state != Some(UploadState::Never))
}

/// Deletes a marker that the command puts again, and fails unless the origin is rid of it too.
pub(in crate::commands::objects) async fn delete_marker(objects: &Objects, stat: &ObjectStat) -> Result<(), Failure> {
    if retraction(objects, stat) != Retraction::InCluster {
        objects.list(&stat.key, None, 1).await?;
    }
    let options = ObjectOptions::new().include_origin_only(true).if_unchanged(stat);
    match objects.with_options(options).delete(&stat.key).await? {
        Deletion::Done | Deletion::NotFound => Ok(()),
        Deletion::Pending => {
            let message = format!("the cluster is still removing the earlier {} from the origin", stat.key);
            Err(Failure::new(Code::Unavailable, message).hint("repeat the command once the origin answers"))
        }
    }
}
