//! Options of puts into a durable namespace, and their validation.

use crate::error::PutError;
use quarry_wire::{
    grant::Class,
    limits::{COPIES_MAX, HOLD_MAX},
    units::millis,
};
use std::time::Duration;

/// Options of puts into a durable namespace; see [`Namespace::with_put_options`](crate::Namespace::with_put_options).
///
/// Only values with equal options share a slab, so a few distinct sets of options are cheaper than one per value.
///
/// ```no_run
/// # async fn example(checkpoints: quarry_client::Namespace) -> Result<(), quarry_client::PutError> {
/// use quarry_client::PutOptions;
/// use std::time::Duration;
///
/// let options = PutOptions::new().copies(3).ttl(Duration::from_secs(3600)).bulk(true);
/// checkpoints.with_put_options(options).put("step-100/layer-0", vec![7; 1 << 20]).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
#[must_use]
pub struct PutOptions {
    copies: Option<u8>,
    hold: Option<Duration>,
    bulk: bool,
}

/// Validated [`PutOptions`], as a grant request carries them. Zero selects the default.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub(crate) struct Terms {
    pub(crate) copies: u8,
    pub(crate) hold_ms: u64,
    pub(crate) bulk: bool,
    /// Whether the values are pages of objects, which have a grant call of their own.
    pub(crate) pages: bool,
}

impl PutOptions {
    /// The defaults: the namespace's number of copies, no TTL and no bulk.
    pub fn new() -> Self {
        Self::default()
    }

    /// Keeps this many journaled copies of each value, 1 to 3, instead of the namespace's number.
    pub const fn copies(self, copies: u8) -> Self {
        Self { copies: Some(copies), ..self }
    }

    /// Removes each value this long after its commit, 1 ms to 30 days. Time without a shard leader does not count.
    pub const fn ttl(self, ttl: Duration) -> Self {
        Self { hold: Some(ttl), ..self }
    }

    /// Frees the holders' memory as soon as the values are journaled. This suits data that is not read soon.
    pub const fn bulk(self, bulk: bool) -> Self {
        Self { bulk, ..self }
    }

    /// Validates the options for a namespace of `class`.
    pub(crate) fn check(self, class: Class) -> Result<Terms, PutError> {
        let invalid = |option, expected, found| Err(PutError::InvalidOption { option, expected, found });
        let Self { copies, hold, bulk } = self;
        let given = [("copies", copies.is_some()), ("hold", hold.is_some()), ("bulk", bulk)];
        if class == Class::Cache
            && let Some((option, _)) = given.into_iter().find(|(_, is_set)| *is_set)
        {
            return invalid(option, "a namespace of class durable", "class cache or memory".to_owned());
        }
        if let Some(copies) = copies.filter(|copies| !(1..=COPIES_MAX).contains(&usize::from(*copies))) {
            return invalid("copies", "a number from 1 to 3", copies.to_string());
        }
        if let Some(hold) = hold.filter(|hold| millis(*hold) == 0 || *hold > HOLD_MAX) {
            return invalid("hold", "a duration from 1 ms to 30 days", format!("{hold:?}"));
        }
        Ok(Terms { copies: copies.unwrap_or(0), hold_ms: hold.map_or(0, millis), bulk, pages: false })
    }
}
