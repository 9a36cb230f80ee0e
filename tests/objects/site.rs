//! A namespace of objects with its origin, and the checks that the tests of this suite share.

use crate::store::Store;
use bytes::Bytes;
use quarry_client::{
    Client, Deletion, ObjectError, ObjectKey, ObjectOptions, ObjectStat, Objects, PAGE_PAYLOAD_BYTES, Unuploaded,
    UploadMode, UploadState, with_deadline,
};
use quarry_tests::{eventually, limited, seed::pattern};
use std::time::Duration;
use tokio::time::Instant;

/// The deadline of every wait. It exceeds the longest backoff of an upload by far.
pub(crate) const PATIENCE: Duration = Duration::from_secs(90);
#[expect(clippy::cast_possible_truncation, reason = "a page has 4 MiB")]
pub(crate) const PAGE: usize = PAGE_PAYLOAD_BYTES as usize;
pub(crate) const SMALL: usize = 10_000;
/// The shortest object that is staged and committed. A smaller one takes a single request.
pub(crate) const ONE_PART: usize = (1 << 20) + 1;
/// The length of an object of two parts.
pub(crate) const TWO_PARTS: usize = 4 * PAGE + SMALL;

/// Asserts that a result is an error of this shape.
macro_rules! assert_fails {
    ($result:expr, $error:pat $(if $guard:expr)?) => {
        match $result {
            Err($error) $(if $guard)? => {}
            Err(other) => panic!("expected {}, found {other:?}", stringify!($error)),
            Ok(_) => panic!("expected {}, found success", stringify!($error)),
        }
    };
}
pub(crate) use assert_fails;

/// Bytes that differ for every key and length.
pub(crate) fn content(key: &str, length: usize) -> Bytes {
    pattern((u64::from(crc32c::crc32c(key.as_bytes())) << 32) ^ length as u64, length).into()
}

/// Repeats a call with a short deadline until it fails in the expected way. On a busy machine it may time out first.
pub(crate) async fn wait_for_error<T>(
    what: &str,
    call: impl AsyncFn() -> Result<T, ObjectError>,
    is_expected: impl Fn(&ObjectError) -> bool,
) {
    eventually(PATIENCE, what, async || {
        let result = with_deadline(Instant::now() + Duration::from_secs(2), Box::pin(call())).await;
        let error = result.err().unwrap_or_else(|| panic!("the call succeeded instead of: {what}"));
        assert!(is_expected(&error) || error.is_retryable(), "{what}: {error:?}");
        is_expected(&error).then_some(())
    })
    .await;
}

pub(crate) struct Site {
    pub(crate) client: Client,
    pub(crate) objects: Objects,
    pub(crate) store: Store,
}

impl Site {
    /// Puts the [`content`] of `key`.
    pub(crate) async fn put(&self, key: &str, length: usize) -> ObjectStat {
        self.put_with(key, length, ObjectOptions::new()).await
    }

    pub(crate) async fn put_manual(&self, key: &str, length: usize) -> ObjectStat {
        self.put_with(key, length, ObjectOptions::new().upload(UploadMode::Manual)).await
    }

    pub(crate) async fn put_with(&self, key: &str, length: usize, options: ObjectOptions) -> ObjectStat {
        let put = self.objects.with_options(options).put(key, content(key, length)).await;
        put.unwrap_or_else(|error| panic!("{}: {error:?}", self.name(key)))
    }

    pub(crate) async fn stat(&self, key: &str) -> ObjectStat {
        self.objects.stat(key).await.unwrap().unwrap_or_else(|| panic!("{} is not found", self.name(key)))
    }

    pub(crate) async fn persist(&self, key: &str) -> Result<ObjectStat, ObjectError> {
        self.objects.persist(&[ObjectKey::new(key).unwrap()], PATIENCE).await.remove(0)
    }

    pub(crate) async fn wait_until(&self, key: &str, what: &str, holds: impl Fn(&ObjectStat) -> bool) -> ObjectStat {
        let mut last = None;
        eventually(PATIENCE, format!("{} {what}", self.name(key)), async || {
            let stat = self.objects.stat(key).await.ok()??;
            if last.replace((stat.state, stat.detail.clone())) != Some((stat.state, stat.detail.clone())) {
                eprintln!("{}: {:?} {}", self.name(key), stat.state, stat.detail);
            }
            holds(&stat).then_some(stat)
        })
        .await
    }

    pub(crate) async fn wait_for(&self, key: &str, state: UploadState) -> ObjectStat {
        self.wait_until(key, &format!("is {state}"), |stat| stat.state == Some(state)).await
    }

    /// Waits for the upload, without a persist, and compares the origin's bytes.
    pub(crate) async fn assert_uploads(&self, key: &str, length: usize) -> ObjectStat {
        let stat = self.wait_for(key, UploadState::Uploaded).await;
        assert!(self.store.get(key).await == Some(content(key, length)), "the origin lacks {}", self.name(key));
        stat
    }

    pub(crate) async fn assert_reads(&self, key: &str, length: usize) {
        let found = self.objects.get(key).await.unwrap_or_else(|error| panic!("{}: {error:?}", self.name(key)));
        assert!(found == Some(content(key, length)), "{} has other bytes, or is not found", self.name(key));
    }

    /// Deletes an object, and waits until its tombstone has ended.
    pub(crate) async fn delete(&self, key: &str) {
        let has_ended = async || (self.objects.delete(key).await.unwrap() != Deletion::Pending).then_some(());
        eventually(PATIENCE, format!("the delete of {} ends", self.name(key)), has_ended).await;
    }

    pub(crate) async fn assert_gone(&self, key: &str) {
        assert!(self.store.get(key).await.is_none(), "the origin has {}", self.name(key));
        assert!(self.objects.get(key).await.unwrap().is_none(), "{} can be read", self.name(key));
    }

    /// The keys with this prefix, listed in pages of `limit`.
    pub(crate) async fn keys(&self, prefix: &str, limit: usize) -> Vec<String> {
        let (mut keys, mut after) = (Vec::new(), None);
        loop {
            let page = self.objects.list(prefix, after.as_ref(), limit).await.unwrap();
            assert!(page.entries.len() <= limit);
            keys.extend(page.entries.iter().map(|entry| entry.key.to_string()));
            after = page.after;
            if after.is_none() {
                return keys;
            }
        }
    }

    /// Clears the namespace, which then knows its objects only from the origin.
    pub(crate) async fn forget(&self) {
        let admin = limited::admin(&self.client).await;
        let clear = admin.clear_namespace(&self.objects.info().name, Unuploaded::Refuse);
        with_deadline(Instant::now() + PATIENCE, Box::pin(clear)).await.unwrap();
    }

    fn name(&self, key: &str) -> String {
        format!("{}/{key}", self.store.url())
    }
}
