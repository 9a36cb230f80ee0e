//! Lists keys in byte order from a store that lists either in that order or in *tree order*.
//!
//! Tree order puts `/` before all other characters, as SeaweedFS and Azure with a hierarchical namespace do. The orders
//! differ only between a directory `model/` and its *low siblings*, such as `model.json`: names that go on with a
//! character below `/`. A store does not announce its order, so the rules here hold for both.
//!
//! A listing is a set of cursors, each over the names that start with its *scope*. It begins with one for the prefix,
//! and adds one wherever a page may have skipped keys. A call reads one page per cursor, and returns the keys up to the
//! point where all cursors are complete. A cursor moves only when all keys of its page have been returned.
//!
//! A *marker* here is the store's own continuation token. The *token* that this module returns encodes all cursors.

use crate::{
    ListRequest, Listing, OriginError, Reply,
    names::{Listed, Properties, classify, listing, name_of},
    page_checksums,
};
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
};

/// The characters of keys that are below `/`.
const LOW: RangeInclusive<u8> = b' '..=b'.';
/// Starts a token. Other tokens come from another release, and are ignored.
const TOKEN_TAG: &str = "cursors";
const TOKEN_ESCAPES: &AsciiSet = &CONTROLS.add(b' ').add(b'%').add(b'\\');

/// A store's own listing. Its names include the origin's prefix.
pub(crate) trait Pager: Sync {
    /// Whether a page can start after a name.
    const CAN_SEEK: bool;
    const PAGE_MAX: u32;

    fn page<'a>(&'a self, request: PageRequest<'a>) -> Reply<'a, Page>;
}

#[derive(Clone, Copy, Default)]
pub(crate) struct PageRequest<'a> {
    pub(crate) prefix: &'a str,
    /// The [`Page::next`] of the previous page, or empty.
    pub(crate) marker: &'a str,
    /// Empty, or a name with the prefix. It is set only without a marker.
    pub(crate) start_after: &'a str,
    /// Whether each directory is listed as one name that ends with a slash.
    pub(crate) is_shallow: bool,
    pub(crate) size: u32,
}

pub(crate) struct Page {
    /// In any order, each with its properties if it is an object.
    pub(crate) names: Vec<(String, Option<Properties>)>,
    /// `None` on the last page.
    pub(crate) next: Option<String>,
    /// Whether the store is known to list in byte order, which saves requests.
    pub(crate) is_in_byte_order: bool,
}

#[derive(Default)]
struct Cursor {
    marker: String,
    /// Whether the page may start with many keys that are not wanted, so that it should be large.
    is_behind: bool,
}

/// Cursors by their scopes.
type Cursors = BTreeMap<String, Cursor>;

/// A page that a cursor has read in this call.
struct Visit {
    scope: String,
    marker: String,
    next: Option<String>,
    /// The greatest wanted key of the page.
    greatest: Option<String>,
}

/// One page of the keys below `root`, the origin's prefix.
pub(crate) async fn list<P: Pager>(pager: &P, root: &str, request: ListRequest<'_>) -> Result<Listing, OriginError> {
    let prefix = format!("{root}{}", request.prefix);
    let resumed = request.resume.and_then(|token| decode(token, &prefix));
    let start = || (String::new(), Cursors::from([(prefix.clone(), Cursor::default())]));
    let (returned, mut cursors) = resumed.unwrap_or_else(start);
    let after_key = request.after.max(&returned);
    let after = format!("{root}{after_key}");
    let limit = request.limit.max(1);

    let mut found = BTreeMap::new();
    let mut visits = Vec::new();
    // The name up to which `found` is complete; `None` if it has all keys.
    let mut bound: Option<String> = None;
    let is_within = |bound: &Option<String>, name: &str| bound.as_deref().is_none_or(|bound| name <= bound);
    // A new scope extends the current one, so it is still ahead in this order.
    while let Some(first) = cursors.first_entry().filter(|first| is_within(&bound, first.key())) {
        let (scope, Cursor { marker, is_behind }) = first.remove_entry();
        // All names of this scope are before `after`.
        if scope < after && !after.starts_with(&scope) {
            continue;
        }
        let must_skip = marker.is_empty() && scope < after;
        let start_after = if must_skip && P::CAN_SEEK { &after } else { "" };
        let size = if is_behind || must_skip && !P::CAN_SEEK { P::PAGE_MAX } else { limit };
        let wanted = PageRequest { prefix: &scope, marker: &marker, start_after, is_shallow: false, size };
        let page = page_past_checksums(pager, root, wanted).await?;
        let names = page.names.iter().map(|(name, _)| name.as_str());
        let end = names.filter(|name| name.starts_with(&scope)).max().unwrap_or_default();
        if !page.is_in_byte_order {
            let mut scopes = directories_before(start_after, scope.len());
            if page.next.is_some() {
                scopes.extend(low_siblings(pager, end, scope.len(), &after).await?);
            }
            for scope in scopes {
                cursors.entry(scope).or_default();
            }
        }
        if page.next.is_some() && is_within(&bound, end) {
            bound = Some(end.to_owned());
        }
        let wanted = page.names.into_iter().filter(|(name, _)| name.starts_with(&scope) && *name > after);
        let entries: BTreeMap<_, _> = wanted.filter_map(|(name, object)| entry(root, name, object?)).collect();
        let greatest = entries.last_key_value().map(|(_, entry)| name_of(entry).to_owned());
        found.extend(entries);
        visits.push(Visit { scope, marker, next: page.next, greatest });
    }

    let complete = found.into_iter().take_while(|(name, _)| is_within(&bound, name));
    let entries: Vec<Listed> = complete.map(|(_, entry)| entry).take(limit as usize).collect();
    let returned = entries.last().map_or(after_key, name_of);
    // A cursor whose page has keys that were not returned reads that page again. The others advance, or end.
    for Visit { scope, marker, next, greatest } in visits {
        if greatest.as_ref().is_some_and(|key| key.as_str() > returned) {
            cursors.insert(scope, Cursor { marker, is_behind: true });
        } else if let Some(marker) = next {
            cursors.insert(scope, Cursor { marker, is_behind: greatest.is_none() });
        }
    }
    let resume = if cursors.is_empty() { None } else { Some(encode(returned, &cursors)) };
    Ok(listing(entries, resume))
}

/// Reads a page. If that ends among the page checksums, of which there may be millions, adds the page after them.
async fn page_past_checksums<P: Pager>(pager: &P, root: &str, request: PageRequest<'_>) -> Result<Page, OriginError> {
    let mut page = pager.page(request).await?;
    let folder = format!("{root}{}", page_checksums::FOLDER);
    let last = page.names.iter().map(|(name, _)| name).max();
    if P::CAN_SEEK && page.next.is_some() && last.is_some_and(|name| name.starts_with(&folder)) {
        let following = pager.page(PageRequest { marker: "", start_after: &format!("{folder}~"), ..request }).await?;
        page.names.extend(following.names);
        page.next = following.next;
    }
    Ok(page)
}

fn entry(root: &str, name: String, properties: Properties) -> Option<(String, Listed)> {
    let listed = classify(name.strip_prefix(root)?, properties)?;
    Some((name, listed))
}

/// The directories that a seek to `name` skips in tree order, although their keys are greater. SeaweedFS also skips
/// the directory `name` itself, so that one gets a cursor with or without its slash.
fn directories_before(name: &str, from: usize) -> Vec<String> {
    let ends = (from..=name.len()).filter(|&at| name.as_bytes().get(at).is_none_or(|byte| LOW.contains(byte)));
    let stems = ends.map(|at| &name[..at]).filter(|stem| !stem.is_empty() && !stem.ends_with('/'));
    let own = if name.len() > from { name.strip_suffix('/') } else { None };
    stems.chain(own).map(|stem| format!("{stem}/")).collect()
}

/// The scopes of wanted keys that are less than `name`, but follow it in tree order.
async fn low_siblings<P: Pager>(pager: &P, name: &str, from: usize, after: &str) -> Result<Vec<String>, OriginError> {
    let mut scopes = Vec::new();
    for at in (from..name.len()).filter(|&at| name.as_bytes()[at] == b'/' && after < &name[..=at]) {
        let stem = &name[..at];
        let request = PageRequest { prefix: stem, is_shallow: true, size: P::PAGE_MAX.min(100), ..Default::default() };
        let page = pager.page(request).await?;
        let following = page.names.iter().filter_map(|(name, _)| name.strip_prefix(stem)?.bytes().next());
        let seen: BTreeSet<u8> = following.filter(|byte| *byte != b'/').collect();
        // In both orders, later pages have no character below the greatest of this page, other than the slash.
        let may_follow = |byte: &u8| page.next.is_some() && Some(byte) > seen.last();
        let low = LOW.filter(|byte| seen.contains(byte) || may_follow(byte));
        scopes.extend(low.map(|byte| format!("{stem}{}", char::from(byte))));
    }
    Ok(scopes)
}

/// The token of a listing that has one cursor, for all of `prefix`, at `marker`.
pub(crate) fn token_at(prefix: &str, marker: &str) -> String {
    encode("", &Cursors::from([(prefix.to_owned(), Cursor { marker: marker.to_owned(), is_behind: false })]))
}

/// The marker of the token's cursor for all of `prefix`, if that cursor has moved and has not ended.
pub(crate) fn marker_of(token: &str, prefix: &str) -> Option<String> {
    Some(decode(token, prefix)?.1.remove(prefix)?.marker).filter(|marker| !marker.is_empty())
}

/// A token has the tag, the last returned key, and three fields per cursor, with spaces between them.
fn encode(returned: &str, cursors: &Cursors) -> String {
    let cursors =
        cursors.iter().flat_map(|(scope, it)| [scope.as_str(), &it.marker, if it.is_behind { "behind" } else { "" }]);
    let fields = [TOKEN_TAG, returned].into_iter().chain(cursors);
    fields.map(|field| utf8_percent_encode(field, TOKEN_ESCAPES).to_string()).collect::<Vec<_>>().join(" ")
}

/// A token comes from a client, so its scopes must not lead outside `prefix`.
fn decode(token: &str, prefix: &str) -> Option<(String, Cursors)> {
    let fields = token.split(' ').map(|field| percent_decode_str(field).decode_utf8().ok().map(String::from));
    let fields: Vec<String> = fields.collect::<Option<_>>()?;
    let [tag, returned, cursors @ ..] = &fields[..] else { return None };
    let (cursors @ [_, ..], []) = cursors.as_chunks() else { return None };
    let cursor = |[scope, marker, behind]: &[String; 3]| {
        let cursor = Cursor { marker: marker.clone(), is_behind: !behind.is_empty() };
        if scope.starts_with(prefix) { Some((scope.clone(), cursor)) } else { None }
    };
    let cursors = cursors.iter().map(cursor).collect::<Option<_>>()?;
    if tag == TOKEN_TAG { Some((returned.clone(), cursors)) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;
    use std::sync::atomic::{AtomicUsize, Ordering};

    /// Names in the order of the store, below the prefix `p/`.
    struct Store<const CAN_SEEK: bool> {
        names: Vec<String>,
        slash: &'static str,
        requests: AtomicUsize,
    }

    impl<const CAN_SEEK: bool> Store<CAN_SEEK> {
        /// The store sorts a slash like `slash`.
        fn new(keys: &[&str], slash: &'static str) -> Self {
            let mut names: Vec<_> = keys.iter().map(|key| format!("p/{key}")).chain(["p0".to_owned()]).collect();
            names.sort_by_key(|name| name.replace('/', slash));
            Self { names, slash, requests: AtomicUsize::new(0) }
        }

        /// Lists to the end. Without `keeps_tokens`, it uses a token only after an empty page, as a new client does.
        fn keys(&self, prefix: &str, after: &str, limit: u32, keeps_tokens: bool) -> Vec<String> {
            let (mut keys, mut resume) = (Vec::<String>::new(), None);
            for _ in 0..1_000 {
                let after = if keeps_tokens { after } else { keys.last().map_or(after, String::as_str) };
                let request = ListRequest { prefix, after, resume: resume.as_deref(), limit };
                let page = list(self, "p/", request).now_or_never().unwrap().unwrap();
                assert!(page.entries.len() <= limit as usize);
                keys.extend(page.entries.iter().map(|entry| entry.key.to_string()));
                let Some(token) = page.resume else { return keys };
                resume = if keeps_tokens || page.entries.is_empty() { Some(token) } else { None };
            }
            panic!("the listing does not end");
        }
    }

    impl<const CAN_SEEK: bool> Pager for Store<CAN_SEEK> {
        const CAN_SEEK: bool = CAN_SEEK;
        const PAGE_MAX: u32 = 3;

        fn page<'a>(&'a self, request: PageRequest<'a>) -> Reply<'a, Page> {
            self.requests.fetch_add(1, Ordering::Relaxed);
            let PageRequest { prefix, marker, start_after, is_shallow, size } = request;
            assert!(CAN_SEEK || start_after.is_empty());
            let start = marker.max(start_after).replace('/', self.slash);
            let names = self.names.iter().filter(|it| it.starts_with(prefix) && it.replace('/', self.slash) > start);
            let cut = |name: &'a String| match name[prefix.len()..].find('/') {
                Some(at) if is_shallow => &name[..=prefix.len() + at],
                _ => name,
            };
            let mut names: Vec<_> = names.map(cut).collect();
            names.dedup();
            let next = if names.len() > size as usize { Some(names[size as usize - 1].to_owned()) } else { None };
            let empty = || Properties { etag: String::new(), length: 0, modified: None, is_archived: false };
            let names = names.iter().take(size as usize).map(|&name| (name.to_owned(), Some(empty())));
            Box::pin(std::future::ready(Ok(Page { names: names.collect(), next, is_in_byte_order: false })))
        }
    }

    #[test]
    fn the_page_checksums_hide_no_key_and_are_skipped_where_a_store_can_seek() {
        let keys = [".a", ".quarry-x", ".quarry.y/z", "a", "b/c"];
        let hidden: Vec<_> = (0..200).map(|number| format!("{}{number:02x}/f", page_checksums::FOLDER)).collect();
        let names: Vec<_> = hidden.iter().map(String::as_str).chain(keys).collect();
        for (slash, limit) in [("/", 1), ("/", 3), ("\0", 1), ("\0", 3)] {
            let s3 = Store::<true>::new(&names, slash);
            assert_eq!(s3.keys("", "", limit, true), keys);
            assert!(s3.requests.into_inner() < 60, "{slash:?} by {limit}");
            assert_eq!(Store::<false>::new(&names, slash).keys("", "", limit, true), keys);
        }
    }

    #[test]
    fn both_orders_give_every_key_in_byte_order_wherever_a_page_ends() {
        let all = ["a b", "a-1", "a-2/x", "a-3", "a.j", "a.k/l", "a/b.c", "a/b/", "a/b/c", "a/b/d", "a/c", "a0", "b/c"];
        // Every 127th subset, and the whole set.
        for subset in (0..1 << all.len()).rev().step_by(127) {
            let names: Vec<_> = (0..all.len()).filter(|bit| subset >> bit & 1 == 1).map(|bit| all[bit]).collect();
            for slash in ["/", "\0"] {
                let (s3, azure) = (Store::<true>::new(&names, slash), Store::<false>::new(&names, slash));
                for (prefix, after) in
                    [("", ""), ("", "a/"), ("a", "a-2"), ("", "a.j"), ("a/", "a"), ("a/b", "a/b.c"), ("a", "b")]
                {
                    let is_wanted = |name: &&str| name.starts_with(prefix) && *name > after && !name.ends_with('/');
                    let expected: Vec<_> = names.iter().copied().filter(is_wanted).collect();
                    for (limit, tokens) in [(1, true), (2, false), (2, true), (3, true)] {
                        let case = || format!("{names:?} {slash:?}: {prefix:?} after {after:?} by {limit}, {tokens}");
                        assert_eq!(s3.keys(prefix, after, limit, tokens), expected, "{}", case());
                        assert_eq!(azure.keys(prefix, after, limit, tokens), expected, "{}", case());
                    }
                }
            }
        }
    }

    #[test]
    fn every_name_that_is_no_key_is_reported_once() {
        let all = ["../up", ".quarry/own", "a", "a//b", "a/c.", "a/d/", "b\n", "c\\d", "d/./e", "d/./f"];
        for (slash, limit) in [("/", 1), ("/", 3), ("\0", 1), ("\0", 2)] {
            let (store, mut resume) = (Store::<true>::new(&all, slash), None);
            let (mut keys, mut left_out) = (Vec::new(), Vec::new());
            loop {
                let request = ListRequest { prefix: "", after: "", resume: resume.as_deref(), limit };
                let page = list(&store, "p/", request).now_or_never().unwrap().unwrap();
                keys.extend(page.entries.iter().map(|it| it.key.to_string()));
                left_out.extend(page.left_out.into_iter().map(|it| it.name));
                resume = page.resume;
                if resume.is_none() {
                    break;
                }
            }
            assert_eq!(keys, ["a", "a/c.", "c\\d"]);
            assert_eq!(left_out, ["../up", "a//b", "b\n", "d/./e", "d/./f"]);
        }
    }

    #[test]
    fn large_siblings_cost_a_few_requests_per_page_without_seeks() {
        let keys = ["train-more/", "train/"].map(|directory| (100..190).map(move |it| format!("{directory}{it}")));
        let keys: Vec<String> = keys.into_iter().flatten().collect();
        for slash in ["/", "\0"] {
            let store = Store::<false>::new(&keys.iter().map(String::as_str).collect::<Vec<_>>(), slash);
            assert_eq!(store.keys("", "", 3, true), keys);
            let requests = store.requests.into_inner();
            assert!(requests < 5 * keys.len() / 3, "{requests}");
        }
    }

    #[test]
    fn a_token_of_another_release_or_for_another_prefix_is_ignored() {
        let store = Store::<true>::new(&["a", "b", "c"], "/");
        for token in ["1/opaque+token=", "a\\marker", "cursors a", "cursors b p0  "] {
            let request = ListRequest { prefix: "", after: "a", resume: Some(token), limit: 1 };
            let page = list(&store, "p/", request).now_or_never().unwrap().unwrap();
            assert_eq!(page.entries[0].key.as_str(), "b", "{token}");
        }
    }
}
