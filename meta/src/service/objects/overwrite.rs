//! The checks of a put in a namespace with the option overwrite.
//!
//! A put's *terms* have its condition: the key may have `Any` object, must be `Absent`, or must have a `Version`.
//! `Found` is a version that only the origin has. `in_origin` bounds the versions there that the shard does not know.
//! An object without a version is another program's, and is never replaced. `key_check.rs` applies these rules.

use crate::replica::hosted::Hosted;
use quarry_meta_state::{
    Shard,
    shard::objects::{Condition, ObjectId, ObjectRecord, Overwrite},
};
use quarry_proto::{
    refusal::Refusal,
    v1::{self, open_object_reply::Outcome as Opened},
};
use quarry_wire::{object::SINGLE_REQUEST_BYTES_MAX, units::LogTime, version::Version};
use std::time::Duration;
use tokio::time::Instant;

/// Each period of log time begins with a pause, in which small objects are uploaded before they are replaced.
const PAUSE_PERIOD_MS: u64 = 5_000;
/// Enough for a few requests to the origin, and well below a client's timeout of one attempt.
const PAUSE_MS: u64 = 1_000;

/// The terms that a put asks for, in a namespace that `overwrites` or not. `None` creates the object once.
///
/// A marker may replace a named version in any namespace. A delete and a put would leave the origin without the checkpoint.
pub(super) fn requested(request: &v1::OpenObjectRequest, overwrites: bool) -> Result<Option<Overwrite>, Refusal> {
    use v1::open_object_request::Condition as Asked;
    let condition = match &request.condition {
        Some(Asked::IfVersion(_)) if !overwrites && request.named == 0 => {
            return Err(Refusal::malformed("the namespace", "one with the option overwrite for if_version", "another"));
        }
        Some(Asked::IfVersion(version)) => Condition::Version(version.clone().try_into()?),
        Some(Asked::IfAbsent(true)) => Condition::Absent,
        Some(Asked::IfAbsent(false)) | None => Condition::Any,
    };
    let may_replace = overwrites || matches!(condition, Condition::Version(_));
    Ok(may_replace.then_some(Overwrite { condition, in_origin: None }))
}

/// The terms of a put whose key has no record, before the origin is asked for the version that it expects.
pub(super) const fn expecting_origin(terms: Overwrite) -> Overwrite {
    match terms.condition {
        Condition::Version(version) => {
            Overwrite { condition: Condition::Found(version), in_origin: Some(version.clock) }
        }
        Condition::Any | Condition::Absent | Condition::Found(_) => terms,
    }
}

/// The terms after a HEAD has `found` this in the origin, or the reply that refuses the put. `record` is the shard's.
pub(super) fn after_head(
    terms: Option<Overwrite>,
    record: Option<&ObjectRecord>,
    found: Option<v1::OriginObject>,
) -> Result<Option<Overwrite>, Box<Opened>> {
    let condition = terms.map(|it| it.condition);
    let Some(found) = found else {
        let is_expected = matches!(condition, Some(Condition::Found(_)));
        return if is_expected { Err(Box::new(Opened::Mismatch(mismatch(None)))) } else { Ok(terms) };
    };

    let version = found.version.clone().and_then(|version| Version::try_from(version).ok());
    let is_known = |version| record.is_some_and(|it| it.id.version == version || it.inherits(version));
    match condition.zip(version) {
        Some((Condition::Any, version)) => Ok(terms.map(|it| Overwrite { in_origin: Some(version.clock), ..it })),
        Some((Condition::Found(expected), version)) if version == expected => Ok(terms),
        // The origin lags behind the shard, which has already judged the condition by its record.
        Some((Condition::Absent | Condition::Version(_), version)) if is_known(version) => Ok(terms),
        Some((Condition::Version(_) | Condition::Found(_), version)) => {
            Err(Box::new(Opened::Mismatch(mismatch(Some(version)))))
        }
        // `None`: the put creates its object once, or the origin has another program's.
        Some((Condition::Absent, _)) | None => Err(Box::new(Opened::InOrigin(found))),
    }
}

/// The terms of a put that goes on while the origin is unavailable. Without a condition, it replaces whatever Quarry
/// has written before it. `None` if the put cannot do without the origin.
pub(super) const fn unchecked(terms: Overwrite, version: Version) -> Option<Overwrite> {
    match terms.condition {
        Condition::Any => Some(Overwrite { in_origin: Some(version.clock), ..terms }),
        Condition::Absent | Condition::Version(_) => Some(terms),
        Condition::Found(_) => None,
    }
}

pub(super) fn mismatch(found: Option<Version>) -> v1::VersionMismatch {
    v1::VersionMismatch { found: found.map(Into::into) }
}

/// The rest of the pause at `now`.
const fn pause_left(now: LogTime) -> Duration {
    Duration::from_millis(PAUSE_MS.saturating_sub(now.0 % PAUSE_PERIOD_MS))
}

/// During a pause, delays the publish of `object` until the marker that it replaces is uploaded. An overwrite cancels a
/// marker's upload, so the origin would otherwise get no version of one that is overwritten all the time. The shard lets
/// the uploads of other objects finish.
pub(super) async fn yield_to_upload(replica: &Hosted<Shard>, object: &ObjectId, deadline: Instant) {
    let may_finish = |record: &ObjectRecord| {
        let is_small = record.manifest.as_ref().is_some_and(|it| it.length <= SINGLE_REQUEST_BYTES_MAX);
        is_small && record.wants_upload() && record.failures == 0
    };
    let may_publish = |state: &Shard| {
        let needs_pause = |record: &ObjectRecord| may_finish(record) && record.is_marker();
        state.session_overwrite(object).is_none()
            || !state.object(object.namespace, &object.key).is_some_and(|record| needs_pause(record))
    };
    let now = Instant::now();
    let left = replica.log_now().map_or(Duration::ZERO, pause_left);
    if !left.is_zero() {
        replica.wait_for(now + left.min(deadline.saturating_duration_since(now) / 2), may_publish).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_wire::version::HybridClock;

    fn version(clock: u64) -> Version {
        Version { clock: HybridClock(clock), ..Version::default() }
    }

    fn terms(condition: Condition) -> Overwrite {
        expecting_origin(Overwrite { condition, in_origin: None })
    }

    #[test]
    fn a_put_replaces_only_what_quarry_wrote_and_its_condition_allows() {
        let of = |condition: Option<Condition>, clock: Option<u64>| {
            let found = v1::OriginObject { version: clock.map(|it| version(it).into()), ..Default::default() };
            match after_head(condition.map(terms), None, Some(found)).map_err(|reply| *reply) {
                Ok(terms) => format!("up to {}", terms.unwrap().in_origin.unwrap().0),
                Err(Opened::Mismatch(_)) => "mismatch".to_owned(),
                Err(_) => "exists".to_owned(),
            }
        };
        let (any, absent, seven) =
            (Some(Condition::Any), Some(Condition::Absent), Some(Condition::Version(version(7))));
        assert_eq!([of(any, Some(7)), of(seven, Some(7)), of(seven, Some(8))], ["up to 7", "up to 7", "mismatch"]);
        assert_eq!([of(any, None), of(seven, None), of(absent, Some(7)), of(None, Some(7))], ["exists"; 4]);
        assert!(after_head(seven.map(terms), None, None).is_err());
    }
}
