//! Fetches the pages of Azure's listing for `cloud::list`. That listing cannot start at a name.

use super::Azure;
use crate::{
    OriginTime, Reply,
    cloud::{Element, Page, PageRequest, Pager, Request, unquoted},
    names::Properties,
};
use http::Method;
use percent_encoding::percent_decode_str;

impl Pager for Azure {
    const CAN_SEEK: bool = false;
    const PAGE_MAX: u32 = 5_000;

    fn page<'a>(&'a self, page: PageRequest<'a>) -> Reply<'a, Page> {
        Box::pin(async move {
            let request = Request::new(Method::GET, String::new()).query("restype", "container").query("comp", "list");
            let request = request.query("maxresults", page.size).optional_query("prefix", page.prefix);
            let request = request.optional_query("marker", page.marker);
            let request = match page.is_shallow {
                true => request.query("delimiter", "/"),
                false => request.query("include", "metadata"),
            };
            let document = self.client.send(request).await?.success(&self.name)?.document("EnumerationResults").await?;
            let blobs = document.all("Blobs").flat_map(|blobs| blobs.all("Blob").chain(blobs.all("BlobPrefix")));
            let name = |blob: &Element| Some((decoded(blob.child("Name")?), object(blob)));
            let next = Some(document.get("NextMarker")).filter(|marker| !marker.is_empty()).map(str::to_owned);
            Ok(Page { names: blobs.filter_map(name).collect(), next, is_in_byte_order: false })
        })
    }
}

fn decoded(name: &Element) -> String {
    if name.is_encoded { percent_decode_str(&name.text).decode_utf8_lossy().into_owned() } else { name.text.clone() }
}

/// `None` for a directory of a hierarchical namespace, and for a blob that stands for one.
fn object(blob: &Element) -> Option<Properties> {
    let properties = blob.child("Properties").filter(|it| it.get("ResourceType") != "directory")?;
    let length = properties.get("Content-Length").parse().ok()?;
    let flag = |metadata: &Element| ["hdi_isfolder", "Hdi_isfolder"].map(|it| metadata.get(it)).contains(&"true");
    let is_stub = length == 0 && blob.child("Metadata").is_some_and(flag);
    let modified = OriginTime::of_http_date(properties.get("Last-Modified"));
    if is_stub {
        return None;
    }
    let is_archived = properties.get("AccessTier") == "Archive";
    Some(Properties { etag: unquoted(properties.get("Etag")).to_owned(), length, modified, is_archived })
}
