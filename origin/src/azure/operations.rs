//! The Azure Blob origin. An upload stages blocks and commits their list under `If-None-Match`, or under `If-Match`
//! to replace an earlier version.
//!
//! A block's ID is the version and the part's number, so every uploader stages the same bytes under the same ID. The ID
//! is also the receipt. Azure refuses an empty block, so an empty object is an empty list. A small object
//! is one Put Blob under the same condition.
//!
//! A data node calls this code through the trait `Origin`.
//!
//! *Block* and *commit* are Azure's words here: a block is one uploaded part, and the commit creates the blob. A SAS is
//! a signature that expires.

use super::client::Client;
use crate::{
    Change, FailureKind, HeadReply, ListRequest, Listing, Origin, OriginError, OriginTime, Part, PutReply, Reply,
    Settings, Upload,
    cloud::{self, Delivery, Element, Lookup, NoReply, PROBE_NAME, Request, Response, escape_path, quoted},
    common::{CheckedPart, crc_text, random, stated_md5, version_text},
};
use bytes::Bytes;
use crc_fast::{CrcAlgorithm, Digest};
use futures::future::BoxFuture;
use http::Method;
use md5::{Digest as _, Md5};
use parking_lot::Mutex;
use quarry_wire::object::{ObjectKey, OriginKind, OriginUrl};
use reqsign_core::hash::{base64_decode, base64_encode};
use std::{ops::Range, sync::Arc};

const VERSION: &str = "x-ms-meta-quarryversion";
const CHECKSUM: &str = "x-ms-meta-quarrycrc32c";
const MD5: &str = "x-ms-meta-quarrymd5";
/// The probe may be the first request, so its SAS must be valid at any skew that Azure accepts.
const PROBE_TTL_MS: u64 = 20 * 60_000;

#[derive(Debug)]
pub(crate) struct Azure {
    /// The URL, for messages.
    pub(super) name: String,
    prefix: String,
    pub(super) client: Client,
}

impl Azure {
    pub(crate) fn new(url: &OriginUrl, settings: &Settings) -> Result<Self, OriginError> {
        Ok(Self { name: url.to_string(), prefix: url.prefix().to_owned(), client: Client::new(url, settings)? })
    }

    fn request(&self, method: Method, key: &str) -> Request {
        Request::new(method, escape_path(&self.prefix, key))
    }

    /// A request that sets the metadata and the condition of a new object.
    fn object_request(&self, upload: &Upload) -> Request {
        let request = self.request(Method::PUT, upload.key.as_str());
        let request = request.content_type("x-ms-blob-content-type", &upload.content_type);
        let md5 = upload.md5_text().map(|text| (MD5.to_owned(), text));
        let request = request.headers(cloud::metadata::azure_headers(&upload.metadata).chain(md5));
        let request = request.replacing(upload.replaces.as_deref());
        request.header(VERSION, version_text(upload.version)).header(CHECKSUM, crc_text(upload.checksum.0))
    }

    async fn look_up(&self, key: &ObjectKey) -> Result<Lookup, OriginError> {
        check_name(key)?;
        let reply = self.client.send(self.request(Method::HEAD, key.as_str())).await?;
        if reply.is_missing_object() {
            return Ok(Lookup { head: HeadReply { object: None, at: reply.handled_after()? }, is_directory: false });
        }
        let reply = reply.success(&self.name)?;
        let mut object = reply.stored(VERSION, CHECKSUM)?;
        // Another program may copy the metadata to other bytes, but every write sets or clears Azure's own property.
        let stated = stated_md5(reply.header(MD5), object.length);
        object.md5 = stated.filter(|md5| base64_encode(md5) == reply.header("content-md5"));
        let is_stub = object.length == 0 && reply.header("x-ms-meta-hdi_isfolder") == "true";
        let is_directory = is_stub || reply.header("x-ms-resource-type") == "directory";
        let object = if is_directory { None } else { Some(object) };
        Ok(Lookup { head: HeadReply { object, at: reply.handled_after()? }, is_directory })
    }

    async fn put_block_list(
        &self,
        key: &str,
        request: Request,
        ids: impl Iterator<Item = String>,
        not_after: OriginTime,
        delivery: Delivery,
    ) -> Result<Response, NoReply> {
        let blocks: String = ids.map(|id| format!("<Latest>{id}</Latest>")).collect();
        let body = format!("<?xml version=\"1.0\" encoding=\"utf-8\"?><BlockList>{blocks}</BlockList>");
        let request = request.query("comp", "blocklist");
        let head = self.client.sign_until(request, (&format!("{}{key}", self.prefix), "w"), not_after).await?;
        self.client.transport.send(head, body.into(), delivery).await
    }

    async fn put_blob(&self, upload: &Upload, bytes: Bytes, not_after: OriginTime) -> Result<Response, NoReply> {
        // Azurite refuses a CRC in a request.
        let digest = base64_encode(&Md5::digest(&bytes));
        let request = self.object_request(upload).header("x-ms-blob-type", "BlockBlob");
        let request = request.header("content-md5", digest);
        let blob = format!("{}{}", self.prefix, upload.key);
        let head = self.client.sign_until(request, (&blob, "w"), not_after).await?;
        self.client.transport.send(head, bytes, Delivery::Once).await
    }

    async fn delete_blob(&self, key: &ObjectKey, etag: &str, not_after: OriginTime) -> Result<Response, NoReply> {
        let request = self.request(Method::DELETE, key.as_str()).header("if-match", quoted(etag));
        let head = self.client.sign_until(request, (&format!("{}{key}", self.prefix), "d"), not_after).await?;
        self.client.transport.send(head, Bytes::new(), Delivery::Once).await
    }

    async fn put_block(&self, upload: &Upload, part: Part) -> Result<String, OriginError> {
        let id = block_id(upload, part.number);
        let part = CheckedPart::new(upload, part)?;
        if part.length == 0 {
            return Ok(id);
        }
        let request = self.request(Method::PUT, upload.key.as_str()).query("comp", "block").query("blockid", &id);
        let head = self.client.sign(request.clone().header("content-length", part.length)).await?;
        // Azure's checksum is not known before the bytes are sent, so the one in the reply is compared.
        let sent = Arc::new(Mutex::new(Digest::new(CrcAlgorithm::Crc64Nvme)));
        let length = part.length;
        let digest = Arc::clone(&sent);
        let reply = self.client.transport.send_part(head, part, move |chunk| digest.lock().update(chunk)).await?;
        let reply = reply.success(&self.name)?;
        let received = reply.header("x-ms-content-crc64");
        if received.is_empty() || received == base64_encode(&sent.lock().finalize().to_le_bytes()) {
            return Ok(id);
        }
        // A block cannot be removed, so overwrite it with one of another length, which `staged` ignores.
        let filler = Bytes::from(vec![0; if length == 1 { 2 } else { 1 }]);
        let head = self.client.sign(request.header("content-length", filler.len())).await?;
        self.client.transport.send(head, filler, Delivery::Repeatable).await?.success(&self.name)?;
        Err(FailureKind::Unavailable.because(format!("{} received a part with another checksum", self.name)))
    }
}

/// Azure would answer for another object.
fn check_name(key: &ObjectKey) -> Result<(), OriginError> {
    key.check_for(OriginKind::Azure).map_err(|error| FailureKind::Refused.because(format!("{key} is refused: {error}")))
}

impl Origin for Azure {
    fn head<'a>(&'a self, key: &'a ObjectKey) -> Reply<'a, HeadReply> {
        Box::pin(async move { Ok(self.look_up(key).await?.head) })
    }

    fn read<'a>(&'a self, key: &'a ObjectKey, etag: &'a str, bytes: Range<u64>) -> Reply<'a, Bytes> {
        Box::pin(async move {
            if bytes.is_empty() {
                return cloud::read_nothing(self, key, etag).await;
            }
            check_name(key)?;
            let request = self.request(Method::GET, key.as_str()).reading(etag, &bytes);
            self.client.send(request).await?.range(etag, bytes, &self.name).await
        })
    }

    fn list<'a>(&'a self, request: ListRequest<'a>) -> Reply<'a, Listing> {
        Box::pin(cloud::list(self, &self.prefix, request))
    }

    fn check_writable(&self) -> Reply<'_, ()> {
        Box::pin(async move {
            // Commits a block that does not exist. Azure reports that only after it has authorised the commit.
            let request = self.request(Method::PUT, PROBE_NAME).replacing(None);
            let unknown = base64_encode(&random::<54>());
            let end = OriginTime(self.client.transport.skew().origin_time().0 + PROBE_TTL_MS);
            let reply =
                self.put_block_list(PROBE_NAME, request, [unknown].into_iter(), end, Delivery::Repeatable).await?;
            if reply.code == "InvalidBlockList" { Ok(()) } else { Err(reply.error(&self.name)) }
        })
    }

    fn begin<'a>(&'a self, upload: &'a Upload) -> Reply<'a, String> {
        Box::pin(async move { Ok(version_text(upload.version)) })
    }

    fn staged<'a>(&'a self, upload: &'a Upload) -> Reply<'a, Vec<(u32, String)>> {
        Box::pin(async move {
            let request = self.request(Method::GET, upload.key.as_str()).query("comp", "blocklist");
            let reply = self.client.send(request.query("blocklisttype", "uncommitted")).await?;
            if reply.is_missing_object() {
                return Ok(Vec::new());
            }
            let blocks = reply.success(&self.name)?.document("BlockList").await?;
            let version = version_text(upload.version);
            let ours = |block: &Element| {
                let id = String::from_utf8(base64_decode(block.get("Name")).ok()?).ok()?;
                let number = id.strip_prefix(&version)?.strip_prefix('-')?.parse().ok()?;
                if upload.has_part(number, block.get("Size")) { Some((number, block_id(upload, number))) } else { None }
            };
            let blocks = blocks.all("UncommittedBlocks").flat_map(|list| list.all("Block"));
            let mut staged: Vec<_> = blocks.filter_map(ours).collect();
            staged.sort();
            staged.dedup();
            Ok(staged)
        })
    }

    fn stage<'a>(&'a self, upload: &'a Upload, part: Part) -> Reply<'a, String> {
        Box::pin(self.put_block(upload, part))
    }

    fn commit<'a>(
        &'a self,
        upload: &'a Upload,
        receipts: &'a [String],
        not_after: OriginTime,
    ) -> BoxFuture<'a, Change> {
        Box::pin(async move {
            if let Err(error) = upload.check_receipts(receipts) {
                return Change::Failed(error);
            }
            let key = upload.key.as_str();
            let mut request = self.object_request(upload);
            // Azure computes this property only for a Put Blob.
            if let Some(md5) = upload.md5 {
                request = request.header("x-ms-blob-content-md5", base64_encode(&md5));
            }
            let blocks = if upload.layout.length() == 0 { 0 } else { upload.layout.parts() };
            let ids = (0..blocks).map(|number| block_id(upload, number));
            let sent = self.put_block_list(key, request, ids, not_after, Delivery::Once).await;
            let reply = cloud::put_reply(sent, &self.name, not_after);
            cloud::refuse_directory(reply, &upload.key, || self.look_up(&upload.key)).await.change
        })
    }

    fn put<'a>(&'a self, upload: &'a Upload, bytes: Bytes, not_after: OriginTime) -> BoxFuture<'a, PutReply> {
        Box::pin(async move {
            let reply = cloud::put_reply(self.put_blob(upload, bytes, not_after).await, &self.name, not_after);
            cloud::refuse_directory(reply, &upload.key, || self.look_up(&upload.key)).await
        })
    }

    /// Azure has no such request. It drops uncommitted blocks after a week, or at the next commit of their blob.
    fn abort<'a>(&'a self, _: &'a Upload) -> Reply<'a, ()> {
        Box::pin(async { Ok(()) })
    }

    fn delete<'a>(&'a self, key: &'a ObjectKey, etag: &'a str, not_after: OriginTime) -> BoxFuture<'a, Change> {
        Box::pin(async move {
            match self.delete_blob(key, etag, not_after).await {
                Ok(reply) if reply.is_missing_object() => Change::ConditionFailed,
                Ok(reply) => reply.change(&self.name, not_after),
                Err(no_reply) => no_reply.into(),
            }
        })
    }

    fn read_hidden<'a>(&'a self, name: &'a str) -> Reply<'a, Option<Bytes>> {
        Box::pin(async move { self.client.send(self.request(Method::GET, name)).await?.hidden_file(&self.name).await })
    }

    fn write_hidden<'a>(&'a self, name: &'a str, bytes: Bytes) -> Reply<'a, ()> {
        Box::pin(async move {
            let request = self.request(Method::PUT, name).header("x-ms-blob-type", "BlockBlob");
            let request = request.header("content-md5", base64_encode(&Md5::digest(&bytes)));
            let head = self.client.sign(request.header("content-length", bytes.len())).await?;
            self.client.transport.send(head, bytes, Delivery::Repeatable).await?.success(&self.name).map(drop)
        })
    }

    fn remove_hidden<'a>(&'a self, name: &'a str) -> Reply<'a, ()> {
        Box::pin(async move { self.client.send(self.request(Method::DELETE, name)).await?.removed(&self.name) })
    }
}

/// All blocks of a blob need IDs of one length, at most 64 bytes. These have 54.
fn block_id(upload: &Upload, number: u32) -> String {
    base64_encode(format!("{}-{number:05}", version_text(upload.version)).as_bytes())
}
