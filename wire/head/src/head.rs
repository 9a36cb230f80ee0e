//! A model's head: its kept versions, their tags, its trainer and the attempt in progress. Decides how each step changes it.
//!
//! A version or attempt that the head does not name is *retired*, and no step names it again. Every step is idempotent, so
//! a caller whose swap has had no reply decides again.
//!
//! Keeps *The served version stays* and *Tagged versions stay*.

use crate::{Attempt, HeadError, VersionId, VersionInfo, VersionName, version::check_tag};
use quarry_wire::limits::WRITE_FORMAT_GUARDS_REMOVAL;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// What a reader must know. It may ignore further fields.
const FORMAT: u32 = 1;
/// What a client must know to change a head that records its served version. The directory enforces that.
const WRITE_FORMAT_SERVED: u32 = 1;
/// The same for a head that has had a tag or a copy.
const WRITE_FORMAT_RELEASES: u32 = WRITE_FORMAT_GUARDS_REMOVAL;
/// The current version and the one before it.
const VERSIONS_KEPT: usize = 2;
/// The most versions that stay only because a new leader may lack their reports. One failover leaves no more.
const SPARE_MAX: usize = VERSIONS_KEPT;
/// The most tags of one model.
pub const TAGS_MAX: usize = 16;

/// Whether a publish may have a lower step than the current version.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rewind {
    /// Fail, because the step is behind.
    Refuse,
    /// Move the servers back.
    Allow,
}

/// A client as the trainer of one model.
#[derive(Clone, Copy, Debug)]
pub struct Trainer {
    /// Tells it from other clients.
    pub claim: u64,
    /// Whether the head has had its claim. Another claim there then fences it.
    pub has_claimed: bool,
}

/// What the directory's leader knows of the servers. With the default, a head keeps only its last and tagged versions.
#[derive(Default, Debug)]
pub struct Reports {
    /// The versions of the servers that follow the current one.
    pub served: Vec<VersionId>,
    /// A new leader may lack the reports of versions that began at or before this revision.
    pub unsure_up_to: u64,
}

/// The default stands for a model without a head.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Head {
    format: u32,
    claim: u64,
    attempt: Option<VersionId>,
    /// The current one is last. Invariant: no two have the same ID.
    versions: Vec<VersionInfo>,
    /// The revision of the newest version that a server has reported. Invariant: that version is kept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    served: Option<u64>,
    /// Present from the first tag or copy on, because a write format cannot be lowered.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    releases: Option<Releases>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
struct Releases {
    /// Invariant: these versions are kept.
    tags: BTreeMap<String, VersionId>,
    /// The last attempt that was a copy. Earlier attempts may have had its ID.
    copy: Option<Attempt>,
}

impl Head {
    /// # Errors
    /// [`HeadError::Unreadable`].
    pub fn decode(content: &[u8]) -> Result<Self, HeadError> {
        if content.is_empty() {
            return Ok(Self::default());
        }
        let head: Self = serde_json::from_slice(content).map_err(|error| HeadError::Unreadable(error.to_string()))?;
        if head.format == FORMAT {
            Ok(head)
        } else {
            Err(HeadError::Unreadable(format!("it has format {}", head.format)))
        }
    }

    /// Empty for a model without a head.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        if self.exists() { serde_json::to_vec(self).expect("a head has only numbers and names") } else { Vec::new() }
    }

    /// It stays 0 until the head needs more, so that older trainers keep their models.
    #[must_use]
    pub const fn write_format(&self) -> u32 {
        match self {
            Self { releases: Some(_), .. } => WRITE_FORMAT_RELEASES,
            Self { served: Some(_), .. } => WRITE_FORMAT_SERVED,
            _ => 0,
        }
    }

    /// Whether a trainer has begun an attempt since the model was last removed.
    #[must_use]
    pub const fn exists(&self) -> bool {
        self.format != 0
    }

    /// The kept versions. The current one is last.
    #[must_use]
    pub fn versions(&self) -> &[VersionInfo] {
        &self.versions
    }

    /// The version that servers follow by default.
    #[must_use]
    pub fn current(&self) -> Option<VersionInfo> {
        self.versions.last().copied()
    }

    /// The kept version with this ID.
    #[must_use]
    pub fn version(&self, id: VersionId) -> Option<VersionInfo> {
        self.versions.iter().find(|version| version.id == id).copied()
    }

    /// The tags in the order of their names.
    pub fn tags(&self) -> impl Iterator<Item = (&str, VersionId)> {
        self.releases.iter().flat_map(|it| &it.tags).map(|(tag, id)| (tag.as_str(), *id))
    }

    /// The kept version with this name.
    ///
    /// # Errors
    /// [`HeadError::NotFound`]; [`HeadError::Invalid`] if several have the step.
    pub fn find(&self, name: &VersionName) -> Result<VersionInfo, HeadError> {
        let is_named = |it: &&VersionInfo| match name {
            VersionName::Id(id) => it.id == *id,
            VersionName::Step(step) => it.id.step == *step,
            VersionName::Tag(tag) => self.tags().any(|known| known == (tag.as_str(), it.id)),
        };
        match &Vec::from_iter(self.versions.iter().filter(is_named))[..] {
            [] => Err(HeadError::NotFound(name.clone())),
            [only] => Ok(**only),
            several => {
                let ids = Vec::from_iter(several.iter().map(|it| it.id.to_string())).join(", ");
                Err(HeadError::Invalid(format!("several versions have step {name}: name one of {ids}")))
            }
        }
    }

    /// Whether `id` is `wanted`, or has become the current version after it.
    #[must_use]
    pub fn is_at_least(&self, id: VersionId, wanted: VersionId) -> bool {
        let age = |id| self.versions.iter().rev().position(|version| version.id == id);
        match (age(id), age(wanted)) {
            (Some(age), Some(wanted_age)) => age <= wanted_age,
            (Some(..VERSIONS_KEPT), None) => true,
            (None, Some(..VERSIONS_KEPT)) => false,
            // The head has no order for these. A step above the current one is from before a rewind.
            _ => id == wanted || (wanted.step < id.step && self.current().is_some_and(|it| id.step <= it.id.step)),
        }
    }

    /// Whether `attempt` may still be committed.
    #[must_use]
    pub fn is_running(&self, attempt: Attempt) -> bool {
        let copy = self.releases.as_ref().and_then(|it| it.copy).filter(|copy| copy.id == attempt.id);
        self.attempt == Some(attempt.id) && copy.is_none_or(|copy| copy == attempt)
    }

    /// Whether the values of `attempt` are needed only by readers that hold them.
    #[must_use]
    pub fn has_retired(&self, attempt: Attempt) -> bool {
        !self.is_running(attempt) && !self.keeps(attempt)
    }

    /// Whether `attempt` has stored a kept version.
    #[must_use]
    pub fn keeps(&self, attempt: Attempt) -> bool {
        self.versions.iter().any(|version| version.attempt() == attempt)
    }

    /// The number of versions that stay only because a new leader may lack their reports, or that have lost their tag.
    #[must_use]
    pub fn spare(&self) -> usize {
        let earlier = self.versions.iter().rev().skip(VERSIONS_KEPT);
        earlier.filter(|it| Some(it.revision) != self.served && !self.is_tagged(it.id)).count()
    }

    /// Claims the model, and retires any earlier attempt. `id` must be new. A refused step fences no other trainer.
    ///
    /// # Errors
    /// [`HeadError::Fenced`], [`HeadError::StepBehind`].
    pub fn begin(&self, trainer: Trainer, id: VersionId, rewind: Rewind) -> Result<Self, HeadError> {
        self.check_claim(trainer)?;
        if let Some(current) = self.current().filter(|it| id.step < it.id.step && rewind == Rewind::Refuse) {
            return Err(HeadError::StepBehind { step: id.step, current: current.id.step });
        }
        Ok(Self { format: FORMAT, claim: trainer.claim, attempt: Some(id), ..self.clone() })
    }

    /// Turns the running attempt `begun`, which has no values yet, into a copy of the version `id`. The copy takes over
    /// its revision, and so differs from every earlier attempt with that ID.
    ///
    /// # Errors
    /// [`HeadError::Fenced`], [`HeadError::Superseded`].
    pub fn begin_copy(&self, trainer: Trainer, begun: Attempt, id: VersionId) -> Result<Self, HeadError> {
        let copy = Attempt { id, ..begun };
        if !self.is_running(copy) {
            self.check_running(trainer, begun)?;
        }
        let mut head = Self { attempt: Some(id), ..self.clone() };
        head.releases.get_or_insert_default().copy = Some(copy);
        Ok(head)
    }

    /// Makes the running attempt the current version. It replaces one with the same ID, as an earlier copy may have left,
    /// and gets its tags.
    ///
    /// # Errors
    /// [`HeadError::Fenced`], [`HeadError::Superseded`].
    pub fn commit(&self, trainer: Trainer, version: VersionInfo, reports: &Reports) -> Result<Self, HeadError> {
        if self.keeps(version.attempt()) {
            return Ok(self.clone());
        }
        self.check_running(trainer, version.attempt())?;
        let mut head = Self { attempt: None, ..self.clone() };
        if self.version(version.id).is_some_and(|replaced| Some(replaced.revision) == self.served) {
            head.served = Some(version.revision);
        }
        head.versions.retain(|it| it.id != version.id);
        head.versions.push(version);
        Ok(head.retire(reports))
    }

    /// Retires the spare versions that `reports` rule out. They were listed during `attempt`, so they are stale if that
    /// has ended.
    #[must_use]
    pub fn settle(&self, attempt: Attempt, reports: &Reports) -> Self {
        if self.is_running(attempt) { self.retire(reports) } else { self.clone() }
    }

    /// Records the newest served version. Keeps it, the last and the tagged versions, and those that may be served.
    fn retire(&self, reports: &Reports) -> Self {
        let is_served = |it: &VersionInfo| Some(it.revision) == self.served || reports.served.contains(&it.id);
        let served = self.versions.iter().rposition(is_served);
        let last = self.versions.len().saturating_sub(VERSIONS_KEPT);

        let (mut versions, mut spare) = (Vec::new(), 0);
        for (place, version) in self.versions.iter().enumerate() {
            if place >= last || Some(place) == served || self.is_tagged(version.id) {
                versions.push(*version);
            } else if Some(place) > served && version.revision <= reports.unsure_up_to && spare < SPARE_MAX {
                versions.push(*version);
                spare += 1;
            }
        }
        Self { versions, served: served.map(|place| self.versions[place].revision), ..self.clone() }
    }

    /// Retires `attempt`, if it is the running one.
    #[must_use]
    pub fn abort(&self, attempt: Attempt) -> Self {
        Self { attempt: if self.is_running(attempt) { None } else { self.attempt }, ..self.clone() }
    }

    /// Makes a kept version the current one. This claims nothing, so the trainer's next publish replaces it.
    ///
    /// # Errors
    /// [`HeadError::Fenced`], [`HeadError::NotFound`].
    pub fn activate(&self, trainer: Trainer, id: VersionId) -> Result<Self, HeadError> {
        self.check_claim(trainer)?;
        self.find(&VersionName::Id(id))?;
        let mut head = self.clone();
        head.versions.sort_by_key(|version| version.id == id);
        Ok(head)
    }

    /// Gives a kept version a tag, which any other version loses. This neither needs nor changes the claim.
    ///
    /// # Errors
    /// [`HeadError::NotFound`]; [`HeadError::Invalid`] for a malformed tag, or one too many.
    pub fn tag(&self, id: VersionId, tag: &str) -> Result<Self, HeadError> {
        check_tag(tag)?;
        self.find(&VersionName::Id(id))?;
        let mut head = self.clone();
        let tags = &mut head.releases.get_or_insert_default().tags;
        tags.insert(tag.to_owned(), id);
        if tags.len() > TAGS_MAX {
            return Err(HeadError::Invalid(format!("a model has at most {TAGS_MAX} tags: remove one, or move one")));
        }
        Ok(head)
    }

    /// Removes a tag. Its version stays until the next attempt.
    #[must_use]
    pub fn untag(&self, tag: &str) -> Self {
        let mut head = self.clone();
        if let Some(releases) = &mut head.releases {
            releases.tags.remove(tag);
        }
        head
    }

    /// Retires all versions.
    ///
    /// # Errors
    /// [`HeadError::Tagged`].
    pub fn remove(&self) -> Result<Self, HeadError> {
        let tags = Vec::from_iter(self.tags().map(|(tag, _)| tag.to_owned()));
        if tags.is_empty() { Ok(Self::default()) } else { Err(HeadError::Tagged(tags)) }
    }

    fn is_tagged(&self, id: VersionId) -> bool {
        self.tags().any(|(_, tagged)| tagged == id)
    }

    fn check_running(&self, trainer: Trainer, attempt: Attempt) -> Result<(), HeadError> {
        if self.is_running(attempt) {
            return Ok(());
        }
        self.check_claim(trainer)?;
        Err(HeadError::Superseded(attempt.id.step))
    }

    const fn check_claim(&self, trainer: Trainer) -> Result<(), HeadError> {
        if trainer.has_claimed && self.exists() && self.claim != trainer.claim {
            return Err(HeadError::Fenced);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
