//! The native class through which Python manages the checkpoints of a training run. It wraps the client's `Run`.

use super::Objects;
use crate::{
    arguments::seconds,
    call::Call,
    failure::{Exception, Item, items},
    process::ProcessLocal,
};
use futures::FutureExt as _;
use pyo3::prelude::*;
use quarry_client::{Checkpoint, Pruned, Pruning, Removal, Retention};
use std::time::Duration;

#[pyclass(frozen, module = "quarry_store._native")]
pub(crate) struct Run(ProcessLocal<quarry_client::Run>);

#[pymethods]
impl Run {
    #[new]
    fn new(objects: &Bound<'_, Objects>, prefix: &str) -> PyResult<Self> {
        let run = quarry_client::Run::new(objects.get().handle.get()?.clone(), prefix).map_err(Exception::from)?;
        Ok(Self(ProcessLocal::new(run)))
    }

    fn key(&self, step: u64) -> String {
        self.0.inherited().key(step)
    }

    /// The checkpoint, the warnings, and why a trainer must not start over.
    fn resume(&self) -> PyResult<Call> {
        let run = self.0.get()?.clone();
        let resume = async move {
            let resume = run.resume().await?;
            let warnings = resume.warnings();
            let refusal = resume.refusal();
            Ok((resume.checkpoint.map(Fields::from), warnings, refusal))
        };
        Call::new(None, resume.boxed())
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

    fn persist(&self, step: u64, timeout: f64) -> PyResult<Call> {
        let run = self.0.get()?.clone();
        let timeout = span("timeout", timeout)?;
        Call::new(None, async move { Ok(Fields::from(run.persist(step, timeout).await?)) }.boxed())
    }

    fn keep_last(&self, count: usize, every: Option<u64>, grace: Option<f64>, dry_run: bool) -> PyResult<Call> {
        let run = self.0.get()?.clone();
        let grace = grace.map(|grace| span("grace", grace)).transpose()?;
        let retention = grace.into_iter().fold(Retention::last(count).dry_run(dry_run), Retention::grace);
        let retention = every.into_iter().fold(retention, Retention::keep_every);
        Call::new(None, async move { Ok(report(run.prune(retention).await?)) }.boxed())
    }

    fn delete(&self, step: u64, dry_run: bool) -> PyResult<Call> {
        let run = self.0.get()?.clone();
        let removal = Removal::new().dry_run(dry_run);
        Call::new(None, async move { Ok(report(run.delete(step, removal).await?)) }.boxed())
    }

    fn rewind(&self, step: u64, dry_run: bool) -> PyResult<Call> {
        let run = self.0.get()?.clone();
        Call::new(None, async move { Ok(report(run.rewind(step, Removal::new().dry_run(dry_run)).await?)) }.boxed())
    }
}

/// The checkpoints, for each what became of it and why, and the warnings.
type Report = (Vec<Fields>, Vec<Item<(&'static str, String)>>, Vec<String>);

fn report(pruned: Vec<Pruned>) -> Report {
    let warnings = pruned.iter().filter_map(|it| it.warning.clone()).collect();
    let (checkpoints, results): (Vec<_>, Vec<_>) =
        pruned.into_iter().map(|it| (Fields::from(it.checkpoint), it.result)).unzip();
    (checkpoints, items(results, |it: Pruning| (it.name(), it.why().to_owned())), warnings)
}

/// Like [`seconds`], but allows zero.
pub(crate) fn span(name: &str, value: f64) -> Result<Duration, Exception> {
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
