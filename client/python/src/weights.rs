//! The native classes behind Python's live weights. Slices and attempts cross as JSON, which ranks can send each other.

use crate::{
    call::Call,
    failure::{Exception, Kind},
    loans::check_disjoint,
    memory::Exported,
    objects::span,
    process::ProcessLocal,
};
use futures::FutureExt as _;
use parking_lot::Mutex;
use pyo3::{prelude::*, pybacked::PyBackedBytes};
use quarry_client::weights::{
    self, Attempt, Files, Part, Rewind, ServerInfo, Slice, VersionId, VersionInfo, VersionName, WeightsError,
};
use serde::de::DeserializeOwned;
use std::{collections::BTreeMap, sync::Arc};

#[pyclass(frozen, module = "quarry_store._native")]
pub(crate) struct Weights(ProcessLocal<weights::Weights>);

impl Weights {
    pub(crate) fn new(weights: weights::Weights) -> Self {
        Self(ProcessLocal::new(weights))
    }

    /// A call of `work` with the client's own timeout.
    fn call<T, F>(&self, work: impl FnOnce(weights::Weights) -> F) -> PyResult<Call>
    where
        F: Future<Output = Result<T, WeightsError>> + Send + 'static,
        T: for<'py> IntoPyObject<'py> + Send + 'static,
    {
        Call::new(None, work(self.0.get()?.clone()).map(|result| Ok(result?)).boxed())
    }
}

#[pymethods]
impl Weights {
    fn begin(&self, step: u64, rewind: bool) -> PyResult<Call> {
        let rewind = if rewind { Rewind::Allow } else { Rewind::Refuse };
        self.call(|it| async move { Ok(serde_json::json!(it.begin(step, rewind).await?).to_string()) })
    }

    fn write(&self, attempt: &str, plan: &Plan, rank: usize, buffers: Vec<Bound<'_, PyAny>>) -> PyResult<Call> {
        let attempt: Attempt = parse(attempt)?;
        let sources = buffers.iter().map(Exported::readable).collect::<PyResult<Vec<_>>>()?;
        let (layout, sources) = (Arc::clone(&plan.layout), Vec::from_iter(plan.own.iter().cloned().zip(sources)));
        self.call(|it| async move { it.write(attempt, &layout, rank, &sources).await })
    }

    #[pyo3(signature = (attempt, plan, files = BTreeMap::new()))]
    fn commit(&self, attempt: &str, plan: &Plan, files: BTreeMap<String, PyBackedBytes>) -> PyResult<Call> {
        let files =
            Files::new(files.into_iter().map(|(name, bytes)| (name, bytes.to_vec()))).map_err(Exception::from)?;
        let (attempt, layout) = (parse(attempt)?, Arc::clone(&plan.layout));
        self.call(|it| async move { Ok(Version::from(it.commit_with_files(attempt, &layout, &files).await?)) })
    }

    fn abort(&self, attempt: &str) -> PyResult<Call> {
        let attempt = parse(attempt)?;
        self.call(|it| async move { it.abort(attempt).await })
    }

    fn activate(&self, version: &str) -> PyResult<Call> {
        let name = name(version)?;
        self.call(|it| async move { it.activate(kept(&it, name).await?).await })
    }

    fn tag(&self, version: &str, tag: String) -> PyResult<Call> {
        let name = name(version)?;
        self.call(|it| async move { it.tag(kept(&it, name).await?, &tag).await })
    }

    fn untag(&self, tag: String) -> PyResult<Call> {
        self.call(|it| async move { it.untag(&tag).await })
    }

    fn tags(&self) -> PyResult<Call> {
        let fields = |(tag, version)| (tag, Version::from(version));
        self.call(|it| async move { Ok(BTreeMap::<String, _>::from_iter(it.tags().await?.into_iter().map(fields))) })
    }

    /// What the handle follows instead of the current version, and whether that is a pin.
    fn follows(&self) -> PyResult<(Option<String>, bool)> {
        let follows = self.0.get()?.follows();
        Ok((follows.map(ToString::to_string), follows.and_then(VersionName::pinned_step).is_some()))
    }

    fn versions(&self) -> PyResult<Call> {
        self.call(|it| async move { Ok(Vec::from_iter(it.versions().await?.into_iter().map(Version::from))) })
    }

    fn watch(&self, after: Option<&str>, timeout: f64) -> PyResult<Call> {
        let (after, timeout) = (after.map(name).transpose()?, span("timeout", timeout)?);
        self.call(|it| async move { Ok(Version::from(it.watch(reached(&it, after).await?, timeout).await?)) })
    }

    fn wait(&self, after: Option<&str>, timeout: f64) -> PyResult<Call> {
        let (after, timeout) = (after.map(name).transpose()?, span("timeout", timeout)?);
        self.call(|it| async move { it.wait(reached(&it, after).await?, timeout).await.map(Hold::new) })
    }

    fn open(&self, version: &str) -> PyResult<Call> {
        let name = name(version)?;
        self.call(|it| async move { it.open(kept(&it, name).await?).await.map(Hold::new) })
    }

    fn report(&self, server: String) -> PyResult<Call> {
        self.call(|it| async move { Ok(Reporter(ProcessLocal::new(Mutex::new(Some(it.report(&server).await?))))) })
    }

    /// The name, version and error of each server, and what it follows.
    fn servers(&self) -> PyResult<Call> {
        let fields = |it: ServerInfo| {
            (it.name, it.version.map(|id| id.to_string()), it.error, it.follows.map(|name| name.to_string()))
        };
        self.call(|it| async move { Ok(Vec::from_iter(it.servers().await?.into_iter().map(fields))) })
    }

    fn wait_until_served(&self, version: Option<&str>, servers: usize, timeout: f64) -> PyResult<Call> {
        let (version, timeout) = (version.map(name).transpose()?, span("timeout", timeout)?);
        self.call(|it| async move { it.wait_until_served(reached(&it, version).await?, servers, timeout).await })
    }
}

/// The layout of all ranks' slices, and the slices of this one.
#[pyclass(frozen, module = "quarry_store._native")]
pub(crate) struct Plan {
    layout: Arc<weights::Layout>,
    own: Vec<Slice>,
}

#[pymethods]
impl Plan {
    #[new]
    fn new(py: Python<'_>, ranks: Vec<String>, rank: usize) -> PyResult<Self> {
        let plan = || {
            let mut ranks = ranks.iter().map(|slices| parse(slices)).collect::<Result<Vec<Vec<Slice>>, _>>()?;
            Ok::<_, Exception>(Self { layout: Arc::new(weights::Layout::plan(&ranks)?), own: ranks.swap_remove(rank) })
        };
        Ok(py.detach(plan)?)
    }
}

type PartFields = (usize, Vec<(usize, usize)>);

/// A held version, until it is released.
#[pyclass(frozen, module = "quarry_store._native")]
pub(crate) struct Hold(ProcessLocal<Mutex<Option<Arc<weights::HeldVersion>>>>);

impl Hold {
    fn new(held: weights::HeldVersion) -> Self {
        Self(ProcessLocal::new(Mutex::new(Some(Arc::new(held)))))
    }

    fn held(&self) -> Result<Arc<weights::HeldVersion>, Exception> {
        self.0.get()?.lock().clone().ok_or_else(|| Exception::new(Kind::Closed, "the version was released"))
    }
}

#[pymethods]
impl Hold {
    fn version(&self) -> PyResult<Version> {
        Ok(Version::from(*self.held()?.info()))
    }

    /// The name, type and shape of each tensor.
    fn tensors(&self) -> PyResult<Vec<(String, String, Vec<usize>)>> {
        Ok(self.held()?.tensors().iter().cloned().map(|it| (it.name, it.dtype, it.shape)).collect())
    }

    fn file_names(&self) -> PyResult<Vec<String>> {
        Ok(self.held()?.file_names().map(str::to_owned).collect())
    }

    fn files(&self) -> PyResult<Call> {
        let held = self.held()?;
        let owned = |files: Files| BTreeMap::from_iter(files.iter().map(|(name, it)| (name.to_owned(), it.to_vec())));
        Call::new(None, async move { Ok(owned(held.files().await?)) }.boxed())
    }

    /// Batches of parts of the slices. A part is the index of its slice, and its ends in each dimension of the tensor.
    fn batches(&self, py: Python<'_>, slices: &str, bytes_max: usize) -> PyResult<Vec<Vec<PartFields>>> {
        let held = self.held()?;
        let cut = || Ok::<_, Exception>(held.batches(&parse::<Vec<Slice>>(slices)?, bytes_max)?);
        let fields = |part: Part| (part.place, part.slice.ranges().map(|range| (range.start, range.end)).collect());
        Ok(py.detach(cut)?.into_iter().map(|batch| batch.into_iter().map(fields).collect()).collect())
    }

    fn read_into(&self, slices: &str, buffers: Vec<Bound<'_, PyAny>>) -> PyResult<Call> {
        let held = self.held()?;
        let targets = buffers.iter().map(Exported::writable).collect::<PyResult<Vec<_>>>()?;
        check_disjoint(&targets)?;
        let mut targets = Vec::from_iter(parse::<Vec<Slice>>(slices)?.into_iter().zip(targets));
        Call::new(None, async move { Ok(held.read_into(&mut targets).await?) }.boxed())
    }

    fn release(&self) {
        if let Ok(held) = self.0.get() {
            held.lock().take();
        }
    }
}

/// A server's entry in the list of servers, until it is closed.
#[pyclass(frozen, module = "quarry_store._native")]
pub(crate) struct Reporter(ProcessLocal<Mutex<Option<weights::Reporter>>>);

#[pymethods]
impl Reporter {
    fn set(&self, version: Option<&str>, error: &str, refused: Option<&str>) -> PyResult<()> {
        if let Some(reporter) = &*self.0.get()?.lock() {
            let version = version.map(id).transpose()?;
            match refused {
                Some(refused) => reporter.refuse(version, id(refused)?, error),
                None => reporter.set(version, error),
            }
        }
        Ok(())
    }

    fn close(&self) {
        if let Ok(reporter) = self.0.get() {
            reporter.lock().take();
        }
    }
}

/// The fields of `quarry_store.Version`, as a dictionary.
#[derive(IntoPyObject)]
struct Version {
    id: String,
    step: u64,
    size: u64,
}

impl From<VersionInfo> for Version {
    fn from(info: VersionInfo) -> Self {
        Self { id: info.id.to_string(), step: info.id.step(), size: info.bytes }
    }
}

fn id(text: &str) -> Result<VersionId, Exception> {
    Ok(text.parse().map_err(WeightsError::from)?)
}

fn name(text: &str) -> Result<VersionName, Exception> {
    Ok(text.parse().map_err(WeightsError::from)?)
}

async fn kept(weights: &weights::Weights, name: VersionName) -> Result<VersionId, WeightsError> {
    match name {
        VersionName::Id(id) => Ok(id),
        name => Ok(weights.find(&name).await?.id),
    }
}

/// The version from which a wait counts. Like an ID, its step may be retired.
async fn reached(weights: &weights::Weights, name: Option<VersionName>) -> Result<Option<VersionId>, WeightsError> {
    let Some(name) = name else { return Ok(None) };
    match kept(weights, name).await {
        Err(WeightsError::UnknownName { name: VersionName::Step(step), .. })
            if weights.versions().await?.last().is_some_and(|current| current.id.step > step) =>
        {
            Ok(Some(VersionId { step, random: 0 }))
        }
        id => id.map(Some),
    }
}

fn parse<T: DeserializeOwned>(json: &str) -> Result<T, Exception> {
    serde_json::from_str(json).map_err(Exception::invalid)
}
