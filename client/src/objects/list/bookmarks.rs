//! Remembers where recent listings of an origin have stopped.
//!
//! An application continues a listing by its last key, but an origin continues by a token. `query` stores each token
//! here, and looks it up for the next page.

use bytes::Bytes;
use parking_lot::Mutex;
use quarry_wire::object::ObjectKey;
use std::{collections::VecDeque, time::Duration};
use tokio::time::Instant;

const BOOKMARKS_MAX: usize = 16;
/// An old token could skip objects that were added to the origin since.
const BOOKMARK_LIFE: Duration = Duration::from_secs(30);

/// The origin's latest continuation tokens. Without one, some origins list from the start for every page.
#[derive(Debug, Default)]
pub(crate) struct Bookmarks(Mutex<VecDeque<Bookmark>>);

#[derive(Debug)]
struct Bookmark {
    prefix: Bytes,
    /// The token continues after this key.
    key: ObjectKey,
    token: Bytes,
    made: Instant,
}

impl Bookmarks {
    /// The token that is closest before `after`, or an empty one.
    pub(super) fn find(&self, prefix: &Bytes, after: Option<&ObjectKey>) -> Bytes {
        let mut all = self.0.lock();
        all.retain(|it| it.made.elapsed() < BOOKMARK_LIFE);
        let usable = all.iter().filter(|it| it.prefix == prefix && Some(&it.key) <= after);
        usable.max_by_key(|it| &it.key).map(|it| it.token.clone()).unwrap_or_default()
    }

    pub(super) fn add(&self, prefix: Bytes, key: ObjectKey, token: Bytes) {
        let mut all = self.0.lock();
        all.retain(|it| it.prefix != prefix || it.key != key);
        all.truncate(BOOKMARKS_MAX - 1);
        all.push_front(Bookmark { prefix, key, token, made: Instant::now() });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_token_is_used_only_for_its_prefix_after_its_key_and_while_it_is_recent() {
        let (bookmarks, key) = (Bookmarks::default(), |text| ObjectKey::new(text).unwrap());
        bookmarks.add("a".into(), key("a3"), "third".into());
        bookmarks.add("a".into(), key("a6"), "sixth".into());
        let find = |prefix: &'static str, after| bookmarks.find(&prefix.into(), Some(&key(after)));
        assert_eq!([find("a", "a2"), find("a", "a5"), find("a", "a6"), find("", "a6")], ["", "third", "sixth", ""]);
        assert_eq!(bookmarks.find(&"a".into(), None), "");
        tokio::time::advance(BOOKMARK_LIFE).await;
        assert_eq!(find("a", "a6"), "");
    }
}
