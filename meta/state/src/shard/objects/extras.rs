//! What state version 9 adds to sessions and records. Their own layouts are frozen, so snapshots store these apart.

use super::{
    NameList, ObjectId, ObjectRecord, Objects, Overwrite, multipart::Attempts, overwrite::Inherited, sessions::Session,
};
use quarry_wire::object::{Metadata, PartTable};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The options of a put beyond its [`super::ObjectTerms`]. The leader validates their ranges.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ExtraTerms {
    /// Whether the session is a multipart upload.
    pub multipart: bool,
    /// The user's pairs.
    pub metadata: Metadata,
    /// `None` creates the object once.
    pub overwrite: Option<Overwrite>,
    /// The objects that a marker names. The open has only their number.
    pub named: NameList,
}

/// The further fields of an [`ObjectRecord`].
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Extras {
    /// The parts of a multipart object, while it has pages.
    pub parts: Option<Arc<PartTable>>,
    /// The digest of the completion that published it, so that only the same completion succeeds again.
    pub(super) completion: Option<[u8; 32]>,
    /// The user's pairs. A tombstone has none.
    pub metadata: Metadata,
    pub(super) inherited: Option<Box<Inherited>>,
    /// The objects that a marker names. A tombstone has none.
    pub named: NameList,
}

/// The extras that differ from their defaults.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredExtras {
    attempts: Vec<(ObjectId, Attempts)>,
    sessions: Vec<(ObjectId, ExtraTerms)>,
    records: Vec<(ObjectId, Extras)>,
}

impl Objects {
    pub(in crate::shard) fn stored_extras(&self) -> StoredExtras {
        let sessions = self.sessions.by_put().values().filter(|it| it.extra != ExtraTerms::default());
        let records = self.table.records().values().filter(|it| it.extras != Extras::default());
        let uploads = self.sessions.by_put().values().filter(|it| it.attempts != Attempts::default());
        StoredExtras {
            attempts: uploads.map(|it| (it.id.clone(), it.attempts.clone())).collect(),
            sessions: sessions.map(|it| (it.id.clone(), it.extra.clone())).collect(),
            records: records.map(|it| (it.id.clone(), it.extras.clone())).collect(),
        }
    }

    pub(in crate::shard) fn with_extras(mut self, stored: StoredExtras) -> Self {
        for (id, extra) in stored.sessions {
            if let Some(session) = self.sessions.get(&id).cloned() {
                self.sessions.insert(Session { extra, ..session });
            }
        }
        for (id, attempts) in stored.attempts {
            if let Some(session) = self.sessions.get(&id).cloned() {
                self.sessions.insert(Session { attempts, ..session });
            }
        }
        for (id, extras) in stored.records {
            if let Some(record) = self.table.remove(&id) {
                self.table.insert(Arc::new(ObjectRecord { extras, ..Arc::unwrap_or_clone(record) }));
            }
        }
        self
    }
}
