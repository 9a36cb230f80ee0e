//! Lists the keys of an S3 origin, and fetches the pages for `cloud::list`.
//!
//! A client may take a resume token to any data node, also to one of the last release. Every
//! token that leaves this module is the store's own, for a position at or before the last returned key.
//!
//! `cloud::list` has a token of its own, called `cursors` here, because it needs several positions in a store that does
//! not list in byte order. A *marker* is the store's token. A name is *left out* if it is no valid key.

use super::{FOLDER_SUFFIX, S3};
use crate::{
    ListRequest, Listing, OriginError, OriginTime, Reply,
    cloud::{self, Element, Page, PageRequest, Pager, Request, malformed, unquoted},
    names::Properties,
};
use http::Method;
use percent_encoding::percent_decode_str;

/// Precedes the continuation token of a *wide* listing: one whose prefix lacks its last character.
const WIDE: char = '\0';
/// A call reports at most this many left-out names from pages without keys, so that the reply fits in a message. It
/// only counts the rest.
const SKIPPED_MAX: usize = 1_000;

impl S3 {
    pub(super) async fn list_keys(&self, request: ListRequest<'_>) -> Result<Listing, OriginError> {
        let prefix = format!("{}{}", self.prefix, request.prefix);
        // A store's token is a whole position only in byte order. Elsewhere each call seeks to `after`, so it must not
        // return before it has found a key.
        let is_in_byte_order = self.client.is_amazon().await;
        let mut cursors =
            if is_in_byte_order { request.resume.map(|marker| cloud::token_at(&prefix, marker)) } else { None };
        // The caller's `after` never passes a name that is left out, so such names do not end a call either.
        let mut skipped = Vec::new();
        let mut unreported = 0;
        loop {
            let request = ListRequest { resume: cursors.as_deref(), ..request };
            let Listing { entries, mut left_out, resume } = cloud::list(self, &self.prefix, request).await?;
            let may_return_empty = is_in_byte_order && left_out.is_empty() && skipped.is_empty();
            let resume = match resume {
                Some(next) if entries.is_empty() && !may_return_empty => {
                    skipped.append(&mut left_out);
                    unreported += skipped.len().saturating_sub(SKIPPED_MAX);
                    skipped.truncate(SKIPPED_MAX);
                    cursors = Some(next);
                    continue;
                }
                Some(next) => self.store_token(&next, &prefix).await?,
                None => None,
            };
            if unreported > 0
                && let Some(last) = skipped.last_mut()
            {
                last.why = format!("{}; the next {unreported} names are left out too", last.why);
            }
            skipped.append(&mut left_out);
            return Ok(Listing { entries, left_out: skipped, resume });
        }
    }

    /// The store's token for the position of `cursors`. If there is none, the token after the first name of `prefix`.
    async fn store_token(&self, cursors: &str, prefix: &str) -> Result<Option<String>, OriginError> {
        match cloud::marker_of(cursors, prefix).filter(|marker| !marker.starts_with(WIDE)) {
            Some(marker) => Ok(Some(marker)),
            None => Ok(self.page(PageRequest { prefix, size: 1, ..Default::default() }).await?.next),
        }
    }
}

impl Pager for S3 {
    const CAN_SEEK: bool = true;
    const PAGE_MAX: u32 = 1_000;

    fn page<'a>(&'a self, page: PageRequest<'a>) -> Reply<'a, Page> {
        Box::pin(async move {
            let is_amazon = self.client.is_amazon().await;
            let is_wide = !is_amazon && needs_wide_listing(page);
            let request = list_request(page, is_wide);
            let mut document = self.call(&request).await?.document("ListBucket").await?;
            // A restored object keeps its storage class. Only a store with archives gets the header that shows restores.
            if document.all("Contents").any(is_archived) {
                let request = request.header("x-amz-optional-object-attributes", "RestoreStatus");
                document = self.call(&request).await?.document("ListBucket").await?;
            }
            let names = names_in(&document);
            let next = match (document.get("IsTruncated"), document.get("NextContinuationToken")) {
                // The wide listing has passed the last name with the real prefix.
                _ if is_wide && names.iter().any(|(name, _)| !name.starts_with(page.prefix)) => None,
                ("true", "") => return Err(malformed("continuation token")),
                ("true", token) if is_wide => Some(format!("{WIDE}{token}")),
                ("true", token) => Some(token.to_owned()),
                _ => None,
            };
            Ok(Page { names, next, is_in_byte_order: is_amazon })
        })
    }
}

/// Whether to list with a shorter prefix, to avoid a fault of SeaweedFS 4.18. With the prefix `a` and a position within
/// `a/`, it lists only that directory and omits `ab`. Its tokens are names, so they show the position too.
fn needs_wide_listing(page: PageRequest<'_>) -> bool {
    let is_inside = |name: &str| name.strip_prefix(page.prefix).is_some_and(|rest| rest.starts_with('/'));
    page.marker.starts_with(WIDE) || is_inside(page.marker) || is_inside(page.start_after)
}

fn list_request(page: PageRequest<'_>, is_wide: bool) -> Request {
    let last = if is_wide { page.prefix.char_indices().next_back() } else { None };
    let prefix = last.map_or(page.prefix, |(at, _)| &page.prefix[..at]);
    let request = Request::new(Method::GET, "/".to_owned())
        .query("list-type", 2)
        .query("encoding-type", "url")
        .query("max-keys", page.size)
        .optional_query("prefix", prefix)
        .optional_query("continuation-token", page.marker.trim_start_matches(WIDE))
        .optional_query("start-after", page.start_after);
    if page.is_shallow { request.query("delimiter", "/") } else { request }
}

/// The objects of a listing with their properties, and its directories and folder stubs without.
fn names_in(document: &Element) -> Vec<(String, Option<Properties>)> {
    let is_escaped = document.get("EncodingType") == "url";
    let name = |text: &str| if is_escaped { unescape(text) } else { Some(text.to_owned()) };
    let object = |object: &Element| {
        let name = name(object.get("Key"))?;
        let length = object.get("Size").parse().ok().filter(|&it| it > 0 || !name.ends_with(FOLDER_SUFFIX));
        let etag = unquoted(object.get("ETag")).to_owned();
        let modified = OriginTime::of_rfc_3339(object.get("LastModified"));
        Some((name, length.map(|length| Properties { etag, length, modified, is_archived: is_archived(object) })))
    };
    let directories = document.all("CommonPrefixes").filter_map(|it| Some((name(it.get("Prefix"))?, None)));
    document.all("Contents").filter_map(object).chain(directories).collect()
}

fn is_archived(object: &Element) -> bool {
    let is_restored = object.child("RestoreStatus").is_some_and(|it| it.get("IsRestoreInProgress") == "false");
    matches!(object.get("StorageClass"), "GLACIER" | "DEEP_ARCHIVE") && !is_restored
}

fn unescape(name: &str) -> Option<String> {
    percent_decode_str(&name.replace('+', " ")).decode_utf8().ok().map(Into::into)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_object_is_archived_until_its_restore_has_ended() {
        let archived = |class: &str, restore: &str| {
            let xml = format!("<Contents><StorageClass>{class}</StorageClass>{restore}</Contents>");
            is_archived(&Element::parse(xml.as_bytes()).unwrap())
        };
        let restore = |is_running: bool| {
            format!("<RestoreStatus><IsRestoreInProgress>{is_running}</IsRestoreInProgress></RestoreStatus>")
        };
        assert!(archived("GLACIER", "") && archived("DEEP_ARCHIVE", &restore(true)));
        assert!(!archived("GLACIER", &restore(false)) && !archived("GLACIER_IR", ""));
    }
}
