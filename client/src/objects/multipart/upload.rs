//! The calls with which an application or the gateway begins, continues, completes and aborts a multipart upload.
//!
//! The shard keeps all state of an upload, so a handle is only its key and version.

use super::{MultipartPage, Part, PartChoice, PartId, PartWriter, list};
use crate::{
    boxed,
    error::{CallError, untrusted},
    objects::{Objects, error::ObjectError, persist, put::session::PutSession, types::ObjectStat},
};
use bytes::Bytes;
use quarry_proto::{
    objects, rpc,
    v1::{self, publish_object_reply::Outcome},
};
use quarry_wire::{
    ids::ShardId,
    object::{Checksum, CompletedPart, Digests, ObjectKey, PARTS_MAX},
    version::Version,
};
use std::{
    fmt,
    time::{Duration, SystemTime},
};
use tokio::time::Instant;

/// A multipart upload; see [`Objects::begin_multipart`]. Cloning is cheap, and dropping it leaves the upload open.
///
/// ```no_run
/// # async fn example(objects: quarry_client::Objects) -> Result<(), quarry_client::ObjectError> {
/// let upload = objects.begin_multipart("model").await?;
/// let second = upload.put_part(2, "world").await?;
/// // Any process can continue it.
/// let first = objects.multipart("model", upload.version())?.put_part(1, "hello ").await?;
/// upload.complete_with(&[first.choice(), second.choice()], quarry_client::Digests::new()).await?;
/// # Ok(())
/// # }
/// ```
///
/// Every call fails with [`ObjectError::NoSuchUpload`] once the upload is completed, aborted or expired.
#[derive(Clone)]
pub struct Multipart {
    pub(super) objects: Objects,
    pub(super) session: PutSession,
}

impl Objects {
    /// Begins a multipart upload with this handle's options. It ends seven days after its last part began or ended,
    /// unless it is completed or aborted first. Its parts count against the quota until then.
    ///
    /// # Errors
    /// As for [`create`](Self::create).
    pub async fn begin_multipart(&self, key: impl AsRef<[u8]>) -> Result<Multipart, ObjectError> {
        let key = ObjectKey::new(key);
        self.call("begin_multipart", async {
            let key = key?;
            let mut options = (*self.options).clone();
            options.multipart = true;
            options.check(self.policy())?;
            self.check_put(&key, None)?;
            let session = PutSession::begin(self, key, &options).await?;
            Ok(Multipart { objects: self.clone(), session })
        })
        .await
    }

    /// Returns a handle to the upload of `key` with this [`version`](Multipart::version), without a request. Any
    /// writer may continue, complete or abort any upload.
    ///
    /// # Errors
    /// [`ObjectError::InvalidKey`].
    pub fn multipart(&self, key: impl AsRef<[u8]>, version: Version) -> Result<Multipart, ObjectError> {
        let session = PutSession { shards: self.shards(), key: ObjectKey::new(key)?, version };
        Ok(Multipart { objects: self.clone(), session })
    }

    /// Lists the open uploads whose keys start with `prefix`, ordered by key and version. `after` skips those up to
    /// that version of the key, or all of the key without a version. `limit` is clamped to the range 1 to 1,000.
    ///
    /// # Errors
    /// [`ObjectError::Call`] if a shard does not answer.
    pub async fn list_multiparts(
        &self,
        prefix: impl AsRef<[u8]>,
        after: Option<(&ObjectKey, Option<Version>)>,
        limit: usize,
    ) -> Result<MultipartPage, ObjectError> {
        self.call("list_multiparts", list::list(self, Bytes::copy_from_slice(prefix.as_ref()), after, limit)).await
    }

    /// The parts from which a multipart upload has made `object`, with their digests. Empty if none of them has a
    /// digest, or if the object has lost its pages or was replaced.
    ///
    /// # Errors
    /// [`ObjectError::Call`] if the shard does not answer.
    pub async fn completed_parts(&self, object: &ObjectStat) -> Result<Vec<CompletedPart>, ObjectError> {
        if object.parts.is_none() {
            return Ok(Vec::new());
        }
        let Some(version) = object.version else { return Ok(Vec::new()) };
        let list = async {
            let reply = self.multipart(&object.key, version)?.list_parts().await?;
            let decode = |part: &v1::PartInfo| Ok(CompletedPart::new(part.number, part.length, digests_of(part)?));
            reply.completed.iter().map(decode).collect()
        };
        self.call("list_parts", list).await
    }
}

impl Multipart {
    /// The object's key.
    #[must_use]
    pub const fn key(&self) -> &ObjectKey {
        &self.session.key
    }

    /// The version that the object will have. With the key, it identifies the upload.
    #[must_use]
    pub const fn version(&self) -> Version {
        self.session.version
    }

    /// Begins an attempt at part `number`, from 1 to 10,000. An attempt replaces those that began before it.
    ///
    /// A part above 15 GiB needs [`ObjectOptions::expected_length`](crate::ObjectOptions::expected_length).
    ///
    /// # Errors
    /// [`ObjectError::InvalidPart`] for another number.
    pub async fn create_part(&self, number: u32) -> Result<PartWriter, ObjectError> {
        self.objects.call("create_part", PartWriter::open(self, number, self.objects.options.expected_length)).await
    }

    /// Stores `bytes` as part `number`. Returns once the part is durable and recorded.
    ///
    /// # Errors
    /// As for [`create_part`](Self::create_part) and [`PartWriter::finish`].
    pub async fn put_part(&self, number: u32, bytes: impl Into<Bytes>) -> Result<Part, ObjectError> {
        let bytes = bytes.into();
        let put = async { PartWriter::open(self, number, Some(bytes.len() as u64)).await?.put(bytes).await };
        self.objects.call("put_part", put).await
    }

    /// The recorded parts, by number.
    ///
    /// # Errors
    /// [`ObjectError::Call`] if the shard does not answer.
    pub async fn parts(&self) -> Result<Vec<Part>, ObjectError> {
        Ok(self.parts_with_digests().await?.into_iter().map(|(part, _)| part).collect())
    }

    /// Like [`parts`](Self::parts), each with the digests from its [`PartWriter::finish_with`].
    ///
    /// # Errors
    /// As for [`parts`](Self::parts).
    pub async fn parts_with_digests(&self) -> Result<Vec<(Part, Digests)>, ObjectError> {
        let list = async {
            let reply = self.list_parts().await?;
            let decode = |part| Ok((Part::decode(part), digests_of(part)?));
            if reply.open { reply.parts.iter().map(decode).collect() } else { Err(self.ended()) }
        };
        self.objects.call("list_parts", list).await
    }

    /// Like [`complete_with`](Self::complete_with), but accepts any attempt that has a part's checksum. If a part may
    /// have been put twice with different bytes, use that method instead.
    ///
    /// # Errors
    /// As for [`complete_with`](Self::complete_with).
    pub async fn complete(&self, parts: &[PartId]) -> Result<ObjectStat, ObjectError> {
        let parts: Vec<_> = parts.iter().map(|part| PartChoice::new(part.number, part.checksum, None)).collect();
        self.complete_with(&parts, Digests::new()).await
    }

    /// Publishes the object that consists of `parts`, in ascending order, and frees all other parts. Repeating the
    /// call with the same parts returns the object again.
    ///
    /// The object gets `digests`, which may be empty, only if every part is named by its attempt.
    ///
    /// Of this handle's options, the conditions and `wait_for_origin` apply. The others were fixed at the beginning.
    ///
    /// # Errors
    /// [`ObjectError::InvalidPart`] if a part is out of order, missing or lost, or is not the named one: the upload then
    /// stays open. Otherwise as for [`ObjectWriter::finish`](crate::ObjectWriter::finish).
    pub async fn complete_with(&self, parts: &[PartChoice], digests: Digests) -> Result<ObjectStat, ObjectError> {
        let complete = async {
            check_order(parts)?;
            self.objects.check_origin_only(self.key(), self.version()).await?;
            let limit = self.objects.limit()?;
            let send = |deadline| self.send_complete(parts, &digests, deadline);
            let published = self.session.await_publish(Checksum::default(), limit, send).await;
            let stat = published.map_err(|error| self.as_upload_error(error))?;
            match self.objects.options.wait_for_origin {
                Some(timeout) => persist::await_upload(&self.objects, stat, timeout, limit).await,
                None => Ok(stat),
            }
        };
        self.objects.call("complete_multipart", complete).await
    }

    /// Ends the upload and frees its parts. Returns false if it was not open, which a lost reply can also cause.
    ///
    /// # Errors
    /// [`ObjectError::Call`] if the shard does not answer.
    pub async fn abort(&self) -> Result<bool, ObjectError> {
        let abort = async {
            let deadline = self.objects.limit()?.step();
            let PutSession { shards, key, .. } = &self.session;
            let call = |shard: ShardId| async move {
                let request = self.session.message(shard);
                shards.control().call_leader(shard.0, rpc::abort_multipart(&request), deadline).await
            };
            Ok(shards.routed(key, call).await?.was_open)
        };
        self.objects.call("abort_multipart", abort).await
    }

    #[boxed]
    async fn list_parts(&self) -> Result<v1::ListPartsReply, ObjectError> {
        let deadline = self.objects.limit()?.step();
        let PutSession { shards, key, .. } = &self.session;
        let call = |shard: ShardId| async move {
            let request = self.session.message(shard);
            shards.control().call_leader(shard.0, rpc::list_parts(&request), deadline).await
        };
        Ok(shards.routed(key, call).await?)
    }

    #[boxed]
    async fn send_complete(
        &self,
        parts: &[PartChoice],
        digests: &Digests,
        deadline: Instant,
    ) -> Result<Outcome, CallError> {
        let PutSession { shards, key, .. } = &self.session;
        let call = |shard: ShardId| async move {
            let request = v1::CompleteMultipartRequest {
                session: Some(self.session.message(shard)),
                numbers: parts.iter().map(|part| part.number).collect(),
                checksums: parts.iter().map(|part| part.checksum).collect(),
                attempts: parts.iter().map(|part| part.attempt.unwrap_or(0)).collect(),
                digests: objects::named_digests(digests),
                if_absent: self.objects.options.if_absent,
                if_version: self.objects.options.if_version.map(Into::into),
            };
            let control = shards.control();
            let reply = control.call_leader(shard.0, rpc::complete_multipart(&request), deadline).await?;
            control.record_reply(shard.0, reply.applied_ms, None);
            reply.outcome.ok_or_else(|| untrusted("the reply has no outcome"))
        };
        shards.routed(key, call).await
    }

    pub(super) fn ended(&self) -> ObjectError {
        ObjectError::NoSuchUpload { key: self.key().clone() }
    }

    /// Replaces the error of a put whose session has ended, which advises a retry.
    pub(super) fn as_upload_error(&self, error: ObjectError) -> ObjectError {
        if matches!(error, ObjectError::SessionEnded { .. }) { self.ended() } else { error }
    }
}

impl fmt::Debug for Multipart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Multipart").field("key", self.key()).field("version", &self.version()).finish_non_exhaustive()
    }
}

pub(super) fn check_number(number: u32) -> Result<(), ObjectError> {
    if !(1..=PARTS_MAX).contains(&number) {
        return Err(ObjectError::InvalidPart { number, why: format!("must have a number from 1 to {PARTS_MAX}") });
    }
    Ok(())
}

fn digests_of(part: &v1::PartInfo) -> Result<Digests, CallError> {
    objects::digests(&part.digests).map_err(|error| untrusted(&error.to_string()))
}

fn check_order(parts: &[PartChoice]) -> Result<(), ObjectError> {
    parts.iter().try_for_each(|part| check_number(part.number))?;
    parts.windows(2).find(|pair| pair[0].number >= pair[1].number).map_or(Ok(()), |pair| {
        let why = format!("follows part {}: list the parts in ascending order", pair[0].number);
        Err(ObjectError::InvalidPart { number: pair[1].number, why })
    })
}

pub(super) fn wall_time(ms: u64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_millis(ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn send<T: Send>(_: T) {}

    /// Compiles only if every future can move between threads.
    fn calls(objects: &Objects, upload: &Multipart, mut writer: PartWriter) {
        send((objects.begin_multipart("a"), objects.list_multiparts("a", None, 1)));
        send((upload.create_part(1), upload.put_part(1, "a"), upload.parts(), upload.complete(&[]), upload.abort()));
        send(writer.write(b"a"));
        send(writer.finish());
    }

    const _: fn(&Objects, &Multipart, PartWriter) = calls;

    #[test]
    fn a_completion_names_its_first_part_out_of_order_or_range() {
        let blamed = |numbers: &[u32]| {
            let parts: Vec<_> = numbers.iter().map(|&number| PartChoice::new(number, 0, None)).collect();
            check_order(&parts).err().map(|error| error.to_string().split(' ').nth(1).unwrap().to_owned())
        };
        assert_eq!([blamed(&[]), blamed(&[1, 7, 10_000])], [None, None]);
        let refused = [blamed(&[0]), blamed(&[10_001]), blamed(&[3, 3]), blamed(&[1, 5, 4])];
        assert_eq!(refused.map(Option::unwrap), ["0", "10001", "3", "4"]);
    }
}
