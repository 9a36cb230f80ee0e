//! Deletes the values of retired versions and attempts that no reader holds.
//!
//! It lists the keys, then reads the head, then lists the holds. Whatever has keys began earlier, so it is retired for good
//! if that head does not name it. A later hold sees the retirement and gives up. Any client may therefore collect at any
//! time, even a fenced one.

use super::{error::WeightsError, model::Model};
use crate::boxed;
use quarry_head::Attempt;
use quarry_proto::v1;
use quarry_wire::limits::KEYS_PER_CALL_MAX;
use std::time::Duration;

/// The retired versions that a collection has left.
#[derive(Default)]
pub(super) struct Left {
    pub(super) held: usize,
    /// Those of which a new leader may not know all holds yet, and how long that lasts.
    pub(super) unsure: usize,
    pub(super) unsure_for: Duration,
}

impl Model {
    #[boxed]
    pub(super) async fn collect(&self) -> Result<Left, WeightsError> {
        let mut retired = self.stored().await?;
        let head = self.read().await?.head;
        retired.retain(|attempt| head.has_retired(*attempt));
        if retired.is_empty() {
            return Ok(Left::default());
        }

        let known = self.readers().await?;
        let mut left = Left { unsure_for: Duration::from_millis(known.unsure_for_ms.into()), ..Left::default() };
        for attempt in retired {
            if is_held(&known, attempt) {
                left.held += 1;
            } else if attempt.revision <= known.unsure_up_to {
                left.unsure += 1;
            } else {
                let values = self.values_in(&self.keys.folder(attempt)).await?;
                for keys in Vec::from_iter(values.into_iter().map(|it| it.key)).chunks(KEYS_PER_CALL_MAX) {
                    self.namespace.delete_many(keys).await.into_iter().try_for_each(|result| result.map(drop))?;
                }
            }
        }
        Ok(left)
    }

    /// The versions and attempts that have values. It lists one key of each.
    pub(super) async fn stored(&self) -> Result<Vec<Attempt>, WeightsError> {
        let mut attempts = Vec::new();
        let mut after = None;
        loop {
            let page = self.namespace.list(&self.keys.prefix, after.as_ref(), 1).await?;
            let found = page.entries.first().and_then(|entry| self.keys.attempt_of(&entry.key));
            attempts.extend(found);
            after = found.map(|attempt| self.keys.after(attempt)).or(page.after);
            if after.is_none() {
                return Ok(attempts);
            }
        }
    }
}

pub(super) fn is_held(known: &v1::ListReadersReply, attempt: Attempt) -> bool {
    known.readers.iter().any(|it| it.server.is_empty() && it.version == attempt.id.random)
}
