//! The checkpoints of a training run.

use super::Objects;
use crate::{
    arguments::seconds,
    call::Call,
    failure::{Exception, items},
    process::ProcessLocal,
};
use futures::FutureExt as _;
use pyo3::prelude::*;
use quarry_client::{Checkpoint, Pruning, Retention};
use std::time::Duration;

#[pyclass(frozen, module = "quarry_store._native")]
pub(crate) struct Run(ProcessLocal<quarry_client::Run>);

#[pymethods]
impl Run {
    #[new]
    fn new(objects: &Bound<'_, Objects>, prefix: &str) -> PyResult<Self> {
        let run = quarry_client::Run::new(objects.get().0.get()?.clone(), prefix).map_err(Exception::from)?;
        Ok(Self(ProcessLocal::new(run)))
    }

    fn key(&self, step: u64) -> String {
        self.0.inherited().key(step)
    }

    fn latest(&self) -> PyResult<Call> {
        let run = self.0.get()?.clone();
        Call::new(None, async move { Ok(run.latest().await?.map(Fields::from)) }.boxed())
    }

    /// The checkpoints, and the origin's failure.
    fn steps(&self) -> PyResult<Call> {
        let run = self.0.get()?.clone();
        let steps = async move {
            let steps = run.steps().await?;
            let failure = steps.origin_failure.map(|error| error.to_string());
            Ok((Vec::from_iter(steps.checkpoints.into_iter().map(Fields::from)), failure))
        };
        Call::new(None, steps.boxed())
    }

    fn wait_for(&self, step: u64, timeout: f64) -> PyResult<Call> {
        let run = self.0.get()?.clone();
        let timeout = span("timeout", timeout)?;
        Call::new(None, async move { Ok(Fields::from(run.wait_for(step, timeout).await?)) }.boxed())
    }

    /// The checkpoints, and for each what became of it and why.
    fn keep_last(&self, count: usize, grace: Option<f64>, dry_run: bool) -> PyResult<Call> {
        let run = self.0.get()?.clone();
        let grace = grace.map(|grace| span("grace", grace)).transpose()?;
        let retention = grace.into_iter().fold(Retention::last(count).dry_run(dry_run), Retention::grace);
        let prune = async move {
            let (checkpoints, results): (Vec<_>, Vec<_>) =
                run.prune(retention).await?.into_iter().map(|it| (Fields::from(it.checkpoint), it.result)).unzip();
            Ok((checkpoints, items(results, |it: Pruning| (it.name(), it.why().to_owned()))))
        };
        Call::new(None, prune.boxed())
    }
}

/// Like [`seconds`], but allows zero.
fn span(name: &str, value: f64) -> Result<Duration, Exception> {
    if value == 0.0 { Ok(Duration::ZERO) } else { seconds(name, value) }
}

/// The fields of `quarry_store.Checkpoint`, as a dictionary.
#[derive(IntoPyObject)]
struct Fields {
    step: u64,
    key: String,
    state: &'static str,
    in_cluster: bool,
    in_origin: bool,
    size: u64,
    detail: String,
}

impl From<Checkpoint> for Fields {
    fn from(Checkpoint { step, key, state, in_cluster, in_origin, bytes, detail, .. }: Checkpoint) -> Self {
        Self { step, key, state: state.name(), in_cluster, in_origin, size: bytes, detail }
    }
}
