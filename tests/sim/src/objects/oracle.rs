//! The true history of every object, from the shards' entries and the origin's changes.
//!
//! | invariant | meaning |
//! | --- | --- |
//! | *Create once* | a life ends only if it is deleted, overwritten or vanishes; the origin stores a version only with its bytes |
//! | *Deleted stays deleted* | once its record is gone, the origin never holds a version; no later read returns it |
//! | *Overwritten stays overwritten* | the origin never gets a version after a later one; no later read returns it |
//! | *Only deleted objects are removed* | Quarry removes neither a stranger's object nor a live one |
//! | *States are true* | `uploaded` and `conflict` follow what the origin held |
//! | *Pages are pinned* | an object keeps its pages until the origin has it, its hold ends with no upload due, or it is deleted |

use super::{OBJECTS, origin::Blob};
use quarry_meta_state::{
    Shard,
    shard::{
        ShardCommand,
        durable::DurableCommand,
        objects::{Manifest, ObjectCommand, ObjectId},
    },
};
use quarry_raft::sim;
use quarry_wire::{
    object::{ObjectKey, UploadState},
    units::LogTime,
    version::Version,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// `Err` describes a violation.
pub(crate) type Verdict = Result<(), String>;

fn require(holds: bool, violation: impl FnOnce() -> String) -> Verdict {
    if holds { Ok(()) } else { Err(violation()) }
}

/// One published version.
struct Life {
    key: ObjectKey,
    /// Its place in the order of the publishes.
    number: usize,
    hold_end: Option<LogTime>,
    /// Whether the origin has ever held it.
    landed: bool,
    /// Whether the origin has held the stranger's object under its key since its publish.
    contested: bool,
    /// When it was deleted or overwritten.
    deleted_at: Option<Duration>,
    /// Whether its record is gone, and those that inherited from it.
    ended: bool,
}

#[derive(Default)]
pub(crate) struct Oracle {
    lives: BTreeMap<Version, Life>,
    /// The version of each object in the origin; `None` for the stranger's.
    stored: BTreeMap<ObjectKey, Option<Version>>,
}

impl Oracle {
    pub(super) fn created(&mut self, key: &ObjectKey, blob: &Blob) -> Verdict {
        let version = blob.uploaded_as.map(|(version, _)| version);
        self.stored.insert(key.clone(), version);
        for (own, life) in self.lives.iter_mut().filter(|(_, life)| life.key == *key) {
            life.landed |= version == Some(*own);
            life.contested |= version.is_none();
        }
        let Some((version, checksum)) = blob.uploaded_as else { return Ok(()) };
        require(blob.bytes == checksum, || format!("Create once: {key} has the bytes of another life: {blob:?}"))?;
        require(!self.lives[&version].ended, || format!("Deleted stays deleted: {key} is back as {version}"))?;
        let is_later = |life: &Life| life.key == *key && life.landed && life.number > self.lives[&version].number;
        require(!self.lives.values().any(is_later), || {
            format!("Overwritten stays overwritten: {key} is {version} again")
        })
    }

    pub(super) fn removed(&mut self, key: &ObjectKey, blob: &Blob, by_quarry: bool) -> Verdict {
        self.stored.remove(key);
        let is_deleted = blob.uploaded_as.is_some_and(|(version, _)| self.lives[&version].deleted_at.is_some());
        require(is_deleted || !by_quarry, || format!("Only deleted objects are removed: {key} was {blob:?}"))
    }

    /// Checks a read that `began` at that time and returned `version`.
    pub(super) fn read(&self, version: Version, began: Duration) -> Verdict {
        let Life { key, deleted_at, .. } = &self.lives[&version];
        require(deleted_at.is_none_or(|at| at >= began), || {
            format!("Deleted stays deleted: a read of {key} at {began:?} returns {version}, deleted at {deleted_at:?}")
        })
    }

    /// Checks an entry when the first replica applies it. Returns the events that it caused, or violations.
    pub(crate) fn check_entry(
        &mut self,
        before: &Shard,
        commands: &[ShardCommand],
        after: &Shard,
    ) -> Vec<Result<&'static str, String>> {
        let mut findings = Vec::new();
        let deleted: BTreeSet<&ObjectKey> = commands.iter().flat_map(deleted_keys).collect();
        let vanished: BTreeSet<&ObjectId> = commands.iter().filter_map(vanished_object).collect();
        for replaced in before.due_uploads(OBJECTS).filter(|it| before.object_version(&it.id).is_none()) {
            if after.upload_record(&replaced.id).is_none() && self.life(&replaced.id).landed {
                findings.push(Ok("replaced upload finished"));
            }
        }
        for old in before.list_objects(OBJECTS, b"", None) {
            let new = after.object_version(&old.id);
            let is_published = |command| published_key(command) == Some(&old.id.key);
            if new.is_none() && after.object(OBJECTS, &old.id.key).is_some() && commands.iter().any(is_published) {
                if let Some(life) = self.lives.get_mut(&old.id.version) {
                    life.deleted_at.get_or_insert_with(sim::now);
                }
                findings.push(Ok(if old.manifest.is_some() { "overwritten" } else { "tombstone taken over" }));
                continue;
            }
            let has_vanished = vanished.contains(&old.id) && old.state() == Some(UploadState::Uploaded);
            if has_vanished && new.is_some_and(|new| new.wants_upload()) {
                findings.push(Ok("vanished with pages"));
            }
            if has_vanished && new.is_none() && !old.has_pages() {
                self.life(&old.id).deleted_at = Some(sim::now());
                findings.push(Ok("vanished without pages"));
            } else if let Some(manifest) = &old.manifest
                && new.is_none_or(|new| new.manifest.is_none())
            {
                let verdict = self.delete(&old.id, manifest, deleted.contains(&old.id.key), after.log_time());
                findings.push(verdict.map(|()| "deleted"));
            }
            if new.is_none() {
                findings.push(
                    self.end(&old.id).map(|()| if old.manifest.is_none() { "tombstone ended" } else { "removed" }),
                );
            }
        }
        // One entry can publish a version and replace it, so that no listing ever has it.
        for replaced in after.due_uploads(OBJECTS).filter(|it| after.object_version(&it.id).is_none()) {
            let manifest = replaced.manifest.as_ref().expect("an upload has a manifest");
            self.begin(&replaced.id, manifest).deleted_at.get_or_insert_with(sim::now);
        }
        for new in after.list_objects(OBJECTS, b"", None) {
            let Some(manifest) = &new.manifest else { continue };
            let old = before.object_version(&new.id).and_then(|old| old.manifest.as_ref());
            let life = self.begin(&new.id, manifest);
            if old.is_none_or(|old| old.state != manifest.state) {
                let is_true = (life.landed || manifest.state != UploadState::Uploaded)
                    && (life.contested || manifest.state != UploadState::Conflict);
                let verdict = require(is_true, || format!("States are true: {:?} is not {}", new.id, manifest.state));
                findings.push(verdict.map(|()| manifest.state.name()));
            }
            if old.is_some_and(|old| old.has_pages) && !manifest.has_pages {
                let was_due = old.is_some_and(|old| {
                    matches!(old.state, UploadState::Pending | UploadState::Uploading | UploadState::Failed)
                });
                let has_lapsed = was_due && manifest.state == UploadState::Expired;
                let may_go = life.landed || !has_lapsed && life.hold_end.is_some_and(|end| end <= after.log_time());
                let verdict = require(may_go, || format!("Pages are pinned: {:?} has lost its pages", new.id));
                findings.push(verdict.map(|()| "pages freed"));
            }
        }
        findings
    }

    /// The life of a published version, which begins when the oracle first sees it.
    fn begin(&mut self, id: &ObjectId, manifest: &Manifest) -> &mut Life {
        let number = self.lives.len();
        self.lives.entry(id.version).or_insert_with(|| Life {
            key: id.key.clone(),
            number,
            hold_end: manifest.hold_end,
            landed: false,
            contested: self.stored.get(&id.key) == Some(&None),
            deleted_at: None,
            ended: false,
        })
    }

    fn delete(&mut self, id: &ObjectId, manifest: &Manifest, was_requested: bool, now: LogTime) -> Verdict {
        self.life(id).deleted_at = Some(sim::now());
        let has_lapsed = manifest.state == UploadState::Never && manifest.hold_end.is_some_and(|end| end <= now);
        require(was_requested || has_lapsed, || format!("Create once: {id:?} is gone without a delete"))
    }

    fn end(&mut self, id: &ObjectId) -> Verdict {
        for life in self.lives.values_mut().filter(|life| life.key == id.key) {
            life.ended = true;
        }
        require(self.stored.get(&id.key).is_none_or(Option::is_none), || {
            format!("Deleted stays deleted: the record of {id:?} is gone, but the origin holds it or an earlier one")
        })
    }

    fn life(&mut self, id: &ObjectId) -> &mut Life {
        self.lives.get_mut(&id.version).expect("the oracle saw the publish")
    }
}

fn vanished_object(command: &ShardCommand) -> Option<&ObjectId> {
    let ShardCommand::Durable(DurableCommand::Object(command)) = command else { return None };
    if let ObjectCommand::Vanished { object, .. } = &**command { Some(object) } else { None }
}

fn published_key(command: &ShardCommand) -> Option<&ObjectKey> {
    let ShardCommand::Durable(DurableCommand::Object(command)) = command else { return None };
    if let ObjectCommand::Publish { object, .. } = &**command { Some(&object.key) } else { None }
}

fn deleted_keys(command: &ShardCommand) -> &[ObjectKey] {
    match command {
        ShardCommand::Durable(DurableCommand::Object(command)) => match &**command {
            ObjectCommand::Delete { keys, .. } => keys,
            _ => &[],
        },
        _ => &[],
    }
}
