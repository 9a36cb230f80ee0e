//! A model's head: its kept versions, its trainer and the attempt in progress. Decides how each step changes it. No I/O.
//!
//! A version or attempt that the head does not name is *retired*, and no step names it again. Every step is idempotent, so
//! a caller whose swap has had no reply decides again.
//!
//! Keeps *The served version stays*. An attempt is its ID together with its revision, which no other attempt has.

use super::error::WeightsError;
use serde::{Deserialize, Serialize};
use std::{fmt, str::FromStr};

/// What a reader must know. It may ignore further fields.
const FORMAT: u32 = 1;
/// What a client must know to change a head that records its served version. The directory enforces that.
const WRITE_FORMAT_SERVED: u32 = 1;
/// The current version and the one before it.
const VERSIONS_KEPT: usize = 2;
/// The most versions that stay only because a new leader may lack their reports. One failover leaves no more.
const SPARE_MAX: usize = VERSIONS_KEPT;

/// Names a version: its step and a random number, written as in `100-9f2c41d07a3be655`.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct VersionId {
    pub(super) step: u64,
    /// Never 0.
    pub(super) random: u64,
}

impl VersionId {
    /// The step that the trainer has given.
    #[must_use]
    pub const fn step(self) -> u64 {
        self.step
    }
}

impl fmt::Display for VersionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:016x}", self.step, self.random)
    }
}

impl FromStr for VersionId {
    type Err = WeightsError;

    fn from_str(text: &str) -> Result<Self, WeightsError> {
        let parse = |(step, random): (&str, &str)| {
            Some(Self { step: step.parse().ok()?, random: u64::from_str_radix(random, 16).ok()? })
        };
        let invalid =
            || WeightsError::invalid(format!("expected a version such as 100-9f2c41d07a3be655, found {text:?}"));
        text.trim().split_once('-').and_then(parse).ok_or_else(invalid)
    }
}

/// A publish in progress. The rank that begins it sends it to the others.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Attempt {
    pub(super) id: VersionId,
    /// The head's revision when it began.
    pub(super) revision: u64,
}

/// A published version.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct VersionInfo {
    /// Its name.
    pub id: VersionId,
    /// The size of its tensors.
    pub bytes: u64,
    /// When it was published, in milliseconds since the Unix epoch on the trainer's clock.
    pub published_ms: u64,
    /// See [`Attempt::revision`].
    pub(super) revision: u64,
    /// Its packs and the parts of its manifest.
    pub(super) values: usize,
    pub(super) manifest_parts: usize,
}

impl VersionInfo {
    pub(super) const fn attempt(&self) -> Attempt {
        Attempt { id: self.id, revision: self.revision }
    }
}

/// Whether a publish may have a lower step than the current version.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rewind {
    /// Fail with [`WeightsError::StepBehind`].
    Refuse,
    /// Move the servers back.
    Allow,
}

/// A client as the trainer of one model.
#[derive(Clone, Copy, Debug)]
pub(super) struct Trainer<'a> {
    pub(super) model: &'a str,
    pub(super) claim: u64,
    /// Whether the head has had its claim. Another claim there then fences it.
    pub(super) has_claimed: bool,
}

/// What the directory's leader knows of the servers. With the default, a head keeps only its last versions.
#[derive(Default, Debug)]
pub(super) struct Reports {
    pub(super) served: Vec<VersionId>,
    /// A new leader may lack the reports of versions that began at or before this revision.
    pub(super) unsure_up_to: u64,
}

/// The default stands for a model without a head.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct Head {
    format: u32,
    claim: u64,
    attempt: Option<VersionId>,
    /// The current one is last.
    pub(super) versions: Vec<VersionInfo>,
    /// The revision of the newest version that a server has reported. Invariant: that version is kept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    served: Option<u64>,
}

impl Head {
    pub(super) fn decode(content: &[u8]) -> Result<Self, WeightsError> {
        let unreadable = |why| WeightsError::Unreadable { what: "the model's head", why };
        if content.is_empty() {
            return Ok(Self::default());
        }
        let head: Self = serde_json::from_slice(content).map_err(|error| unreadable(error.to_string()))?;
        if head.format == FORMAT { Ok(head) } else { Err(unreadable(format!("it has format {}", head.format))) }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        if self.exists() { serde_json::to_vec(self).expect("a head has only numbers") } else { Vec::new() }
    }

    /// It stays 0 until the head needs more, so that older trainers keep their models.
    pub(super) const fn write_format(&self) -> u32 {
        if self.served.is_some() { WRITE_FORMAT_SERVED } else { 0 }
    }

    pub(super) const fn exists(&self) -> bool {
        self.format != 0
    }

    pub(super) fn current(&self) -> Option<VersionInfo> {
        self.versions.last().copied()
    }

    pub(super) fn version(&self, id: VersionId) -> Option<VersionInfo> {
        self.versions.iter().find(|version| version.id == id).copied()
    }

    /// Whether `id` is `wanted`, or has become the current version after it.
    pub(super) fn is_at_least(&self, id: VersionId, wanted: VersionId) -> bool {
        let age = |id| self.versions.iter().rev().position(|version| version.id == id);
        match (age(id), age(wanted)) {
            (Some(age), Some(wanted_age)) => age <= wanted_age,
            (Some(..VERSIONS_KEPT), None) => true,
            (None, Some(..VERSIONS_KEPT)) => false,
            // The head has no order for these. A step above the current one is from before a rewind.
            _ => id == wanted || (wanted.step < id.step && self.current().is_some_and(|it| id.step <= it.id.step)),
        }
    }

    pub(super) fn has_retired(&self, attempt: Attempt) -> bool {
        self.attempt != Some(attempt.id) && !self.keeps(attempt)
    }

    fn keeps(&self, attempt: Attempt) -> bool {
        self.versions.iter().any(|version| version.attempt() == attempt)
    }

    /// The number of versions that stay only because a new leader may lack their reports.
    pub(super) fn spare(&self) -> usize {
        self.versions.iter().rev().skip(VERSIONS_KEPT).filter(|it| Some(it.revision) != self.served).count()
    }

    /// Claims the model, and retires any earlier attempt. A refused step fences no other trainer.
    pub(super) fn begin(&self, trainer: Trainer<'_>, id: VersionId, rewind: Rewind) -> Result<Self, WeightsError> {
        self.check_claim(trainer)?;
        if let Some(current) = self.current().filter(|it| id.step < it.id.step && rewind == Rewind::Refuse) {
            return Err(WeightsError::StepBehind { step: id.step, current: current.id.step });
        }
        Ok(Self { format: FORMAT, claim: trainer.claim, attempt: Some(id), ..self.clone() })
    }

    pub(super) fn commit(
        &self,
        trainer: Trainer<'_>,
        version: VersionInfo,
        reports: &Reports,
    ) -> Result<Self, WeightsError> {
        if self.keeps(version.attempt()) {
            return Ok(self.clone());
        }
        if self.attempt != Some(version.id) {
            self.check_claim(trainer)?;
            return Err(WeightsError::Superseded { step: version.id.step });
        }
        Ok(Self { attempt: None, versions: [&self.versions[..], &[version]].concat(), ..*self }.retire(reports))
    }

    /// Retires the spare versions that `reports` rule out. They were listed during the attempt `id`, so they are stale if
    /// that has ended.
    pub(super) fn settle(&self, id: VersionId, reports: &Reports) -> Self {
        if self.attempt == Some(id) { self.retire(reports) } else { self.clone() }
    }

    /// Records the newest served version. Keeps it, the last versions, and those between them that may be served.
    fn retire(&self, reports: &Reports) -> Self {
        let (earlier, last) = self.versions.split_at(self.versions.len().saturating_sub(VERSIONS_KEPT));
        let is_served = |it: &&VersionInfo| Some(it.revision) == self.served || reports.served.contains(&it.id);
        let served = self.versions.iter().rfind(is_served).map(|it| it.revision);
        let is_newest_served = |it: &VersionInfo| Some(it.revision) == served;

        let mut versions = Vec::new();
        if !last.iter().any(is_newest_served) {
            let place = earlier.iter().position(is_newest_served);
            let (older, newer) = earlier.split_at(place.map_or(0, |place| place + 1));
            versions.extend(older.last());
            versions.extend(newer.iter().filter(|it| it.revision <= reports.unsure_up_to).take(SPARE_MAX));
        }
        versions.extend(last);
        Self { versions, served, ..*self }
    }

    pub(super) fn abort(&self, id: VersionId) -> Self {
        Self { attempt: self.attempt.filter(|attempt| *attempt != id), ..self.clone() }
    }

    /// Makes a kept version the current one. This claims nothing, so the trainer's next publish replaces it.
    pub(super) fn activate(&self, trainer: Trainer<'_>, id: VersionId) -> Result<Self, WeightsError> {
        self.check_claim(trainer)?;
        self.version(id)
            .ok_or_else(|| WeightsError::NotFound { model: trainer.model.to_owned(), version: Some(id) })?;
        let mut head = self.clone();
        head.versions.sort_by_key(|version| version.id == id);
        Ok(head)
    }

    fn check_claim(&self, trainer: Trainer<'_>) -> Result<(), WeightsError> {
        if trainer.has_claimed && self.exists() && self.claim != trainer.claim {
            return Err(WeightsError::Fenced { model: trainer.model.to_owned() });
        }
        Ok(())
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    const OLD: Trainer<'_> = Trainer { model: "m", claim: 1, has_claimed: true };
    const NEW: Trainer<'_> = Trainer { model: "m", claim: 2, has_claimed: false };

    pub(in crate::weights) fn version(step: u64) -> VersionInfo {
        let id = VersionId { step, random: step + 100 };
        VersionInfo { id, bytes: 8, published_ms: 0, revision: step, values: 2, manifest_parts: 1 }
    }

    const NONE: &Reports = &Reports { served: Vec::new(), unsure_up_to: 0 };

    fn reports(served: &[u64], unsure_up_to: u64) -> Reports {
        Reports { served: served.iter().map(|step| version(*step).id).collect(), unsure_up_to }
    }

    fn publish(head: Head, steps: &[u64], reports: &Reports) -> Head {
        let publish = |head: Head, step: &u64| {
            head.begin(OLD, version(*step).id, Rewind::Refuse).unwrap().commit(OLD, version(*step), reports).unwrap()
        };
        steps.iter().fold(head, publish)
    }

    pub(in crate::weights) fn published(steps: &[u64]) -> Head {
        publish(Head::default(), steps, NONE)
    }

    fn steps(head: &Head) -> Vec<u64> {
        head.versions.iter().map(|version| version.id.step).collect()
    }

    #[test]
    fn the_newest_served_version_stays_until_a_newer_one_is_served() {
        let head = publish(published(&[1, 2]), &[3], &reports(&[1, 2, 9], 0));
        let head = publish(head, &[4, 5], &reports(&[1], 0));
        assert_eq!((steps(&head), head.spare(), head.write_format()), (vec![2, 4, 5], 0, WRITE_FORMAT_SERVED));
        assert_eq!(steps(&publish(head.clone(), &[6], &reports(&[2, 4], 0))), [4, 5, 6]);
        assert_eq!(steps(&publish(head.clone(), &[6], &reports(&[2, 5], 0))), [5, 6]);
        let rolled_back = head.activate(OLD, version(2).id).unwrap();
        assert_eq!(steps(&publish(rolled_back, &[6, 7], NONE)), [2, 6, 7]);
    }

    #[test]
    fn a_version_whose_report_a_new_leader_may_lack_is_not_retired() {
        let head = publish(publish(published(&[1]), &[2, 3], &reports(&[1], 0)), &[4, 5, 6], &reports(&[], 3));
        assert_eq!((steps(&head), head.spare()), (vec![1, 2, 3, 5, 6], 2));
        let running = head.begin(OLD, version(7).id, Rewind::Refuse).unwrap();
        assert_eq!(steps(&running.settle(version(7).id, &reports(&[3], 3))), [3, 5, 6]);
        assert_eq!(steps(&running.settle(version(7).id, NONE)), [1, 5, 6]);
        assert_eq!(running.settle(version(6).id, NONE), running);
        assert_eq!(publish(head, &[7, 8, 9], &reports(&[], 9)).spare(), SPARE_MAX);
    }

    #[test]
    fn the_last_two_versions_stay_and_a_repeated_commit_changes_nothing() {
        let head = published(&[1, 2, 3]);
        assert_eq!(head.versions, [version(2), version(3)]);
        assert!(head.has_retired(version(1).attempt()));
        assert!(head.has_retired(Attempt { revision: 1, ..version(2).attempt() }), "an earlier attempt with that ID");
        assert_eq!(head.commit(OLD, version(2), NONE).unwrap(), head);
    }

    #[test]
    fn a_new_trainer_fences_the_old_one_and_retires_its_attempt() {
        let running = published(&[1]).begin(OLD, version(2).id, Rewind::Refuse).unwrap();
        assert!(!running.has_retired(version(2).attempt()));
        let head = running.begin(NEW, version(3).id, Rewind::Refuse).unwrap();
        assert!(head.has_retired(version(2).attempt()));
        assert!(matches!(head.commit(OLD, version(2), NONE), Err(WeightsError::Fenced { .. })));
        assert!(matches!(head.begin(OLD, version(4).id, Rewind::Allow), Err(WeightsError::Fenced { .. })));
        assert!(matches!(head.activate(OLD, version(1).id), Err(WeightsError::Fenced { .. })));
        assert_eq!(head.abort(version(2).id), head);
    }

    #[test]
    fn a_later_version_is_one_that_became_current_later() {
        let later = |head: &Head, wanted| {
            Vec::from_iter((1..=9).filter(|step| head.is_at_least(version(*step).id, version(wanted).id)))
        };
        let head = published(&[1, 2, 3, 4, 5]);
        assert_eq!([later(&head, 2), later(&head, 4), later(&head, 5)], [vec![2, 3, 4, 5], vec![4, 5], vec![5]]);
        let rolled_back = head.activate(OLD, version(4).id).unwrap();
        assert_eq!([later(&rolled_back, 4), later(&rolled_back, 5)], [vec![4], vec![4, 5]]);
        let rewound = head.begin(OLD, version(1).id, Rewind::Allow).unwrap().commit(OLD, version(1), NONE).unwrap();
        assert_eq!(later(&rewound, 1), [1]);
    }

    #[test]
    fn only_a_rewind_lowers_the_step() {
        let begin = |step, rewind| published(&[5]).begin(NEW, VersionId { step, random: 7 }, rewind);
        assert!(matches!(begin(4, Rewind::Refuse), Err(WeightsError::StepBehind { step: 4, current: 5 })));
        assert!(begin(4, Rewind::Allow).is_ok() && begin(5, Rewind::Refuse).is_ok());
    }

    #[test]
    fn only_a_kept_version_can_be_activated() {
        let head = published(&[1, 2, 3]);
        assert_eq!(head.activate(NEW, version(2).id).unwrap().versions, [version(3), version(2)]);
        assert!(matches!(head.activate(NEW, version(1).id), Err(WeightsError::NotFound { .. })));
    }

    #[test]
    fn the_stored_form_of_a_head_stays_readable() {
        let stored = r#"{"format":1,"claim":1,"attempt":null,"versions":[{"id":{"step":1,"random":101},"bytes":8,"published_ms":0,"revision":1,"values":2,"manifest_parts":1}]}"#;
        assert_eq!(Head::decode(stored.as_bytes()).unwrap(), published(&[1]));
        assert_eq!((published(&[1]).encode(), published(&[1]).write_format()), (stored.into(), 0));
        let served = publish(published(&[1]), &[2], &reports(&[1], 0));
        let text = String::from_utf8(served.encode()).unwrap();
        assert!(text.starts_with(r#"{"format":1,"#) && text.ends_with(r#"],"served":1}"#), "{text}");
        assert_eq!(Head::decode(text.as_bytes()).unwrap(), served);
        assert!(Head::decode(stored.replace(r#""format":1"#, r#""format":2"#).as_bytes()).is_err());
        assert_eq!(version(1).id.to_string().parse::<VersionId>().unwrap(), version(1).id);
    }
}
