//! The settings of a namespace of objects, and the options of its puts.

use super::error::ObjectError;
use crate::client::NamespaceSpec;
use quarry_proto::{refusal::Refusal, v1};
use quarry_wire::{
    limits::{COPIES_MAX, HOLD_MAX},
    object::{Metadata, NAMED_MAX, Named, ObjectKey, ObjectPolicy, OriginUrl, UploadMode, is_content_type},
    units::millis,
    version::Version,
};
use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

/// The settings of a new namespace of objects. [`Client::set_namespace`](crate::Client::set_namespace) changes some.
#[derive(Clone, PartialEq, Eq, Debug)]
#[must_use]
pub struct ObjectsSpec {
    pub(crate) namespace: NamespaceSpec,
    policy: ObjectPolicy,
    /// Whether the origin is a default, which must have no objects.
    pub(crate) is_origin_default: bool,
    upload: Option<UploadMode>,
    pub(crate) overwrite: bool,
}

impl ObjectsSpec {
    /// A namespace with two copies of each page and no origin.
    pub fn new(name: impl Into<String>) -> Self {
        Self {
            namespace: NamespaceSpec::durable(name),
            policy: ObjectPolicy::new(None),
            is_origin_default: false,
            upload: None,
            overwrite: false,
        }
    }

    /// Uploads objects to `origin`, and reads unknown keys from there.
    pub fn origin(mut self, origin: OriginUrl) -> Self {
        self.policy.origin = Some(origin);
        self.is_origin_default = false;
        self
    }

    /// Like [`Self::origin`], for a URL that the program derives from the namespace's name. The creation fails if it has
    /// objects, because they may belong to an earlier namespace of that name.
    pub fn default_origin(self, origin: OriginUrl) -> Self {
        Self { is_origin_default: true, ..self.origin(origin) }
    }

    /// Keeps this many copies of each page by default, 1 to 3.
    pub const fn copies(mut self, copies: u8) -> Self {
        self.namespace.copies = copies;
        self
    }

    /// Lets a put succeed with this many copies; see [`NamespaceSpec::least`].
    pub const fn min_copies(mut self, copies: u8) -> Self {
        self.namespace.least = Some(copies);
        self
    }

    /// Limits the bytes in the cluster, counting all copies. Uploaded objects lose their pages to make room.
    pub const fn quota_bytes(mut self, quota_bytes: u64) -> Self {
        self.namespace.quota_bytes = Some(quota_bytes);
        self
    }

    /// Sets the default upload mode. It is otherwise auto with an origin, and never without one.
    pub const fn upload(mut self, upload: UploadMode) -> Self {
        self.upload = Some(upload);
        self
    }

    /// Sets the default TTL; see [`ObjectOptions::ttl`].
    pub const fn ttl(mut self, ttl: Duration) -> Self {
        self.policy.hold = Some(ttl);
        self
    }

    /// Limits what one node uploads per second, to at least 64 KiB.
    pub const fn upload_rate(mut self, bytes_per_second: u64) -> Self {
        self.policy.upload_bytes_per_second = Some(bytes_per_second);
        self
    }

    /// Limits the parts that one node uploads at once, 1 to 1,024. The default is 16.
    pub const fn upload_parts(mut self, parts: u32) -> Self {
        self.policy.upload_parts = parts;
        self
    }

    /// Sets how long a node relies on the origin's metadata before it asks again. The default is 5 s.
    pub const fn revalidate_after(mut self, period: Duration) -> Self {
        self.policy.revalidate_after = period;
        self
    }

    /// Lets a put replace an existing object, unless another program wrote it. By default an object is created once.
    pub const fn overwrite(mut self, overwrite: bool) -> Self {
        self.overwrite = overwrite;
        self
    }

    /// Validates the policy by the cluster's rules.
    pub(crate) fn check(&self) -> Result<ObjectPolicy, ObjectError> {
        check_hold(self.policy.hold)?;
        if self.policy.upload_bytes_per_second == Some(0) {
            return Err(ObjectError::invalid("upload rate", "at least 64 KiB per second", 0));
        }
        let upload = self.upload.unwrap_or_else(|| ObjectPolicy::new(self.policy.origin.clone()).upload);
        let message = v1::ObjectPolicy::from(&ObjectPolicy { upload, ..self.policy.clone() });
        ObjectPolicy::try_from(message).map_err(|refusal| match refusal {
            Refusal::Malformed(it) => ObjectError::invalid(&it.field, &it.expected, it.found),
            other => ObjectError::invalid("the policy", "valid", other),
        })
    }
}

/// Options of puts; see [`Objects::with_options`](crate::Objects::with_options). The namespace has the defaults.
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct ObjectOptions {
    /// Set only by `begin_multipart`.
    pub(crate) multipart: bool,
    pub(crate) if_absent: bool,
    /// Whether the put fails if the origin cannot say that the key is free.
    pub(crate) needs_check: bool,
    pub(crate) if_version: Option<Version>,
    pub(crate) if_etag: Option<String>,
    pub(crate) copies: Option<u8>,
    pub(crate) wait_for_origin: Option<Duration>,
    pub(crate) upload: Option<UploadMode>,
    pub(crate) hold: Option<Duration>,
    pub(crate) content_type: String,
    pub(crate) after: Arc<[Named]>,
    pub(crate) metadata: Metadata,
    pub(crate) expected_length: Option<u64>,
    pub(crate) progress: Option<Progress>,
    pub(crate) read_once: bool,
    pub(crate) timeout: Option<Duration>,
    pub(crate) cluster_only: bool,
    pub(crate) include_origin_only: bool,
}

impl ObjectOptions {
    /// The namespace's defaults.
    pub fn new() -> Self {
        Self::default()
    }

    /// Keeps this many copies of each page, 1 to 3.
    pub const fn copies(mut self, copies: u8) -> Self {
        self.copies = Some(copies);
        self
    }

    /// Returns from a put only when the origin has the object, and waits at most `timeout` for that after the object is
    /// stored in the cluster. Needs upload mode auto.
    pub const fn wait_for_origin(mut self, timeout: Duration) -> Self {
        self.wait_for_origin = Some(timeout);
        self
    }

    /// Selects when the object is uploaded.
    pub const fn upload(mut self, upload: UploadMode) -> Self {
        self.upload = Some(upload);
        self
    }

    /// Frees the object's pages this long after the put, 1 ms to 30 days. It waits only for an upload that is due.
    /// Only a [marker](Self::after) whose upload is due postpones that, for itself and the objects that it names.
    pub const fn ttl(mut self, ttl: Duration) -> Self {
        self.hold = Some(ttl);
        self
    }

    /// Makes the object a marker, which is uploaded only after these objects of its namespace: at most
    /// [`NAMED_MAX`](crate::NAMED_MAX). Once its own upload is due, the cluster persists them. If one is missing,
    /// replaced or cannot be uploaded, the marker is `failed`, and its detail names that object. If one has already
    /// expired, the put fails with [`ObjectError::Expired`].
    pub fn after(mut self, objects: impl IntoIterator<Item = (ObjectKey, Version)>) -> Self {
        self.after = objects.into_iter().collect();
        self
    }

    /// Sets the content type: up to 256 printable ASCII characters.
    pub fn content_type(mut self, content_type: impl Into<String>) -> Self {
        self.content_type = content_type.into();
        self
    }

    /// Stores the user's pairs with the object, also in the origin.
    pub fn metadata(mut self, metadata: Metadata) -> Self {
        self.metadata = metadata;
        self
    }

    /// Announces the length of a put by [`create`](crate::Objects::create) or
    /// [`put_reader`](crate::Objects::put_reader), so that it reserves room as other puts do. The object may differ.
    pub const fn expected_length(mut self, bytes: u64) -> Self {
        self.expected_length = Some(bytes);
        self
    }

    /// Adds the bytes of each stored page to `progress`.
    pub fn progress(mut self, progress: Progress) -> Self {
        self.progress = Some(progress);
        self
    }

    /// Treats every read like a long one: it loads no page into the cluster's memory, and so evicts nothing. This suits
    /// a reader that covers an object once, in many ranges.
    pub const fn read_once(mut self, read_once: bool) -> Self {
        self.read_once = read_once;
        self
    }

    /// Replaces [`Options::timeout`](crate::Options::timeout) in all calls of the handle, including reads. It limits
    /// each step without progress, not a whole transfer.
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }

    /// Makes lists, stats, reads and deletes ignore the objects that only the origin knows, so that they work while it
    /// is down. An uploaded object without pages is still read from the origin.
    pub const fn cluster_only(mut self, cluster_only: bool) -> Self {
        self.cluster_only = cluster_only;
        self
    }

    /// Lets deletes remove objects that only the origin has. Those that Quarry did not upload need the role admin too.
    pub const fn include_origin_only(mut self, include: bool) -> Self {
        self.include_origin_only = include;
        self
    }

    /// Validates the options for a namespace with `policy`.
    pub(crate) fn check(&self, policy: &ObjectPolicy) -> Result<(), ObjectError> {
        if let Some(copies) = self.copies.filter(|copies| !(1..=COPIES_MAX).contains(&usize::from(*copies))) {
            return Err(ObjectError::invalid("copies", "a number from 1 to 3", copies));
        }
        check_hold(self.hold)?;
        check_after(&self.after)?;
        if self.multipart && !self.after.is_empty() {
            return Err(ObjectError::invalid("after", "empty in a multipart upload", self.after.len()));
        }
        if !is_content_type(&self.content_type) {
            let expected = "at most 256 printable ASCII characters without a leading or trailing space";
            return Err(ObjectError::invalid("content type", expected, format_args!("{:.300?}", self.content_type)));
        }
        let upload = self.upload.unwrap_or(policy.upload);
        let mode = format!("{upload:?}").to_lowercase();
        if policy.origin.is_none() && upload != UploadMode::Never {
            return Err(ObjectError::invalid("upload", "never, as the namespace has no origin", mode));
        }
        match self.wait_for_origin {
            Some(_) if policy.origin.is_none() => {
                Err(ObjectError::invalid("the namespace", "one with an origin to wait for", "none"))
            }
            Some(_) if upload != UploadMode::Auto => {
                Err(ObjectError::invalid("upload", "auto to wait for the origin", mode))
            }
            _ => Ok(()),
        }
    }
}

fn check_hold(hold: Option<Duration>) -> Result<(), ObjectError> {
    match hold.filter(|hold| millis(*hold) == 0 || *hold > HOLD_MAX) {
        Some(hold) => Err(ObjectError::invalid("hold", "a duration from 1 ms to 30 days", format_args!("{hold:?}"))),
        None => Ok(()),
    }
}

/// Counts the bytes that puts have stored so far. Clones share the count.
#[derive(Clone, Debug, Default)]
pub struct Progress(Arc<AtomicU64>);

impl Progress {
    /// A count of zero.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// The bytes stored so far, including those of puts that failed later.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    pub(crate) fn add(&self, bytes: u64) {
        self.0.fetch_add(bytes, Ordering::Relaxed);
    }
}

/// Validates the list of [`ObjectOptions::after`].
fn check_after(names: &[Named]) -> Result<(), ObjectError> {
    if names.len() > NAMED_MAX as usize {
        return Err(ObjectError::invalid("after", "a list of at most 100,000 objects", names.len()));
    }
    let unwritable = names.iter().find(|(key, _)| !key.is_writable());
    unwritable.map_or(Ok(()), |(key, _)| Err(ObjectError::invalid("after", "objects that Quarry wrote", key)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused<T: std::fmt::Debug>(result: Result<T, ObjectError>) -> String {
        match result {
            Err(ObjectError::InvalidOption { option, .. }) => option,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn the_upload_mode_follows_the_origin_in_any_order_of_the_settings() {
        let origin: OriginUrl = "folder://saved".parse().unwrap();
        let spec = || ObjectsSpec::new("saved");
        assert_eq!(spec().check().unwrap().upload, UploadMode::Never);
        assert_eq!(spec().origin(origin.clone()).check().unwrap().upload, UploadMode::Auto);
        assert_eq!(spec().upload(UploadMode::Manual).origin(origin).check().unwrap().upload, UploadMode::Manual);
        assert_eq!(refused(spec().upload(UploadMode::Auto).check()), "upload");
        assert_eq!(refused(spec().upload_rate(0).check()), "upload rate");
        assert_eq!(refused(spec().ttl(Duration::ZERO).check()), "hold");
    }

    #[test]
    fn the_message_for_an_invalid_ttl_says_ttl() {
        let error = ObjectsSpec::new("saved").ttl(Duration::ZERO).check().unwrap_err();
        assert_eq!(error.to_string(), "ttl must be a duration from 1 ms to 30 days, found 0ns");
    }

    #[test]
    fn a_put_waits_for_the_origin_only_with_upload_auto() {
        let policy = ObjectPolicy::new(Some("folder://saved".parse().unwrap()));
        let waiting = ObjectOptions::new().wait_for_origin(Duration::MAX);
        waiting.check(&policy).unwrap();
        assert_eq!(refused(waiting.check(&ObjectPolicy::new(None))), "the namespace");
        assert_eq!(refused(waiting.upload(UploadMode::Manual).check(&policy)), "upload");
        assert_eq!(refused(ObjectOptions::new().content_type("a\r\nb: c").check(&policy)), "content type");
        assert_eq!(refused(ObjectOptions::new().copies(0).check(&policy)), "copies");
    }
}
