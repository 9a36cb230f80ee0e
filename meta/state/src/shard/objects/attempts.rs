//! Which attempt becomes a part, and under which name, from state version 10 on.
//!
//! A checksum does not identify bytes, so a completion names each part by the first page number of its attempt. Writers
//! also repeat parts and then name any of the attempts. An attempt whose writer has found its pages equal to those of
//! the recorded part therefore takes over that part's name.
//!
//! Keeps *The later attempt stays*.

use super::{ObjectId, ObjectOutcome, ObjectRefusal, ObjectResult, RecordedPart, sessions::Session};
use crate::{Feature, Invariant, Violation, shard::Shard};
use quarry_wire::object::Digests;
use serde::{Deserialize, Serialize};

/// What a writer knows of a *twin*: a recorded attempt at its part with the same length and checksum. A twin is named
/// by its first page.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Comparison {
    /// The writer compares no bytes, so any twin counts as different.
    Skipped,
    /// The writer has compared none yet.
    Pending,
    /// This twin has other bytes, or could not be read.
    Differs(u32),
    /// This twin has the same bytes.
    Equals(u32),
}

/// What state version 10 adds to a [`RecordedPart`].
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct PartExtras {
    /// What its writer has computed of it.
    pub digests: Digests,
    /// The name that it has taken over from a twin.
    inherited_name: Option<u32>,
}

impl PartExtras {
    /// The attempt by which a completion names `part`.
    #[must_use]
    pub fn attempt(&self, part: &RecordedPart) -> u32 {
        self.inherited_name.unwrap_or(part.pages.first_page)
    }
}

impl Shard {
    /// Records an attempt as the part `number`, unless a later attempt has that place. Later attempts have higher page
    /// numbers. If the recorded attempt is a twin, the writer is first asked to compare their bytes.
    pub(super) fn record_later_part(
        &mut self,
        session: &mut Session,
        (number, part): (u32, RecordedPart),
        digests: Digests,
        comparison: Comparison,
    ) -> ObjectResult {
        let own_first_page = part.pages.first_page;
        let mut inherited_name = None;
        if let Some(old) = session.attempts.recorded(number) {
            let recorded_first_page = old.pages.first_page;
            let name = session.extras_of(number).attempt(&old);
            let is_twin = (old.pages.length, old.checksum) == (part.pages.length, part.checksum);
            let is_equal = is_twin
                && (recorded_first_page == own_first_page || comparison == Comparison::Equals(recorded_first_page));
            if is_twin
                && !is_equal
                && ![Comparison::Skipped, Comparison::Differs(recorded_first_page)].contains(&comparison)
            {
                return Err(ObjectRefusal::Twin(recorded_first_page));
            }
            // The recorded attempt is this one or a later one, and stays. Equal bytes still count as a success.
            if recorded_first_page >= own_first_page {
                if !is_equal {
                    return Err(ObjectRefusal::WrongPart(number));
                }
                self.drop_attempt(session, own_first_page);
                return Ok(ObjectOutcome::PartNamed(old, name));
            }
            inherited_name = if is_equal { Some(name) } else { None };
        }
        let extras = PartExtras { digests, inherited_name };
        let name = extras.attempt(&part);
        Ok(ObjectOutcome::PartNamed(self.record_part(session, number, part, extras)?, name))
    }

    /// The extras of a recorded part of an open upload.
    #[must_use]
    pub fn part_extras(&self, id: &ObjectId, number: u32) -> PartExtras {
        self.objects.sessions.get(id).map(|session| session.extras_of(number)).unwrap_or_default()
    }

    /// *The later attempt stays*: from state version 10 on, the first page of a part never decreases.
    pub(super) fn check_attempts_step(&self, before: &Self) -> Result<(), Violation> {
        if !before.supports(Feature::PartAttempts) {
            return Ok(());
        }
        for old in before.objects.sessions.by_put().values() {
            let Some(new) = self.objects.sessions.get(&old.id) else { continue };
            let stays = |(number, old): (u32, RecordedPart)| {
                new.attempts.recorded(number).is_none_or(|new| new.pages.first_page >= old.pages.first_page)
            };
            Violation::unless(
                before.recorded_parts(&old.id).into_iter().flatten().all(stays),
                Invariant::EpochsMonotonic,
                || format!("an earlier attempt has replaced a part of {old:?}"),
            )?;
        }
        Ok(())
    }
}
