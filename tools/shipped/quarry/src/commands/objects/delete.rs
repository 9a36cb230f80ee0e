//! Deletes objects for `rm`, `mv` and `sync --delete`.
//!
//! An object without an upload state exists only in the origin, and may be another program's. It is deleted only with
//! `--include-origin-only`. `Removal` orders the deletes so that a marker goes before the objects that it names.

use crate::{
    cli::RmArgs,
    commands::{
        objects::{
            listing::{Listing, left_out_failure},
            markers::{Left, Removal},
            metadata::{Row, report},
            watches::{Watches, judge_wait, upload_wait},
        },
        values::{close, remove::Scope, tally::missing},
    },
};
use futures::{StreamExt as _, stream};
use quarry_client::{Client, Deletion, Key, ObjectError, ObjectOptions, ObjectStat, Objects, rules::REMOVAL_TIMEOUT};
use quarry_tools_common::exit::{Code, Failure, Format};
use serde_json::json;
use std::{collections::BTreeMap, time::Duration};
use tokio::time::timeout;

/// The most deletes at once: two batches.
pub(super) const DELETES_MAX: usize = 2 * quarry_wire::object::OBJECTS_PER_CALL_MAX;
const PENDING: &str = "pending";
const STAT_TIMEOUT: Duration = Duration::from_secs(3);

/// How a command deletes.
#[derive(Clone, Copy)]
pub(super) struct Deleter {
    pub(super) dry_run: bool,
    pub(super) include_origin_only: bool,
    pub(super) cluster_only: bool,
}

impl Deleter {
    /// Deletes an object that a listing or a stat has found. One that is gone by now counts as deleted.
    pub(super) async fn delete_found(self, objects: &Objects, stat: &ObjectStat) -> Row {
        self.delete_with(objects, stat, self.options()).await
    }

    /// Like [`Self::delete_found`], but fails if the key has another object by now.
    pub(super) async fn delete_unchanged(self, objects: &Objects, stat: &ObjectStat) -> Row {
        self.delete_with(objects, stat, self.options().if_unchanged(stat)).await
    }

    async fn delete_with(self, objects: &Objects, stat: &ObjectStat, options: ObjectOptions) -> Row {
        if stat.state.is_none() && !self.include_origin_only {
            return Err(ObjectError::OnlyInOrigin { key: stat.key.clone() }.into());
        }
        let key = stat.key.clone();
        if self.dry_run {
            return Ok((json!({ "deletion": "dry_run", "bytes": stat.length }), "would be deleted".to_owned()));
        }
        let deletion = objects.with_options(options).delete(&key).await?;
        if deletion == Deletion::Done && is_only_in_origin(objects, key.as_ref()).await {
            let why = "it is deleted in the cluster, but the origin has another object of this name";
            return Err(Failure::from(ObjectError::OnlyInOrigin { key }).about(|_| why.to_owned()));
        }
        Ok(describe(deletion))
    }

    async fn delete_named(self, objects: &Objects, key: &Key, name: &str) -> Row {
        if self.dry_run {
            return self
                .delete_found(objects, &objects.stat(key.as_bytes()).await?.ok_or_else(|| missing(name))?)
                .await;
        }
        match objects.with_options(self.options()).delete(key.as_bytes()).await? {
            Deletion::NotFound => Err(missing(name)),
            Deletion::Done if is_only_in_origin(objects, key.as_bytes()).await => {
                let text = "deleted; another program's object of this name stays in the origin";
                Ok((json!({ "deletion": "done", "foreign_object_stays": true }), text.to_owned()))
            }
            deletion => Ok(describe(deletion)),
        }
    }

    /// What a delete with this result has left.
    pub(super) fn left(self, row: &Row) -> Left {
        match row {
            Ok((fields, _)) if fields["deletion"] == PENDING && !self.cluster_only => Left::InOrigin,
            Ok(_) => Left::Nothing,
            Err(failure) if failure.code == Code::NotFound => Left::Nothing,
            Err(_) => Left::All,
        }
    }

    fn options(self) -> ObjectOptions {
        ObjectOptions::new().include_origin_only(self.include_origin_only).cluster_only(self.cluster_only)
    }
}

fn describe(deletion: Deletion) -> (serde_json::Value, String) {
    let (deletion, text) = match deletion {
        Deletion::Done | Deletion::NotFound => ("done", "deleted"),
        Deletion::Pending => (PENDING, "deleted; the cluster is still removing it from the origin"),
    };
    (json!({ "deletion": deletion }), text.to_owned())
}

/// Whether only the origin has `key`. A delete has succeeded even if this call fails, so its timeout is short.
async fn is_only_in_origin(objects: &Objects, key: &[u8]) -> bool {
    matches!(timeout(STAT_TIMEOUT, objects.stat(key)).await, Ok(Ok(Some(stat))) if stat.state.is_none())
}

/// Deletes the `named` keys, or the objects in `scopes`.
pub(crate) async fn rm(
    (client, objects): (Client, Objects),
    args: &RmArgs,
    named: Vec<Key>,
    scopes: &[Scope],
    format: Format,
) -> Result<(), Failure> {
    let objects = objects.with_options(ObjectOptions::new().cluster_only(args.cluster_only));
    let deleter = Deleter {
        dry_run: args.dry_run,
        include_origin_only: args.include_origin_only,
        cluster_only: args.cluster_only,
    };
    let mut found = Found::new();
    for scope in scopes {
        let listed = list(&objects, scope, args.cluster_only).await;
        found.append(&mut listed.map_err(|failure| failure.about(|why| format!("nothing is deleted: {why}")))?);
    }
    let keys = if args.recursive { found.keys().cloned().collect() } else { named };
    let paths = keys.iter().map(|key| String::from_utf8_lossy(key.as_bytes()).into_owned()).collect();
    let removal = Removal::plan(paths, |index| Some((&objects, found.get(&keys[index])?.as_ref().ok()?))).await;
    let removal = removal.map_err(|failure| failure.about(|why| format!("nothing is deleted: {why}")))?;
    let delete = async |key: &Key| {
        let name = args.form.text(key);
        let (fields, text) = match found.get(key) {
            Some(stat) => deleter.delete_found(&objects, stat.as_ref().map_err(Failure::clone)?).await?,
            None => deleter.delete_named(&objects, key, &name).await?,
        };
        Ok((fields, format!("{name}: {text}")))
    };
    if args.recursive && !args.dry_run && !args.cluster_only {
        let waited = await_uploads(&objects, args, scopes, &found, format).await;
        waited.map_err(|failure| failure.about(|why| format!("nothing is deleted: {why}")))?;
    }
    let mut watches = Watches::default();
    if !args.dry_run {
        watches = Watches::begin(found.values().flatten().map(|stat| (&objects, &stat.key))).await;
    }
    let order = removal.order();
    let ordered: Vec<Key> = order.iter().map(|index| keys[*index].clone()).collect();
    let rows = stream::iter(order).map(|index| removal.run(index, delete(&keys[index]), |row| deleter.left(row)));
    let result = report(&args.form, &ordered, rows.buffered(DELETES_MAX), format).await;
    watches.warn_after_removal(format).await;
    let result = if result.is_ok() && !args.dry_run { delete_folders(&objects, scopes).await } else { result };
    close(client).await;
    result
}

/// Waits for the uploads that may replace the `found` objects in the origin.
async fn await_uploads(
    objects: &Objects,
    args: &RmArgs,
    scopes: &[Scope],
    found: &Found,
    format: Format,
) -> Result<(), Failure> {
    let wait = upload_wait(objects, REMOVAL_TIMEOUT, args.no_wait, format);
    let deleted = found.values().flatten().filter(|stat| stat.state.is_some() || args.include_origin_only);
    let keys: Vec<String> = deleted.map(|stat| stat.key.to_string()).collect();
    let targets: Vec<String> = scopes.iter().map(|scope| String::from_utf8_lossy(&scope.folder).into_owned()).collect();

    let waited = tokio::try_join!(wait.for_successors(&keys), wait.before_removal(&targets, &keys));
    judge_wait(waited.map(drop), args.no_wait, format)
}

/// Removes what S3 tools have put to mark the emptied folders.
async fn delete_folders(objects: &Objects, scopes: &[Scope]) -> Result<(), Failure> {
    for scope in scopes.iter().filter(|scope| scope.has_room()) {
        objects.delete_folders(&scope.folder).await?;
    }
    Ok(())
}

/// Each object, or why it cannot be deleted.
type Found = BTreeMap<Key, Result<ObjectStat, Failure>>;

/// Fails unless the listing is complete.
async fn list(objects: &Objects, scope: &Scope, cluster_only: bool) -> Result<Found, Failure> {
    let mut found = Found::new();
    let mut listing = Listing::new(objects, &scope.folder, None, cluster_only);
    while scope.has_room()
        && let Some(page) = listing.next(usize::MAX).await?
    {
        found.extend(page.entries.into_iter().map(|stat| (stat.key.clone().into(), Ok(stat))));
        for left_out in &page.left_out {
            let name = &left_out.name[..left_out.name.floor_char_boundary(quarry_wire::limits::KEY_BYTES_MAX)];
            found.insert(Key::new(name).unwrap_or_else(|_| scope.name()), Err(left_out_failure(left_out)));
        }
    }
    listing.origin_failure.map_or(Ok(()), Err)?;
    if let Some(key) = &scope.key {
        found.extend(objects.stat(key.as_bytes()).await?.map(|stat| (key.clone(), Ok(stat))));
    }
    // An empty folder of an S3 tool is no missing name.
    let folders = objects.with_folders(true).with_options(ObjectOptions::new().cluster_only(true));
    if found.is_empty() && (!scope.has_room() || folders.list(&scope.folder, None, 1).await?.entries.is_empty()) {
        found.insert(scope.name(), Err(Failure::new(Code::NotFound, "there is no such object or folder")));
    }
    Ok(found)
}
