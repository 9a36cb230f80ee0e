//! Pages of a listing. Azure cannot start at a key, so a listing that starts after one skips whole pages.
//!
//! A resume token is a key, a backslash and Azure's marker. The key is empty, or it is the last one that was returned
//! from the page at that marker.

use crate::{
    Entry, ListRequest, Listing,
    cloud::{self, Element, Request},
};
use http::Method;

const PAGE_MAX: u32 = 5_000;

pub(super) fn request(prefix: &str, list: &ListRequest<'_>) -> Request {
    let (skip, marker) = position(list);
    let request = Request::new(Method::GET, String::new()).query("restype", "container").query("comp", "list");
    let request = request.query("maxresults", if skip.is_empty() { list.limit.max(1) } else { PAGE_MAX });
    request.optional_query("prefix", &format!("{prefix}{}", list.prefix)).optional_query("marker", marker)
}

pub(super) fn listing(prefix: &str, list: &ListRequest<'_>, page: &Element) -> Listing {
    let (skip, marker) = position(list);
    let list = ListRequest { after: list.after.max(skip), ..*list };
    let entry = |blob: &Element| {
        let name = blob.child("Name").filter(|name| !name.is_encoded)?.text.strip_prefix(prefix)?;
        // An account with a hierarchical namespace also lists its directories.
        let properties = blob.child("Properties").filter(|it| it.get("ResourceType") != "directory")?;
        cloud::entry(&list, name, properties.get("Etag"), properties.get("Content-Length"))
    };
    let mut entries: Vec<Entry> = page.all("Blobs").flat_map(|blobs| blobs.all("Blob")).filter_map(entry).collect();
    entries.sort_by(|a, b| a.key.as_str().cmp(b.key.as_str()));
    let limit = list.limit.max(1) as usize;
    let resume = match page.get("NextMarker") {
        _ if entries.len() > limit => Some(format!("{}\\{marker}", entries[limit - 1].key)),
        "" => None,
        next if entries.is_empty() => Some(format!("{skip}\\{next}")),
        next => Some(format!("\\{next}")),
    };
    entries.truncate(limit);
    Listing { entries, resume }
}

/// The last key to skip, and the marker.
fn position<'a>(list: &ListRequest<'a>) -> (&'a str, &'a str) {
    list.resume.and_then(|token| token.split_once('\\')).unwrap_or((list.after, ""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listing_skips_pages_before_its_start_and_then_follows_the_markers() {
        let step = |resume, names: &[&str], next: &str| {
            let properties = "<Properties><Etag>1</Etag><Content-Length>0</Content-Length></Properties>";
            let blobs: String =
                names.iter().map(|it| format!("<Blob><Name>p/{it}</Name>{properties}</Blob>")).collect();
            let page = format!("<R><Blobs>{blobs}</Blobs><NextMarker>{next}</NextMarker></R>");
            let list = ListRequest { prefix: "", after: "c", resume, limit: 2 };
            let found = listing("p/", &list, &Element::parse(page.as_bytes()).unwrap());
            (found.entries.iter().map(|entry| entry.key.as_str()).collect::<String>(), found.resume.unwrap_or_default())
        };
        assert_eq!(step(None, &["a", "b"], "1"), (String::new(), "c\\1".into()));
        assert_eq!(step(Some("c\\1"), &["c", "d", "e", "f"], "2"), ("de".into(), "e\\1".into()));
        assert_eq!(step(Some("e\\1"), &["c", "d", "e", "f"], "2"), ("f".into(), "\\2".into()));
        assert_eq!(step(Some("\\2"), &["g", "h/"], ""), ("g".into(), String::new()));
    }
}
