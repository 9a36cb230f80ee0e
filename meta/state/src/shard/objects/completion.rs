//! How a completion names its parts. A list of 10,000 would not fit a command, so it has their numbers and a hash.
//!
//! A *completion* is the request that publishes a multipart upload. The shard hashes its recorded parts in the same
//! way, and compares.

use super::Condition;
use quarry_wire::object::{Digests, PARTS_MAX};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

/// A part as a completion names it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NamedPart {
    /// The part's number.
    pub number: u32,
    /// The CRC-32C of its bytes.
    pub checksum: u32,
    /// As in [`super::PartExtras::attempt`]. `None` accepts any attempt with that checksum.
    pub attempt: Option<u32>,
}

/// The parts that a completion chooses, by number and checksum.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Completion {
    chosen: PartNumbers,
    /// The hash of the parts' names.
    pub(super) hash: [u8; 32],
    /// What the key must have, beyond the session's own condition. A refusal leaves the upload open.
    pub condition: Condition,
}

/// What state version 10 adds to a [`Completion`].
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct CompletionTerms {
    /// The parts whose names include their attempts.
    by_attempt: PartNumbers,
    /// The digests of the object.
    pub(super) digests: Digests,
}

impl Completion {
    /// Chooses parts by number and checksum. `None` unless the numbers ascend within 1 to [`PARTS_MAX`].
    #[must_use]
    pub fn new(parts: &[(u32, u32)]) -> Option<Self> {
        let named = |&(number, checksum): &(u32, u32)| NamedPart { number, checksum, attempt: None };
        Some(Self::with_terms(&parts.iter().map(named).collect::<Vec<_>>(), Digests::new())?.0)
    }

    /// Like [`Self::new`], for parts that may name their attempts. Drops `digests` unless all do, because the object
    /// may then have other bytes than the caller assumes.
    #[must_use]
    pub fn with_terms(parts: &[NamedPart], digests: Digests) -> Option<(Self, CompletionTerms)> {
        let is_valid = parts.is_sorted_by(|earlier, later| earlier.number < later.number)
            && parts.iter().all(|part| (1..=PARTS_MAX).contains(&part.number));
        if !is_valid {
            return None;
        }
        let chosen = PartNumbers::of(parts.iter());
        let by_attempt = PartNumbers::of(parts.iter().filter(|part| part.attempt.is_some()));
        let digests = if by_attempt == chosen { digests } else { Digests::new() };
        let completion = Self { chosen, hash: hash(parts.iter().copied()), condition: Condition::Any };
        Some((completion, CompletionTerms { by_attempt, digests }))
    }

    pub(super) fn numbers(&self) -> impl Iterator<Item = u32> {
        (1..=PARTS_MAX).filter(|number| self.chosen.contains(*number))
    }

    /// Whether the recorded `parts` with the chosen numbers are the named ones.
    pub(super) fn names(&self, terms: Option<&CompletionTerms>, parts: impl Iterator<Item = NamedPart>) -> bool {
        let name = |part: NamedPart| {
            let is_by_attempt = terms.is_some_and(|terms| terms.by_attempt.contains(part.number));
            if is_by_attempt { part } else { NamedPart { attempt: None, ..part } }
        };
        hash(parts.map(name)) == self.hash
    }
}

/// One bit per part number.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
struct PartNumbers(Vec<u8>);

impl PartNumbers {
    /// `parts` are in ascending order.
    fn of<'a>(parts: impl Iterator<Item = &'a NamedPart>) -> Self {
        let mut bits = Vec::new();
        for NamedPart { number, .. } in parts {
            bits.resize(*number as usize / 8 + 1, 0);
            bits[*number as usize / 8] |= 1 << (number % 8);
        }
        Self(bits)
    }

    fn contains(&self, number: u32) -> bool {
        self.0.get(number as usize / 8).is_some_and(|it| it >> (number % 8) & 1 == 1)
    }
}

/// Hashes pairs of words: each part's number and checksum, and then 0 and its attempt, if that is named. No part has
/// the number 0, so different lists have different words.
fn hash(parts: impl Iterator<Item = NamedPart>) -> [u8; 32] {
    let pairs = parts.flat_map(|it| [Some([it.number, it.checksum]), it.attempt.map(|attempt| [0, attempt])]);
    pairs.flatten().flatten().fold(Sha256::new(), |hash, word| hash.chain_update(word.to_le_bytes())).finalize().into()
}
