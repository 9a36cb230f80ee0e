//! `rm`: deletes keys, or all keys in folders. It lists all folders before it deletes anything.

use super::{
    DeadlineScope, Opened, close, in_namespace,
    tally::{Tally, error_field, missing},
};
use crate::{cli::RmArgs, commands::objects};
use quarry_client::{Key, Namespace, Version};
use quarry_tools_common::{
    exit::{Failure, Format},
    stdout::line,
};
use quarry_wire::limits::KEYS_PER_CALL_MAX;
use serde_json::json;
use std::collections::BTreeSet;

/// What one argument of `rm -r` covers.
#[derive(PartialEq, Eq, Debug)]
pub(crate) struct Scope {
    /// The argument as a key of its own, unless it is spelled as a folder.
    pub(crate) key: Option<Key>,
    /// Empty, or ends with a slash.
    pub(crate) folder: Vec<u8>,
}

impl Scope {
    fn of(argument: &[u8]) -> Result<Self, Failure> {
        match argument {
            // An unset variable in a script must not select everything.
            [] => Err(Failure::usage("the key is empty").hint("quarry://NAMESPACE/. is the whole namespace")),
            [b'.'] => Ok(Self { key: None, folder: Vec::new() }),
            [.., b'/'] => Ok(Self { key: None, folder: argument.to_vec() }),
            [.., b'/', b'.'] => Self::of(&argument[..argument.len() - 1]),
            _ => Ok(Self { key: Some(Key::new(argument).map_err(Failure::usage)?), folder: [argument, b"/"].concat() }),
        }
    }

    /// Whether the folder's name is short enough to be the prefix of a key.
    pub(crate) const fn has_room(&self) -> bool {
        self.folder.len() <= quarry_wire::limits::KEY_BYTES_MAX
    }

    /// The key to report as missing if the scope is empty.
    pub(crate) fn name(&self) -> Key {
        self.key.clone().or_else(|| Key::new(&self.folder).ok()).unwrap_or_else(|| Key::new(".").expect("it is a key"))
    }
}

pub(crate) async fn rm(args: RmArgs, format: Format) -> Result<(), Failure> {
    let (mut keys, scopes): (_, Vec<Scope>) = match args.recursive {
        true => (Vec::new(), args.keys.iter().map(|it| Scope::of(&args.form.bytes(it)?)).collect::<Result<_, _>>()?),
        false => (args.form.read_all(&args.keys)?, Vec::new()),
    };
    let deadline_scope = if args.recursive { DeadlineScope::Series } else { DeadlineScope::One };
    let (client, namespace) = match in_namespace(&args.namespace, deadline_scope).await? {
        Opened::Values(client, namespace) => (client, namespace),
        Opened::Objects(opened) => return objects::rm(opened, &args, keys, &scopes, format).await,
    };
    let mut absent = Vec::new();
    if args.recursive {
        let mut found = BTreeSet::new();
        for scope in &scopes {
            let mut own = keys_in(&namespace, scope).await?;
            if own.is_empty() {
                absent.push(scope.name());
            }
            found.append(&mut own);
        }
        keys.extend(found);
    }
    let mut tally = Tally::default();
    let mut report = |key: &Key, result: Result<Option<Version>, Failure>| {
        let name = args.form.text(key);
        let removed = result.and_then(|version| version.ok_or_else(|| missing(&name)));
        let (field, verb) = if args.dry_run { ("would_delete", "would delete") } else { ("deleted", "deleted") };
        let row = match (&removed, format) {
            (Ok(version), Format::Json) => args.form.json(key, json!({ field: version.to_string() })).to_string(),
            (Ok(version), Format::Text) => format!("{name}: {verb} {version}"),
            (Err(failure), Format::Json) => args.form.json(key, error_field(failure)).to_string(),
            (Err(failure), Format::Text) => format!("{name}: {failure}"),
        };
        tally.record(name, removed.map(drop));
        line(row)
    };
    for keys in keys.chunks(KEYS_PER_CALL_MAX) {
        let results: Vec<_> = if args.dry_run {
            namespace.stat_many(keys).await.into_iter().map(|stat| Ok(stat?.map(|stat| stat.version))).collect()
        } else {
            namespace.delete_many(keys).await.into_iter().map(|result| Ok(result?)).collect()
        };
        // A listed key that was evicted meanwhile is gone, as requested.
        let mut rows = keys.iter().zip(results).filter(|(_, result)| !(args.recursive && matches!(result, Ok(None))));
        rows.try_for_each(|(key, result)| report(key, result))?;
    }
    close(client).await;
    absent.iter().try_for_each(|key| report(key, Ok(None)))?;
    tally.end()
}

async fn keys_in(namespace: &Namespace, scope: &Scope) -> Result<BTreeSet<Key>, Failure> {
    let mut keys = BTreeSet::new();
    if let Some(key) = &scope.key {
        // Unlike `exists`, a listing also shows a durable value that is lost.
        let first = namespace.list(key.as_bytes(), None, 1).await?.entries;
        keys.extend(first.into_iter().map(|entry| entry.key).filter(|first| first == key));
    }
    if !scope.has_room() {
        return Ok(keys);
    }
    let mut after = None;
    loop {
        let page = namespace.list(&scope.folder, after.as_ref(), KEYS_PER_CALL_MAX).await?;
        keys.extend(page.entries.into_iter().map(|entry| entry.key));
        after = page.after;
        if after.is_none() {
            return Ok(keys);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scope_ends_at_a_slash_and_only_a_dot_is_everything() {
        for (argument, key, folder) in
            [("run/1", Some("run/1"), "run/1/"), ("run/", None, "run/"), ("run/.", None, "run/"), (".", None, "")]
        {
            let expected = Scope { key: key.map(|key| Key::new(key).unwrap()), folder: folder.into() };
            assert_eq!(Scope::of(argument.as_bytes()).unwrap(), expected);
        }
        assert!(Scope::of(b"").is_err());
    }
}
