//! Turns the names of an engine's blocks into keys, in the format that the setting `key_format` selects.

use crate::{arguments::with_key_bytes, failure::Exception};
use pyo3::prelude::*;
use quarry_client::blocks::{self, Group, KeyPrefix};

/// A name that is already hashed, with the group of its block.
#[pyclass(frozen, module = "quarry_store._native")]
pub(crate) struct BlockKey {
    key: blocks::BlockKey,
    group: Option<Group>,
}

/// The keys of one job, and the group of all its blocks.
pub(crate) struct JobKeys {
    pub(crate) keys: Vec<blocks::BlockKey>,
    pub(crate) group: Option<Group>,
}

#[derive(Clone, Copy)]
pub(crate) enum KeyFormat {
    /// Format 1: a key is the hash of a name.
    Plain,
    /// Format 2: a key also contains its group, which is `unnamed` unless the caller names one.
    InGroup { unnamed: Group },
}

impl KeyFormat {
    pub(crate) fn new(is_in_group: bool) -> Self {
        if is_in_group { Self::InGroup { unnamed: Group::new("") } } else { Self::Plain }
    }

    /// The key of `prefix` followed by each name.
    pub(crate) fn hash(
        self,
        prefix: &Bound<'_, PyAny>,
        names: &[Bound<'_, PyAny>],
        group: Option<GroupName>,
    ) -> PyResult<Vec<BlockKey>> {
        let named = group.map(|it| it.0);
        let in_key = match self {
            Self::Plain => None,
            Self::InGroup { unnamed } => Some(named.unwrap_or(unnamed)),
        };
        let prefix = with_key_bytes(prefix, |bytes| KeyPrefix::new(bytes, in_key))?;
        let group = named.or(in_key);
        names.iter().map(|name| with_key_bytes(name, |bytes| BlockKey { key: prefix.key(bytes), group })).collect()
    }

    /// The keys of an unlock or a touch, which may be of several groups.
    pub(crate) fn keys(self, keys: &[Bound<'_, PyAny>]) -> PyResult<Vec<blocks::BlockKey>> {
        keys.iter().map(|key| Ok(self.key(key)?.key)).collect()
    }

    /// The keys of a lookup, load or store. Their group is the one that the job names, or else their own.
    pub(crate) fn job(self, keys: &[Bound<'_, PyAny>], group: Option<GroupName>) -> PyResult<JobKeys> {
        let named = group.map(|it| it.0);
        let mut job = JobKeys { keys: Vec::with_capacity(keys.len()), group: named };
        for key in keys {
            let BlockKey { key, group } = self.key(key)?;
            if job.keys.is_empty() {
                job.group = named.or(group);
            }
            if group.or(named) != job.group {
                let why = "a job and all its keys must have the same group: make the keys with keys(..., group=)";
                return Err(Exception::invalid(why).into());
            }
            job.keys.push(key);
        }
        Ok(job)
    }

    /// A name's key never depends on its job's group, because the unlock names no group and must find the same key.
    fn key(self, key_or_name: &Bound<'_, PyAny>) -> PyResult<BlockKey> {
        if let Ok(hashed) = key_or_name.cast_exact::<BlockKey>() {
            let BlockKey { key, group } = hashed.get();
            return Ok(BlockKey { key: key.clone(), group: *group });
        }
        with_key_bytes(key_or_name, |name| match self {
            Self::Plain => BlockKey { key: blocks::BlockKey::new(name), group: None },
            Self::InGroup { unnamed } => {
                BlockKey { key: blocks::BlockKey::in_group(unnamed, name), group: Some(unnamed) }
            }
        })
    }
}

pub(crate) struct GroupName(pub(crate) Group);

impl FromPyObject<'_, '_> for GroupName {
    type Error = PyErr;

    fn extract(name: Borrowed<'_, '_, PyAny>) -> PyResult<Self> {
        with_key_bytes(&name, |bytes| Self(Group::new(bytes)))
    }
}
