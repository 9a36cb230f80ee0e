//! Encodes the directory as a snapshot, and decodes one, for Raft and for backups.
//!
//! Each state version appends fields (`snapshot.rs`). Indexes are not stored, so decoding rebuilds them.

use super::{
    Directory,
    heads::{Heads, WriteFormats},
    lifecycle::Removals,
    objects::OriginRecords,
};
use crate::{
    invariant::Violation,
    snapshot::{self, Machine, SnapshotError, StateHash},
};
use quarry_wire::{ids::NamespaceId, object::ObjectPolicy};
use serde::Serialize;
use std::{collections::BTreeMap, io};

impl Directory {
    /// Canonical bytes of the whole state.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        snapshot::encode(Machine::Directory, self)
    }

    /// Streams the bytes of [`Directory::encode`] to `out`.
    ///
    /// # Errors
    /// Fails if writing to `out` fails.
    pub fn encode_to(&self, out: impl io::Write) -> io::Result<()> {
        snapshot::encode_to(Machine::Directory, self, out)
    }

    /// SHA-256 over [`Directory::encode`]: equal on all replicas that applied the same entries.
    #[must_use]
    pub fn hash(&self) -> StateHash {
        snapshot::hash(Machine::Directory, self)
    }

    /// Decodes and validates the output of [`Directory::encode`].
    ///
    /// # Errors
    /// [`SnapshotError`].
    pub fn decode(bytes: &[u8]) -> Result<Self, SnapshotError> {
        Self::decode_from(bytes)
    }

    /// Like [`Directory::decode`], but reads `input` to its end.
    ///
    /// # Errors
    /// [`SnapshotError`].
    pub fn decode_from(input: impl io::Read) -> Result<Self, SnapshotError> {
        let mut state: Self = snapshot::decode_from(Machine::Directory, input)?;
        state.rebuild()?;
        state.check()?;
        Ok(state)
    }

    /// Rebuilds the derived indexes and the keyring.
    fn rebuild(&mut self) -> Result<(), Violation> {
        let named = self.namespaces.iter().filter(|(id, _)| !self.removals.gone.contains(id));
        self.names = named.map(|(_, stored)| (stored.namespace.name.clone(), stored.namespace.id)).collect();
        self.index = self.index_of_state();
        self.memory = self.memory_of_state();
        self.keyring = self.keyring_of_state()?;
        Ok(())
    }
}

impl snapshot::Stored for Directory {
    type Durable = ();
    type Objects = BTreeMap<NamespaceId, ObjectPolicy>;
    type Version9 = (Option<Self::Objects>, OriginRecords, Removals);
    type Version10 = ();
    type Version11 = ();
    type Version12 = ();
    type Version13 = Heads;
    type Version14 = WriteFormats;

    fn extensions(&self) -> (Option<&()>, Option<&Self::Objects>) {
        let durable = if self.is_objects_enabled() { Some(&()) } else { None };
        (durable, self.object_policies.as_ref())
    }

    fn extended(self, (): (), object_policies: Option<Self::Objects>) -> Self {
        Self { object_policies, ..self }
    }

    fn extension_9(&self) -> Option<impl Serialize> {
        self.has_version_9.then_some((&self.object_policies, &self.origins, &self.removals))
    }

    fn extended_9(self, (object_policies, origins, removals): Self::Version9) -> Self {
        Self { object_policies, origins, removals, has_version_9: true, ..self }
    }

    fn extension_10(&self) -> Option<impl Serialize> {
        self.has_version_10.then_some(())
    }

    fn extended_10(self, (): Self::Version10) -> Self {
        Self { has_version_10: true, ..self }
    }

    fn extension_11(&self) -> Option<()> {
        self.has_version_11.then_some(())
    }

    fn extended_11(self, (): ()) -> Self {
        Self { has_version_11: true, ..self }
    }

    fn extension_12(&self) -> Option<()> {
        self.has_version_12.then_some(())
    }

    fn extended_12(self, (): ()) -> Self {
        Self { has_version_12: true, ..self }
    }

    fn extension_13(&self) -> Option<impl Serialize> {
        self.has_version_13.then_some(&self.heads)
    }

    fn extended_13(self, heads: Heads) -> Self {
        Self { heads, has_version_13: true, ..self }
    }

    fn extension_14(&self) -> Option<WriteFormats> {
        if self.has_version_14 { Some(self.heads.write_formats()) } else { None }
    }

    fn extended_14(mut self, formats: WriteFormats) -> Self {
        self.heads.restore_write_formats(&formats);
        Self { has_version_14: true, ..self }
    }
}
