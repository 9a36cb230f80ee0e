//! Pages of S3's listing.

use super::{FOLDER_SUFFIX, S3};
use crate::{
    Reply,
    cloud::{Element, Page, PageRequest, Pager, Request, malformed, unquoted},
};
use http::Method;
use percent_encoding::percent_decode_str;

/// Precedes a continuation token that belongs to a shortened prefix.
const WIDE: char = '\0';

impl Pager for S3 {
    const CAN_SEEK: bool = true;
    const PAGE_MAX: u32 = 1_000;

    fn page<'a>(&'a self, page: PageRequest<'a>) -> Reply<'a, Page> {
        Box::pin(async move {
            let token = page.marker.trim_start_matches(WIDE);
            // From a position in the directory that the prefix names, SeaweedFS 4.18 lists only that directory. Its
            // tokens are names. A prefix without its last character avoids that.
            let is_inside = |name: &str| name.strip_prefix(page.prefix).is_some_and(|rest| rest.starts_with('/'));
            let is_wide = token != page.marker || is_inside(token) || is_inside(page.start_after);
            let last = page.prefix.char_indices().next_back().filter(|_| is_wide);
            let prefix = last.map_or(page.prefix, |(at, _)| &page.prefix[..at]);
            let request = Request::new(Method::GET, "/".to_owned()).query("list-type", 2).query("encoding-type", "url");
            let request = request.query("max-keys", page.size).optional_query("prefix", prefix);
            let request = request.optional_query("continuation-token", token);
            let request = request.optional_query("start-after", page.start_after);
            let request = if page.is_shallow { request.query("delimiter", "/") } else { request };
            let document = self.call(&request).await?.document("ListBucket").await?;
            let is_escaped = document.get("EncodingType") == "url";
            let name = |text: &str| if is_escaped { unescape(text) } else { Some(text.to_owned()) };
            let object = |object: &Element| {
                let name = name(object.get("Key"))?;
                let length = object.get("Size").parse().ok().filter(|&it| it > 0 || !name.ends_with(FOLDER_SUFFIX));
                Some((name, length.map(|length| (unquoted(object.get("ETag")).to_owned(), length))))
            };
            let directories = document.all("CommonPrefixes").filter_map(|it| Some((name(it.get("Prefix"))?, None)));
            let names: Vec<_> = document.all("Contents").filter_map(object).chain(directories).collect();
            let next = match (document.get("IsTruncated"), document.get("NextContinuationToken")) {
                _ if is_wide && names.iter().any(|(name, _)| !name.starts_with(page.prefix)) => None,
                ("true", "") => return Err(malformed("continuation token")),
                ("true", token) if is_wide => Some(format!("{WIDE}{token}")),
                ("true", token) => Some(token.to_owned()),
                _ => None,
            };
            Ok(Page { names, next, is_in_byte_order: self.client.is_amazon() })
        })
    }
}

fn unescape(name: &str) -> Option<String> {
    percent_decode_str(&name.replace('+', " ")).decode_utf8().ok().map(Into::into)
}
