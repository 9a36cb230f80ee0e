//! Turns the names of an engine's blocks into keys.

use crate::{arguments::with_key_bytes, failure::Exception};
use pyo3::prelude::*;
use quarry_client::blocks::{self, Group, KeyPrefix};

/// A name that is already hashed, with its own group if it has one.
#[pyclass(frozen, module = "quarry_store._native")]
pub(crate) struct BlockKey {
    key: blocks::BlockKey,
    group: Option<Group>,
}

/// The keys of one job, and the group that it names.
pub(crate) struct JobKeys {
    pub(crate) keys: Vec<blocks::BlockKey>,
    pub(crate) group: Option<Group>,
}

/// The key of `prefix` followed by each name.
pub(crate) fn hash(
    prefix: &Bound<'_, PyAny>,
    names: &[Bound<'_, PyAny>],
    group: Option<GroupName>,
) -> PyResult<Vec<BlockKey>> {
    let group = group.map(|it| it.0);
    let prefix = with_key_bytes(prefix, |bytes| KeyPrefix::new(bytes, group))?;
    names.iter().map(|name| with_key_bytes(name, |bytes| BlockKey { key: prefix.key(bytes), group })).collect()
}

/// The keys of an unlock or a touch, which may be of several groups.
pub(crate) fn of_any_group(keys: &[Bound<'_, PyAny>]) -> PyResult<Vec<blocks::BlockKey>> {
    keys.iter().map(|it| Ok(key(it)?.key)).collect()
}

/// The keys of a lookup, load or store. They must agree with each other and with the job's `group`.
pub(crate) fn of_job(keys: &[Bound<'_, PyAny>], group: Option<GroupName>) -> PyResult<JobKeys> {
    let mut job = JobKeys { keys: Vec::with_capacity(keys.len()), group: group.map(|it| it.0) };
    let mut common = job.group;
    for key_or_name in keys {
        let BlockKey { key, group } = key(key_or_name)?;
        let group = group.or(job.group).unwrap_or_default();
        if *common.get_or_insert(group) != group {
            let why = "a job and all its keys must have the same group: use one job per group";
            return Err(Exception::invalid(why).into());
        }
        job.keys.push(key);
    }
    Ok(job)
}

fn key(key_or_name: &Bound<'_, PyAny>) -> PyResult<BlockKey> {
    if let Ok(hashed) = key_or_name.cast_exact::<BlockKey>() {
        let BlockKey { key, group } = hashed.get();
        return Ok(BlockKey { key: key.clone(), group: *group });
    }
    with_key_bytes(key_or_name, |name| BlockKey { key: blocks::BlockKey::new(name), group: None })
}

pub(crate) struct GroupName(pub(crate) Group);

impl FromPyObject<'_, '_> for GroupName {
    type Error = PyErr;

    fn extract(name: Borrowed<'_, '_, PyAny>) -> PyResult<Self> {
        with_key_bytes(&name, |bytes| Self(Group::new(bytes)))
    }
}
