//! Exposes the Rust client's rules for copying and deleting checkpoints to Python's fsspec file system and checkpoint
//! writers. This file only converts arguments; `quarry_client::rules` explains each rule.
//!
//! A checkpoint's marker is its `.metadata`, and its *parts* are the files that the marker refers to.

use super::{Objects, run::span};
use crate::{
    arguments::version,
    call::Call,
    failure::{Exception, Kind},
    process::ProcessLocal,
};
use futures::FutureExt as _;
use pyo3::prelude::*;
use quarry_checkpoint::{
    overwrite::{self, Retraction},
    save::Seen,
};
use quarry_client::{
    Checkpoint, Metadata, ObjectError, UploadState,
    rules::{self, FoundPart, MarkerPlan, ObjectLocation, RequiredPart, UploadWait},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    time::{Duration, SystemTime},
};

/// The source or the target of a copy.
#[derive(FromPyObject)]
enum End<'py> {
    Object(Bound<'py, Objects>, String),
    File(PathBuf),
}

impl End<'_> {
    fn location(&self) -> ObjectLocation {
        match self {
            Self::Object(objects, key) => objects.get().handle.inherited().location_of_path(key),
            Self::File(path) => ObjectLocation::of_file(path),
        }
    }
}

/// The attributes of `quarry_store.ObjectStat` that the rules decide on.
#[derive(FromPyObject)]
pub(super) struct Found {
    version: Option<String>,
    size: u64,
    state: Option<String>,
}

impl Found {
    pub(super) fn seen(&self) -> PyResult<Seen> {
        let state = UploadState::ALL.into_iter().find(|state| Some(state.name()) == self.state.as_deref());
        Ok(Seen { version: self.version.as_deref().map(version).transpose()?, state })
    }
}

/// The items of [`quarry_client::rules`], as static members.
#[pyclass(frozen, module = "quarry_store._native")]
pub(crate) struct Rules;

#[pymethods]
impl Rules {
    #[classattr]
    const METADATA: &'static str = rules::METADATA;
    #[classattr]
    const PART_SUFFIX: &'static str = rules::PART_SUFFIX;
    #[classattr]
    const REMOVAL_TIMEOUT: f64 = rules::REMOVAL_TIMEOUT.as_secs_f64();
    #[classattr]
    const NAMED_MAX: u32 = quarry_client::NAMED_MAX;
    #[classattr]
    const MILESTONE: &'static str = rules::MILESTONE;
    #[classattr]
    const BEST_STEP: &'static str = rules::BEST_STEP;

    // These take paths, because the name of a local file need not be UTF-8.
    #[staticmethod]
    fn step_of(folder: PathBuf) -> Option<u64> {
        Checkpoint::step_of(&folder.to_string_lossy())
    }

    #[staticmethod]
    fn parts_prefix(path: PathBuf) -> Option<String> {
        rules::parts_prefix(&path.to_string_lossy())
    }

    #[staticmethod]
    fn is_marker_by_name(path: PathBuf) -> bool {
        rules::is_marker_by_name(&path.to_string_lossy())
    }

    #[staticmethod]
    fn files_in(py: Python<'_>, content: &[u8]) -> Option<BTreeMap<String, u64>> {
        py.detach(|| Checkpoint::files_in(content))
    }

    #[staticmethod]
    fn with_files_renamed(py: Python<'_>, pickle: &[u8], names: BTreeMap<String, String>) -> Option<Vec<u8>> {
        py.detach(|| rules::with_files_renamed(pickle, &names))
    }

    #[staticmethod]
    fn with_save_time(metadata: BTreeMap<String, String>, saved: SystemTime) -> PyResult<BTreeMap<String, String>> {
        Ok(rules::with_save_time(Metadata::new(metadata).map_err(Exception::invalid)?, saved).into())
    }

    #[staticmethod]
    fn missing_marks(metadata: BTreeMap<String, String>, names: Vec<PathBuf>) -> PyResult<Vec<String>> {
        Ok(rules::missing_marks(&Metadata::new(metadata).map_err(Exception::invalid)?, &texts(&names)))
    }

    #[staticmethod]
    fn part_fault(found: Found, named_version: Option<&str>, length_min: u64) -> PyResult<Option<&'static str>> {
        let required = RequiredPart { version: named_version.map(version).transpose()?, length_min };
        let Seen { version, state } = found.seen()?;
        let found = FoundPart { version, length: found.size, is_expired: state == Some(UploadState::Expired) };
        Ok(required.check(found).err().map(rules::PartFault::text))
    }

    #[staticmethod]
    fn covers_folder(marker: &str) -> bool {
        overwrite::covers_folder(marker)
    }

    /// Those of `keys` that may change only after the retraction of `marker`.
    #[staticmethod]
    fn guarded_by(marker: &str, named: BTreeSet<String>, keys: Vec<String>) -> Vec<String> {
        keys.into_iter().filter(|key| overwrite::needs_retraction(marker, &named, key)).collect()
    }

    #[staticmethod]
    fn retraction(marker: Found, takes_hidden: bool) -> PyResult<&'static str> {
        Ok(match Retraction::of(marker.seen()?, takes_hidden) {
            Retraction::Refused => "refused",
            Retraction::InCluster => "in_cluster",
            Retraction::InOrigin => "in_origin",
        })
    }

    #[staticmethod]
    fn find_replaced_part(objects: &Objects, marker: String) -> PyResult<Call> {
        let objects = objects.handle.get()?.clone();
        Call::new(None, async move { Ok(rules::find_replaced_part(&objects, &marker).await?) }.boxed())
    }

    /// Returns a warning if files stay.
    #[staticmethod]
    fn remove_unused_files(
        objects: &Objects,
        marker: String,
        kept: BTreeSet<String>,
        timeout: Option<f64>,
    ) -> PyResult<Call> {
        let objects = objects.handle.get()?.clone();
        let timeout = timeout.map(|seconds| span("timeout", seconds)).transpose()?;
        Call::new(None, async move { Ok(rules::remove_unused_files(&objects, &marker, &kept, timeout).await) }.boxed())
    }

    #[staticmethod]
    fn marker_ttl(left: f64) -> Option<f64> {
        Some(rules::marker_ttl(Duration::try_from_secs_f64(left).ok()?)?.as_secs_f64())
    }

    /// The indices of the markers in the order of their copies, each with those of its parts.
    #[staticmethod]
    fn plan_copies(targets: Vec<PathBuf>) -> Vec<(usize, Vec<usize>)> {
        let targets = texts(&targets);
        let plan = MarkerPlan::by_names(&targets);
        plan.markers_by_step(&targets).into_iter().map(|marker| (marker, plan.parts(marker).to_vec())).collect()
    }

    #[staticmethod]
    fn delete_rounds(paths: Vec<PathBuf>) -> Vec<Vec<usize>> {
        MarkerPlan::by_names(&texts(&paths)).delete_rounds(paths.len())
    }

    /// Why the copies would lose bytes, if they would. Each has the name of its source, its source and its target.
    #[staticmethod]
    fn find_clash(copies: Vec<(PathBuf, End<'_>, End<'_>)>) -> Option<String> {
        let names = copies.iter().map(|(name, ..)| name.display().to_string());
        let sources = copies.iter().map(|(_, source, _)| source.location());
        let targets = copies.iter().map(|(.., target)| target.location());
        let checked =
            rules::check_overlap(sources, targets.clone()).and_then(|()| rules::check_targets(names.zip(targets)));
        checked.err().map(|clash| clash.to_string())
    }

    /// Returns a warning if the copy is less safe than its source.
    #[staticmethod]
    fn secure_copy(
        source: &Objects,
        source_key: String,
        target: &Objects,
        target_key: String,
        timeout: f64,
    ) -> PyResult<Call> {
        let source = source.handle.get()?.clone();
        let target = target.handle.get()?.clone();
        let timeout = span("timeout", timeout)?;
        let secure = async move {
            let original = source.stat(source_key).await?;
            let Some(copy) = target.stat(target_key).await? else {
                return Err(Exception::new(Kind::ObjectNotFound, "the copy has been deleted, so its source stays"));
            };
            Ok(rules::secure_copy(original.as_ref(), &target, copy, timeout).await?.warning())
        };
        Call::new(None, secure.boxed())
    }

    /// Returns the folder that must stay and the reason, if the wait was in vain.
    #[staticmethod]
    fn await_successors(objects: &Objects, keys: Vec<String>, timeout: f64) -> PyResult<Call> {
        let uploads = upload_wait(objects, timeout)?;
        let wait = async move {
            match uploads.for_successors(&keys).await {
                Ok(()) => Ok(None),
                Err(ref error @ ObjectError::AwaitsSuccessor { ref folder, .. }) => {
                    Ok(Some((folder.clone(), error.to_string())))
                }
                Err(error) => Err(error.into()),
            }
        };
        Call::new(None, wait.boxed())
    }

    /// Returns the reason if the keys must stay.
    #[staticmethod]
    fn before_removal(objects: &Objects, targets: Vec<String>, keys: Vec<String>, timeout: f64) -> PyResult<Call> {
        let uploads = upload_wait(objects, timeout)?;
        let wait =
            async move { Ok(uploads.before_removal(&targets, &keys).await.err().map(|error| error.to_string())) };
        Call::new(None, wait.boxed())
    }
}

fn texts(paths: &[PathBuf]) -> Vec<String> {
    paths.iter().map(|path| path.to_string_lossy().into_owned()).collect()
}

fn upload_wait(objects: &Objects, timeout: f64) -> PyResult<UploadWait> {
    let timeout = Duration::try_from_secs_f64(timeout.max(0.0)).unwrap_or(Duration::MAX);
    let notify = |reason: &str| tracing::warn!(reason, "rm waits for uploads; the option prune_timeout limits this");
    Ok(UploadWait::new(objects.handle.get()?, timeout, notify))
}

#[pyclass(frozen, module = "quarry_store._native")]
pub(crate) struct RunWatch(ProcessLocal<rules::RunWatch>);

#[pymethods]
impl RunWatch {
    #[staticmethod]
    fn begin(objects: &Objects, keys: Vec<String>) -> PyResult<Call> {
        let objects = objects.handle.get()?.clone();
        let begin = async move { Ok(Self(ProcessLocal::new(rules::RunWatch::begin(&objects, &keys).await))) };
        Call::new(None, begin.boxed())
    }

    fn after_copy(&self) -> PyResult<Call> {
        let watch = self.0.get()?.clone();
        Call::new(None, async move { Ok(watch.after_copy().await) }.boxed())
    }

    fn after_removal(&self) -> PyResult<Call> {
        let watch = self.0.get()?.clone();
        Call::new(None, async move { Ok(watch.after_removal().await) }.boxed())
    }
}
