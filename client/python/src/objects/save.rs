//! Exposes the steps of a save to `quarry_store._checkpoints.saves`, which runs them. `quarry_checkpoint::save` decides.

use super::rules::Found;
use crate::arguments::version;
use pyo3::prelude::*;
use quarry_checkpoint::save::{self, Action};
use std::collections::{BTreeMap, BTreeSet};

/// An action's name, and the names of the files that it applies to.
type Request = (&'static str, Vec<String>);

#[pyclass(module = "quarry_store._native")]
pub(crate) struct Save(save::Save);

#[pymethods]
impl Save {
    #[staticmethod]
    fn clear(leftovers: BTreeMap<String, Found>, replaced: Option<&str>) -> PyResult<(Self, Request)> {
        let (save, action) = save::Save::clear(&seen(leftovers)?, replaced.map(version).transpose()?);
        Ok((Self(save), request(action)))
    }

    #[staticmethod]
    fn commit(marker: String, parts: BTreeMap<String, Found>, may_replace: bool) -> PyResult<(Self, Request)> {
        let (save, action) = save::Save::commit(marker, seen(parts)?, may_replace);
        Ok((Self(save), request(action)))
    }

    fn step(&mut self, found: BTreeMap<String, Found>) -> PyResult<Request> {
        Ok(request(self.0.step(&seen(found)?)))
    }

    #[staticmethod]
    fn leftovers(names: Vec<String>, used: BTreeSet<String>) -> Vec<String> {
        save::leftovers(&names.into_iter().map(|name| (name, ())).collect(), |name| used.contains(name))
    }

    #[staticmethod]
    fn notice_for(name: &str) -> Option<String> {
        save::notice_for(name)
    }
}

fn seen(files: BTreeMap<String, Found>) -> PyResult<save::Found> {
    files.into_iter().map(|(name, found)| Ok((name, found.seen()?))).collect()
}

fn request(action: Action) -> Request {
    match action {
        Action::PutNotices(names) => ("put_notices", names),
        Action::PutMarker => ("put_marker", Vec::new()),
        Action::List(start) => ("list", vec![start]),
        Action::Stat(names) => ("stat", names),
        Action::WithdrawMarker => ("withdraw_marker", Vec::new()),
        Action::Succeed(names) => ("succeed", names),
        Action::Fail => ("fail", Vec::new()),
    }
}
