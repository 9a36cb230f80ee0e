//! The S3 origin. An upload is a multipart upload with a CRC-32C for each part, completed under `If-None-Match`, or
//! under `If-Match` to replace an earlier version.
//!
//! A receipt is the part's CRC in Base64, a space and its ETag.
//!
//! A small object is a plain PUT under the same condition. So is the commit of an empty one, because some stores refuse
//! an empty part. No abort stops a PUT: only its deadline does.
//!
//! A data node calls this code through the trait `Origin`.

use super::{client::Client, encryption::Encryption, md5};
use crate::{
    Change, FailureKind, HeadReply, ListRequest, Listing, Origin, OriginError, OriginTime, Part, PutReply, Reply,
    Settings, Upload,
    check::creates_once,
    cloud::{
        self, Element, Lookup, NoReply, PROBE_NAME, Request, Response, escape_path, escape_xml, malformed, quoted,
        unquoted,
    },
    common::{CheckedPart, crc_text, version_text},
};
use bytes::Bytes;
use futures::future::BoxFuture;
use http::{Method, StatusCode};
use quarry_wire::object::{ORIGIN_TOKEN_BYTES_MAX, ObjectKey, OriginUrl};
use reqsign_core::hash::base64_encode;
use std::{ops::Range, sync::Arc};

const VERSION: &str = "x-amz-meta-quarry-version";
const CHECKSUM: &str = "x-amz-meta-quarry-crc32c";
/// Hadoop names the stub of a folder with this suffix.
pub(super) const FOLDER_SUFFIX: &str = "_$folder$";
/// Other programs give the stub one of these content types.
const FOLDER_TYPES: [&str; 2] = ["application/x-directory", "httpd/unix-directory"];
/// The upload ID and the receipt of an empty object.
const EMPTY: &str = "empty";
/// A bucket with a retention period requires a checksum in each PUT.
const EMPTY_MD5: &str = "1B2M2Y8AsgTpgAmY7PhCfg==";

#[derive(Clone, Debug)]
pub(crate) struct S3 {
    /// The URL, for messages.
    name: String,
    pub(super) prefix: String,
    pub(super) client: Arc<Client>,
    encryption: Encryption,
}

impl S3 {
    pub(crate) fn new(url: &OriginUrl, settings: &Settings) -> Result<Self, OriginError> {
        // Amazon reserves these suffixes for directory buckets and their access points.
        if ["--x-s3", "--xa-s3"].iter().any(|suffix| url.container().ends_with(suffix)) {
            return Err(FailureKind::Refused.because(format!(
                "{url} is a directory bucket of S3 Express, which cannot list keys in order; use a general purpose bucket"
            )));
        }
        let client = Client::new(url.container(), settings);
        let encryption = Encryption::new(settings)?;
        Ok(Self { name: url.to_string(), prefix: url.prefix().to_owned(), client: Arc::new(client), encryption })
    }

    fn request(&self, method: Method, key: &str) -> Request {
        Request::new(method, escape_path(&self.prefix, key))
    }

    /// A request that sets the metadata of a new object.
    fn object_request(&self, method: Method, upload: &Upload) -> Request {
        let request = self.request(method, upload.key.as_str()).content_type("content-type", &upload.content_type);
        let request = request.headers(cloud::metadata::s3_headers(&upload.metadata).chain(md5::header(upload)));
        request.header(VERSION, version_text(upload.version)).header(CHECKSUM, crc_text(upload.checksum.0))
    }

    fn upload_request(&self, method: Method, key: &str, id: &str) -> Result<Request, OriginError> {
        // Without an ID, a server could take the request for one on the object.
        if id.is_empty() {
            return Err(FailureKind::PartsMissing.because("the upload has not begun"));
        }
        Ok(self.request(method, key).query("uploadId", id))
    }

    pub(super) async fn call(&self, request: &Request) -> Result<Response, OriginError> {
        self.client.send(request).await?.success(&self.name)
    }

    async fn look_up(&self, key: &ObjectKey) -> Result<Lookup, OriginError> {
        // The reply to a HEAD has no body, so it cannot tell a missing key from a missing bucket.
        let first_byte = self.request(Method::GET, key.as_str()).header("range", "bytes=0-0");
        let mut reply = self.client.send(&first_byte).await?;
        let mut is_missing = reply.is_missing_object();
        // An empty or archived object has no byte to read.
        if reply.status() == StatusCode::RANGE_NOT_SATISFIABLE || reply.code == "InvalidObjectState" {
            reply = self.client.send(&self.request(Method::HEAD, key.as_str())).await?;
            is_missing = reply.status() == StatusCode::NOT_FOUND;
        }
        if is_missing {
            return Ok(Lookup { head: HeadReply { object: None, at: reply.handled_after()? }, is_directory: false });
        }
        let mut reply = reply.success(&self.name)?;
        let mut object = reply.stored(VERSION, CHECKSUM)?;
        object.md5 = md5::confirmed(reply.header(md5::HEADER), &object.etag, object.length);
        if reply.status() == StatusCode::PARTIAL_CONTENT {
            // Reading the byte keeps the connection open.
            reply.bytes().await?;
        }
        let is_marked =
            key.as_str().ends_with(FOLDER_SUFFIX) || FOLDER_TYPES.iter().any(|it| object.content_type.starts_with(it));
        let is_directory = is_marked && object.length == 0 && object.uploaded_as.is_none();
        let object = if is_directory { None } else { Some(object) };
        Ok(Lookup { head: HeadReply { object, at: reply.handled_after()? }, is_directory })
    }

    async fn create_upload(&self, request: Request) -> Result<String, OriginError> {
        let request = self.encryption.apply(request).query("uploads", "").header("x-amz-checksum-algorithm", "CRC32C");
        let created = self.call(&request).await?.document("InitiateMultipartUpload").await?;
        let id = created.get("UploadId");
        if !(1..=ORIGIN_TOKEN_BYTES_MAX).contains(&id.len()) {
            return Err(malformed("upload ID"));
        }
        Ok(id.to_owned())
    }

    async fn abort_upload(&self, key: &str, id: &str) -> Result<(), OriginError> {
        if matches!(id, "" | EMPTY) {
            return Ok(());
        }
        let request = self.upload_request(Method::DELETE, key, id)?;
        let reply = self.client.send(&request).await?;
        if reply.code == "NoSuchUpload" { Ok(()) } else { reply.success(&self.name).map(drop) }
    }

    async fn put_object(&self, upload: &Upload, bytes: Bytes, not_after: OriginTime) -> Result<Response, NoReply> {
        let request = self.object_request(Method::PUT, upload).replacing(upload.replaces.as_deref());
        let request = self.encryption.apply(request);
        let request = match bytes.is_empty() {
            true => request.header("content-md5", EMPTY_MD5),
            false => request.header("x-amz-checksum-crc32c", base64_encode(&upload.checksum.0.to_be_bytes())),
        };
        self.client.send_until(&request, bytes, not_after).await
    }

    async fn complete(&self, upload: &Upload, receipts: &[String], not_after: OriginTime) -> Result<Change, NoReply> {
        upload.check_receipts(receipts)?;
        if is_empty(upload)? {
            let sent = self.put_object(upload, Bytes::new(), not_after).await;
            return Ok(cloud::put_reply(sent, &self.name, not_after).change);
        }
        let request = self.upload_request(Method::POST, upload.key.as_str(), &upload.id)?;
        let request = request.replacing(upload.replaces.as_deref()).header("content-type", "application/xml");
        let mut reply = self.client.send_until(&request, part_list(receipts).into(), not_after).await?;
        // S3 sends the status 200 before it knows the outcome.
        if reply.status().is_success() {
            let document = reply.bytes().await.ok().and_then(|bytes| Element::parse(&bytes)).unwrap_or_default();
            if document.name == "CompleteMultipartUploadResult" {
                return Ok(Change::Done);
            }
            reply.note_error(&document);
            if reply.code.is_empty() {
                let why = format!("the reply of {} to a commit was cut short", self.name);
                return Ok(Change::Unanswered(FailureKind::Unavailable.because(why)));
            }
        }
        // A concurrent delete or write has spoilt the upload, and S3 requires a new one.
        if reply.code == "ConditionalRequestConflict" || reply.is_missing_object() {
            // If the abort fails, the next commit gets the same reply.
            let _ = self.abort(upload).await;
            return Ok(Change::Failed(FailureKind::PartsMissing.because(reply.error(&self.name).why)));
        }
        Ok(reply.change(&self.name, not_after))
    }
}

impl Origin for S3 {
    fn head<'a>(&'a self, key: &'a ObjectKey) -> Reply<'a, HeadReply> {
        Box::pin(async move { Ok(self.look_up(key).await?.head) })
    }

    fn read<'a>(&'a self, key: &'a ObjectKey, etag: &'a str, bytes: Range<u64>) -> Reply<'a, Bytes> {
        Box::pin(async move {
            if bytes.is_empty() {
                return cloud::read_nothing(self, key, etag).await;
            }
            let request = self.request(Method::GET, key.as_str()).reading(etag, &bytes);
            self.client.send(&request).await?.range(etag, bytes, &self.name).await
        })
    }

    fn list<'a>(&'a self, request: ListRequest<'a>) -> Reply<'a, Listing> {
        Box::pin(self.list_keys(request))
    }

    fn check_writable(&self) -> Reply<'_, ()> {
        Box::pin(async move {
            let id = self.create_upload(self.request(Method::POST, PROBE_NAME)).await?;
            self.abort_upload(PROBE_NAME, &id).await
        })
    }

    fn check_create_once(&self) -> Reply<'_, bool> {
        Box::pin(async move {
            self.client.place().await?.check_has_conditions()?;
            let hidden = Self { prefix: format!("{}.quarry/", self.prefix), ..self.clone() };
            Ok(self.client.is_amazon().await || creates_once(&hidden).await?)
        })
    }

    fn begin<'a>(&'a self, upload: &'a Upload) -> Reply<'a, String> {
        Box::pin(async move {
            if upload.layout.length() == 0 {
                return Ok(EMPTY.to_owned());
            }
            self.create_upload(self.object_request(Method::POST, upload)).await
        })
    }

    fn staged<'a>(&'a self, upload: &'a Upload) -> Reply<'a, Vec<(u32, String)>> {
        Box::pin(async move {
            if is_empty(upload)? {
                return Ok(Vec::new());
            }
            let request = self.upload_request(Method::GET, upload.key.as_str(), &upload.id)?;
            let complete_part = |part: &Element| {
                let number = part.get("PartNumber").parse::<u32>().ok()?.checked_sub(1)?;
                let receipt = format!("{} {}", part.get("ChecksumCRC32C"), unquoted(part.get("ETag")));
                upload.has_part(number, part.get("Size")).then_some((number, receipt))
            };
            let mut staged = Vec::new();
            let mut after = 0;
            loop {
                let request = request.clone().query("part-number-marker", after);
                let page = self.call(&request).await?.document("ListParts").await?;
                staged.extend(page.all("Part").filter_map(complete_part));
                match page.get("NextPartNumberMarker").parse::<u16>() {
                    Ok(next) if page.get("IsTruncated") == "true" && next > after => after = next,
                    _ => break,
                }
            }
            // SeaweedFS lists a part as often as it was staged.
            staged.dedup_by_key(|(number, _)| *number);
            Ok(staged)
        })
    }

    fn stage<'a>(&'a self, upload: &'a Upload, part: Part) -> Reply<'a, String> {
        Box::pin(async move {
            let number = part.number;
            let crc = base64_encode(&part.crc.to_be_bytes());
            let part = CheckedPart::new(upload, part)?;
            if is_empty(upload)? {
                return Ok(EMPTY.to_owned());
            }
            let request = self.upload_request(Method::PUT, upload.key.as_str(), &upload.id)?;
            let request = request.query("partNumber", number + 1).header("content-length", part.length);
            let reply = self.client.send_part(&request.header("x-amz-checksum-crc32c", &crc), part).await?;
            Ok(format!("{crc} {}", reply.success(&self.name)?.etag()?))
        })
    }

    fn commit<'a>(
        &'a self,
        upload: &'a Upload,
        receipts: &'a [String],
        not_after: OriginTime,
    ) -> BoxFuture<'a, Change> {
        Box::pin(async move {
            let change = self.complete(upload, receipts, not_after).await.unwrap_or_else(Change::from);
            cloud::refuse_directory(change.into(), &upload.key, || self.look_up(&upload.key)).await.change
        })
    }

    fn put<'a>(&'a self, upload: &'a Upload, bytes: Bytes, not_after: OriginTime) -> BoxFuture<'a, PutReply> {
        Box::pin(async move {
            let reply = cloud::put_reply(self.put_object(upload, bytes, not_after).await, &self.name, not_after);
            cloud::refuse_directory(reply, &upload.key, || self.look_up(&upload.key)).await
        })
    }

    fn abort<'a>(&'a self, upload: &'a Upload) -> Reply<'a, ()> {
        Box::pin(self.abort_upload(upload.key.as_str(), &upload.id))
    }

    fn delete<'a>(&'a self, key: &'a ObjectKey, etag: &'a str, not_after: OriginTime) -> BoxFuture<'a, Change> {
        Box::pin(async move {
            // MinIO ignores the condition. A lookup cannot replace it, but leaves only a moment for another writer.
            if !self.client.is_amazon().await {
                match self.head(key).await {
                    Ok(head) if head.object.as_ref().is_some_and(|now| now.etag == etag) => {}
                    Ok(_) => return Change::ConditionFailed,
                    Err(error) => return Change::Failed(error),
                }
            }
            // Without a version ID, a bucket with versioning keeps the object behind a delete marker.
            let request = self.request(Method::DELETE, key.as_str()).header("if-match", quoted(etag));
            match self.client.send_until(&request, Bytes::new(), not_after).await {
                Ok(reply) if reply.is_missing_object() => Change::ConditionFailed,
                Ok(reply) => reply.change(&self.name, not_after),
                Err(no_reply) => no_reply.into(),
            }
        })
    }

    fn read_hidden<'a>(&'a self, name: &'a str) -> Reply<'a, Option<Bytes>> {
        Box::pin(async move { self.client.send(&self.request(Method::GET, name)).await?.hidden_file(&self.name).await })
    }

    fn write_hidden<'a>(&'a self, name: &'a str, bytes: Bytes) -> Reply<'a, ()> {
        Box::pin(async move {
            let crc = base64_encode(&crc_fast::crc32_iscsi(&bytes).to_be_bytes());
            let request = self.encryption.apply(self.request(Method::PUT, name)).header("x-amz-checksum-crc32c", crc);
            self.client.send_body(&request, bytes).await?.success(&self.name).map(drop)
        })
    }

    fn remove_hidden<'a>(&'a self, name: &'a str) -> Reply<'a, ()> {
        Box::pin(async move { self.client.send(&self.request(Method::DELETE, name)).await?.removed(&self.name) })
    }
}

/// Whether a PUT commits this upload. A multipart upload that an older release began for an empty object must restart.
fn is_empty(upload: &Upload) -> Result<bool, OriginError> {
    let is_empty = upload.layout.length() == 0;
    if is_empty != (upload.id == EMPTY) {
        return Err(FailureKind::PartsMissing.because("the upload's ID does not suit the object's length"));
    }
    Ok(is_empty)
}

fn part_list(receipts: &[String]) -> String {
    let part = |(number, receipt): (u32, &String)| {
        let (crc, etag) = receipt.split_once(' ').unwrap_or(("", receipt));
        // Some stores list parts without their checksums.
        let crc = escape_xml(crc);
        let crc = if crc.is_empty() { String::new() } else { format!("<ChecksumCRC32C>{crc}</ChecksumCRC32C>") };
        format!("<Part>{crc}<ETag>\"{}\"</ETag><PartNumber>{number}</PartNumber></Part>", escape_xml(etag))
    };
    let parts: String = (1..).zip(receipts).map(part).collect();
    let namespace = "http://s3.amazonaws.com/doc/2006-03-01/";
    format!("<CompleteMultipartUpload xmlns=\"{namespace}\">{parts}</CompleteMultipartUpload>")
}
