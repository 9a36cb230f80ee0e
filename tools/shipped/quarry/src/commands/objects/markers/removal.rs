//! Deletes each marker before its parts, so that no reader finds a marker without them.
//!
//! A marker's *parts* are the objects on its list, and for a `.metadata` or Orbax's commit file also the files beside it.
//! `rm`, `mv` and `sync` run their deletes concurrently through [`Removal`], and identify each by its index.

use crate::commands::objects::{metadata::CALLS_MAX, printable};
use futures::{StreamExt as _, stream};
use quarry_client::{
    ObjectError, ObjectStat, Objects,
    rules::{MarkerPlan, PathIndex},
};
use quarry_tools_common::exit::{Code, Failure};
use tokio::sync::SetOnce;

/// What a delete has left of a file or object.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Left {
    Nothing,
    /// The cluster is still removing it from the origin.
    InOrigin,
    All,
}

/// The order of the deletes of one command.
pub(crate) struct Removal {
    pub(crate) plan: MarkerPlan,
    names: Vec<String>,
    results: Vec<SetOnce<Left>>,
}

impl Removal {
    pub(crate) fn new(plan: MarkerPlan, names: Vec<String>) -> Self {
        Self { plan, results: names.iter().map(|_| SetOnce::new()).collect(), names }
    }

    /// Plans to delete `paths`. `listed` returns the object of an index, if a listing has found it.
    pub(crate) async fn plan<'a>(
        paths: Vec<String>,
        listed: impl Fn(usize) -> Option<(&'a Objects, &'a ObjectStat)>,
    ) -> Result<Self, Failure> {
        let by_path = PathIndex::new(paths.iter().map(String::as_str));
        let has_list = |index| listed(index).is_some_and(|(_, stat)| stat.is_marker);
        let mut pairs = by_path.pairs(has_list);
        let markers =
            (0..paths.len()).filter(|index| has_list(*index)).filter_map(|index| Some((index, listed(index)?)));
        let read = async |(marker, (objects, stat)): (usize, (&Objects, &ObjectStat))| {
            (marker, objects.named_by(&stat.key).await)
        };
        let mut lists = stream::iter(markers).map(&read).buffered(CALLS_MAX);
        while let Some((marker, list)) = lists.next().await {
            let list = match list {
                Err(ObjectError::Deleted { .. }) => None,
                list => list?,
            };
            for (key, version) in list.unwrap_or_default() {
                let is_named = |part: &usize| listed(*part).is_some_and(|(_, stat)| stat.version == Some(version));
                pairs.extend(by_path.find(key.as_str()).filter(is_named).map(|part| (marker, part)));
            }
        }
        drop(lists);
        Ok(Self::new(MarkerPlan::new(pairs), paths))
    }

    /// The order in which the deletes must start.
    pub(crate) fn order(&self) -> Vec<usize> {
        self.plan.delete_rounds(self.names.len()).concat()
    }

    /// Runs `delete` once the markers of `index` are gone, or fails if one stays.
    pub(crate) async fn run<T>(
        &self,
        index: usize,
        delete: impl Future<Output = Result<T, Failure>>,
        left: impl FnOnce(&Result<T, Failure>) -> Left,
    ) -> Result<T, Failure> {
        let finish = |left| self.results[index].set(left).expect("a delete ends once");
        for marker in self.plan.markers(index) {
            let name = &self.names[*marker];
            let found = *self.results[*marker].wait().await;
            let (code, why) = match found {
                Left::Nothing => continue,
                Left::InOrigin => (Code::Unavailable, "is still being removed from the origin; repeat this later"),
                Left::All => (Code::Error, "is not deleted"),
            };
            finish(found);
            return Err(Failure::new(code, printable(&format!("it stays, because its marker {name} {why}"))));
        }
        let result = delete.await;
        finish(left(&result));
        result
    }
}
