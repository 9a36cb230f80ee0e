//! Replies that the real services give and the emulators do not.

use crate::{
    fixture::{Object, head, key, list, open, variables},
    scripted::{Scripted, failure, reply, with_dying_connection},
};
use quarry_origin::{Change, FailureKind, ListRequest, Origin, OriginTime};
use quarry_origin_emulators::{REJECTIONS, SERVER_ERRORS};
use reqsign_core::{hash::base64_encode, time::Timestamp};
use std::{sync::Arc, time::Duration};

const COMPLETED: &str = "<CompleteMultipartUploadResult/>";

async fn scripted(url: &str, replies: &[String]) -> (Arc<dyn Origin>, Scripted) {
    scripted_with(url, replies, &[]).await
}

async fn scripted_with(url: &str, replies: &[String], more: &[(&str, &str)]) -> (Arc<dyn Origin>, Scripted) {
    let server = Scripted::start(replies).await;
    let environment = variables(&[
        ("AWS_ENDPOINT_URL", &server.url),
        ("AWS_ACCESS_KEY_ID", "id"),
        ("AWS_SECRET_ACCESS_KEY", "secret"),
        ("AWS_EC2_METADATA_DISABLED", "true"),
        ("AZURE_STORAGE_SERVICE_ENDPOINT", &server.url),
        ("AZURE_STORAGE_KEY", "c2VjcmV0"),
    ]);
    (open(url, [environment, variables(more)].concat()), server)
}

/// The reply to the lookup before an S3 delete.
fn found() -> String {
    reply(200, "etag: e\r\n", "")
}

fn in_a_minute() -> OriginTime {
    OriginTime(Timestamp::now().as_second().cast_unsigned() * 1_000 + 60_000)
}

async fn commit(origin: &dyn Origin, not_after: OriginTime) -> Change {
    origin.commit(&Object::new("key", "bytes").upload, &["crc= etag".to_owned()], not_after).await
}

fn outcome(change: &Change) -> String {
    assert!(!format!("{change:?}").contains("PRIVATE"));
    match change {
        Change::Failed(error) => format!("Failed {:?}", error.kind),
        Change::Unanswered(_) => "Unanswered".to_owned(),
        change => format!("{change:?}"),
    }
}

#[tokio::test]
async fn a_commit_or_delete_is_sent_once_and_is_unanswered_unless_it_was_refused() {
    for url in ["s3://saved", "az://account/saved"] {
        for (answer, expected) in [
            (String::new(), "Unanswered"),
            (failure(500, "InternalError"), "Unanswered"),
            (failure(503, "ServerBusy"), "Failed Unavailable"),
            (reply(504, "", "<html>"), "Unanswered"),
            (failure(429, "TooManyRequests"), "Failed Unavailable"),
            (failure(403, "AccessDenied"), "Failed Denied"),
            (failure(412, "ConditionNotMet"), "ConditionFailed"),
            (reply(307, "location: /other\r\n", ""), "Failed Refused"),
            (reply(404, "", "<html>"), "Failed Refused"),
        ] {
            let lookup = if url.starts_with("s3") { Some(found()) } else { None };
            let (origin, server) = scripted(url, &[lookup.as_slice(), std::slice::from_ref(&answer)].concat()).await;
            let deleted = origin.delete(&key("key"), "e", in_a_minute()).await;
            let committed = commit(&*origin, in_a_minute()).await;
            assert_eq!([outcome(&deleted), outcome(&committed)], [expected; 2], "{url}: {answer}");
            let is_change = |request: &&String| !request.starts_with("GET ") && !request.starts_with("HEAD ");
            assert_eq!(server.requests().iter().filter(is_change).count(), 2);
        }
    }
}

#[tokio::test]
async fn every_error_that_the_sdks_retry_is_an_outage_for_every_request() {
    let object = Object::new("key", "bytes");
    let (upload, name) = (&object.upload, &object.upload.key);
    for url in ["s3://saved", "az://account/saved"] {
        let (origin, server) = scripted(url, &[found()]).await;
        for error @ &(status, code) in REJECTIONS.iter().chain(SERVER_ERRORS) {
            // Azure's code is in a header too, because the reply to a HEAD has no body.
            let is_s3 = url.starts_with("s3");
            let answer =
                if is_s3 { failure(status, code) } else { reply(status, &format!("x-ms-error-code: {code}\r\n"), "") };
            server.set_replies(&if is_s3 { vec![found(), answer] } else { vec![answer] });
            let changes = [
                origin.delete(name, "e", in_a_minute()).await,
                commit(&*origin, in_a_minute()).await,
                origin.put(upload, object.bytes.clone(), in_a_minute()).await.change,
            ];
            let expected = if REJECTIONS.contains(error) { "Failed Unavailable" } else { "Unanswered" };
            assert_eq!(changes.each_ref().map(outcome), [expected; 3], "{url}: {error:?}");

            let mut errors = vec![
                origin.head(name).await.unwrap_err(),
                origin.read(name, "e", 0..1).await.unwrap_err(),
                origin.list(ListRequest { prefix: "", after: "", resume: None, limit: 1 }).await.unwrap_err(),
                origin.check_writable().await.unwrap_err(),
                origin.staged(upload).await.unwrap_err(),
                origin.stage(upload, object.part(0)).await.unwrap_err(),
            ];
            if is_s3 {
                errors.push(origin.begin(upload).await.unwrap_err());
                errors.push(origin.abort(upload).await.unwrap_err());
                errors.push(origin.check_create_once().await.unwrap_err());
            }
            assert!(errors.iter().all(|it| it.kind == FailureKind::Unavailable && it.why.contains(code)), "{errors:?}");
        }
    }
}

#[tokio::test]
async fn the_status_200_of_an_s3_commit_does_not_decide_its_outcome() {
    for (answer, expected) in [
        (reply(200, "", &format!("<?xml version=\"1.0\"?>\n   \n{COMPLETED}")), "Done"),
        (failure(200, "InternalError"), "Unanswered"),
        (failure(200, "SlowDown"), "Failed Unavailable"),
        (failure(200, "PreconditionFailed"), "ConditionFailed"),
        (reply(200, "", "   "), "Unanswered"),
        (reply(200, "", COMPLETED).replace("Result/>", ""), "Unanswered"),
        (failure(404, "NoSuchUpload"), "Failed PartsMissing"),
    ] {
        let (origin, _server) = scripted("s3://saved", std::slice::from_ref(&answer)).await;
        assert_eq!(outcome(&commit(&*origin, in_a_minute()).await), expected, "{answer}");
    }
}

#[tokio::test]
async fn a_conflicting_s3_commit_ends_its_upload() {
    let replies = [failure(409, "ConditionalRequestConflict"), reply(204, "", "")];
    let (origin, server) = scripted("s3://saved", &replies).await;
    assert_eq!(outcome(&commit(&*origin, in_a_minute()).await), "Failed PartsMissing");
    assert!(server.requests()[1].starts_with("DELETE /saved/key?uploadId=unset "));
}

#[tokio::test]
async fn an_s3_commit_carries_its_condition_its_checksums_and_a_signature_that_ends_in_time() {
    let (origin, server) = scripted("s3://saved", &[reply(200, "etag: \"e\"\r\n", COMPLETED)]).await;
    let (object, not_after) = (Object::new("key", "123456789"), in_a_minute());
    let receipt = origin.stage(&object.upload, object.part(0)).await.unwrap();
    assert_eq!(origin.commit(&object.upload, &[receipt], not_after).await, Change::Done);
    let [part, commit] = &server.requests()[..] else { panic!("two requests") };
    // The check value of CRC-32C is e3069283.
    assert!(part.contains("x-amz-checksum-crc32c: 4waSgw==") && commit.contains("<ChecksumCRC32C>4waSgw==<"));
    assert!(commit.contains("if-none-match: *"));
    let field = |name| commit.split(['&', ' ']).find_map(|pair| pair.strip_prefix(name)).unwrap();
    let signed = field("X-Amz-Date=").parse::<Timestamp>().unwrap().as_second().cast_unsigned();
    assert!((signed + field("X-Amz-Expires=").parse::<u64>().unwrap()) * 1_000 <= not_after.0);
}

#[tokio::test]
async fn s3_requests_move_to_the_region_that_the_bucket_names() {
    let replies = [reply(301, "x-amz-bucket-region: eu-west-3\r\n", ""), failure(404, "NoSuchKey")];
    let (origin, server) = scripted("s3://saved", &replies).await;
    for _ in 0..2 {
        let head = origin.head(&key("key")).await.unwrap();
        assert!(head.object.is_none() && head.at < OriginTime(1_735_689_600_000), "{head:?}");
    }
    let moved: Vec<_> = server.requests().iter().map(|request| request.contains("/eu-west-3/s3/")).collect();
    assert_eq!(moved, [false, true, true]);
}

#[tokio::test]
async fn a_part_that_s3_cuts_off_is_followed_by_a_request_for_the_region() {
    let replies = [String::new(), reply(301, "x-amz-bucket-region: eu-west-3\r\n", ""), reply(200, "etag: e\r\n", "")];
    let (origin, server) = scripted("s3://saved", &replies).await;
    let object = Object::new("key", "bytes");
    assert_eq!(origin.stage(&object.upload, object.part(0)).await.unwrap_err().kind, FailureKind::Unavailable);
    origin.stage(&object.upload, object.part(0)).await.unwrap();
    assert!(server.requests().last().unwrap().contains("/eu-west-3/s3/"));
}

#[tokio::test]
async fn the_staged_parts_of_s3_are_listed_across_pages() {
    let page = |rest: &str, number: u32, size: u32| {
        let part = format!("<PartNumber>{number}</PartNumber><ETag>&quot;e&quot;</ETag><Size>{size}</Size>");
        let part = format!("<Part>{part}<ChecksumCRC32C>crc=</ChecksumCRC32C></Part>");
        reply(200, "", &format!("<ListPartsResult>{rest}{part}</ListPartsResult>"))
    };
    let more = "<IsTruncated>true</IsTruncated><NextPartNumberMarker>1</NextPartNumberMarker>";
    let (origin, server) = scripted("s3://saved", &[page(more, 1, 7), page("", 2, 16_384)]).await;
    let object = Object::new("key", vec![0; 16 << 20]);
    assert_eq!(origin.staged(&object.upload).await, Ok(vec![(1, "crc= e".to_owned())]));
    assert!(server.requests()[1].contains("part-number-marker=1 "));
}

#[tokio::test]
async fn a_read_returns_exactly_its_range_or_fails() {
    let partial =
        |etag, range, body| reply(206, &format!("etag: \"{etag}\"\r\ncontent-range: bytes {range}\r\n"), body);
    for (answer, expected) in [
        (partial("e", "2-5/10", "2345"), Ok("2345".into())),
        (partial("other", "2-5/10", "2345"), Err(FailureKind::Changed)),
        (partial("e", "0-3/10", "0123"), Err(FailureKind::Unavailable)),
        (partial("e", "2-5/10", "234"), Err(FailureKind::Unavailable)),
        (partial("e", "2-5/10", "2345").replace("2345", "23"), Err(FailureKind::Unavailable)),
        (reply(200, "etag: \"e\"\r\n", "0123456789"), Err(FailureKind::Unavailable)),
    ] {
        let (origin, _server) = scripted("az://account/saved", std::slice::from_ref(&answer)).await;
        assert_eq!(origin.read(&key("key"), "e", 2..6).await.map_err(|error| error.kind), expected, "{answer}");
    }
}

#[tokio::test]
async fn an_azure_block_that_arrives_with_another_checksum_is_overwritten() {
    let staged = |crc: u64| reply(201, &format!("x-ms-content-crc64: {}\r\n", base64_encode(&crc.to_le_bytes())), "");
    // The check value of CRC-64/NVME.
    let (origin, server) = scripted("az://account/saved", &[staged(0xae8b_1486_0a79_9888), staged(1)]).await;
    let object = Object::new("key", "123456789");
    assert!(origin.stage(&object.upload, object.part(0)).await.is_ok());
    assert!(origin.stage(&object.upload, object.part(0)).await.unwrap_err().why.contains("checksum"));
    assert!(server.requests()[2].ends_with("\r\n\r\n\0"));
}

#[tokio::test]
async fn an_s3_delete_names_only_the_etag_that_the_object_still_has() {
    let (origin, server) = scripted("s3://saved", &[found(), found(), reply(204, "", "")]).await;
    for (etag, expected) in [("old", Change::ConditionFailed), ("e", Change::Done)] {
        assert_eq!(origin.delete(&key("key"), etag, in_a_minute()).await, expected);
    }
    let [_, _, delete] = &server.requests()[..] else { panic!("two lookups and one delete") };
    assert!(delete.starts_with("DELETE ") && delete.contains("if-match: \"e\"") && !delete.contains("versionId"));
}

#[tokio::test]
async fn a_lookup_on_a_dead_connection_is_repeated_once() {
    for url in ["s3://saved", "az://account/saved"] {
        let missing = with_dying_connection(&reply(404, "x-ms-error-code: BlobNotFound\r\n", ""));
        let (origin, _server) = scripted(url, &[missing]).await;
        for _ in 0..4 {
            assert_eq!(origin.head(&key("key")).await.map(|head| head.object), Ok(None), "{url}");
        }
        let (origin, server) = scripted(url, &[String::new()]).await;
        assert_eq!(origin.head(&key("key")).await.unwrap_err().kind, FailureKind::Unavailable);
        assert_eq!(server.requests().len(), 2);
    }
}

#[tokio::test]
async fn no_request_follows_a_failed_condition_on_its_connection() {
    let refusal = with_dying_connection(&failure(412, "ConditionNotMet"));
    let (origin, _server) = scripted("az://account/saved", &[refusal]).await;
    for _ in 0..4 {
        let change = origin.delete(&key("key"), "e", in_a_minute()).await;
        assert_eq!(change, Change::ConditionFailed);
    }
}

#[tokio::test]
async fn an_empty_s3_object_is_one_conditional_put_that_expires() {
    let (origin, server) = scripted("s3://saved", &[reply(200, "", "")]).await;
    let mut object = Object::new("key", "");
    assert_eq!(origin.staged(&object.upload).await.unwrap_err().kind, FailureKind::PartsMissing);
    let receipts = object.stage(&*origin).await;
    assert_eq!(origin.staged(&object.upload).await, Ok(vec![]));
    assert_eq!(origin.commit(&object.upload, &receipts, in_a_minute()).await, Change::Done);
    assert_eq!(origin.abort(&object.upload).await, Ok(()));
    let [put] = &server.requests()[..] else { panic!("one request") };
    assert!(put.starts_with("PUT /saved/key?X-Amz-") && put.contains("X-Amz-Expires="), "{put}");
    assert!(put.contains("if-none-match: *") && !put.contains("uploadId"), "{put}");
}

/// Dates a reply by a clock that is `ahead` of this host's by so many seconds.
fn dated(reply: &str, ahead: i64) -> String {
    let date = Timestamp::from_second(Timestamp::now().as_second() + ahead).expect("a valid time");
    reply.replace("Wed, 01 Jan 2025 00:00:00 GMT", &date.format_http_date())
}

fn query<'a>(request: &'a str, name: &str) -> &'a str {
    request
        .split(['?', '&', ' '])
        .find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))
        .expect("the query has the field")
}

#[tokio::test]
async fn a_slow_clock_does_not_shorten_an_s3_signature() {
    let (origin, server) = scripted("s3://saved", &[reply(200, "", COMPLETED)]).await;
    // S3's clock is ten minutes ahead.
    let not_after = OriginTime(in_a_minute().0 + 600_000);
    assert_eq!(commit(&*origin, not_after).await, Change::Done);
    let request = &server.requests()[0];
    let signed = query(request, "X-Amz-Date").parse::<Timestamp>().unwrap().as_second().cast_unsigned();
    let end = (signed + query(request, "X-Amz-Expires").parse::<u64>().unwrap()) * 1_000;
    assert!((not_after.0 - 30_000..=not_after.0).contains(&end), "{request}");
}

#[tokio::test]
async fn a_clock_that_fails_a_request_is_named() {
    let (origin, _server) = scripted("s3://saved", &[dated(&failure(404, "NoSuchKey"), -300)]).await;
    let at = origin.head(&key("key")).await.unwrap().at;
    let change = commit(&*origin, OriginTime(at.0 + 60_000)).await;
    assert!(matches!(&change, Change::Failed(error) if error.why.contains("s ahead of the origin's")), "{change:?}");

    for (url, code) in [("s3://saved", "RequestTimeTooSkewed"), ("az://account/saved", "AuthenticationFailed")] {
        let (origin, _server) = scripted(url, &[dated(&failure(403, code), 3_600)]).await;
        let error = origin.read(&key("key"), "e", 0..1).await.unwrap_err();
        assert!(error.why.contains("s behind the origin's") && !error.why.contains("credentials"), "{error}");
        assert_eq!(error.kind, FailureKind::Unavailable);
    }
}

#[tokio::test]
async fn an_azure_sas_starts_shortly_before_the_time_of_the_origin() {
    let replies = [dated(&reply(404, "x-ms-error-code: BlobNotFound\r\n", ""), -7_200), reply(201, "", "")];
    let (origin, server) = scripted("az://account/saved", &replies).await;
    let at = origin.head(&key("key")).await.unwrap().at;
    assert_eq!(commit(&*origin, OriginTime(at.0 + 600_000)).await, Change::Done);
    let time = |name| query(&server.requests()[1], name).replace("%3A", ":").parse::<Timestamp>().unwrap();
    let minutes = |count: u64| Duration::from_secs(60 * count);
    assert!((time("se") - minutes(26)..time("se") - minutes(10)).contains(&time("st")));
}

#[tokio::test]
async fn only_the_s3_requests_that_start_an_object_ask_for_encryption() {
    let begun = "<InitiateMultipartUploadResult><UploadId>u</UploadId></InitiateMultipartUploadResult>";
    let settings = [("AWS_SERVER_SIDE_ENCRYPTION", "aws:kms"), ("AWS_SSE_KMS_KEY_ID", "alias/saved")];
    let (origin, server) = scripted_with("s3://saved", &[reply(200, "etag: e\r\n", begun)], &settings).await;
    origin.check_writable().await.unwrap();
    for mut object in [Object::new("key", "bytes"), Object::new("empty", "")] {
        let receipts = object.stage(&*origin).await;
        origin.commit(&object.upload, &receipts, in_a_minute()).await;
    }
    let headers = ["x-amz-server-side-encryption: aws:kms", "x-amz-server-side-encryption-aws-kms-key-id: alias/saved"];
    let found: Vec<_> = server.requests().iter().map(|request| headers.map(|it| request.contains(it))).collect();
    // The probe and its abort; a begin, a part and a commit; the empty object.
    assert_eq!(found, [true, false, true, false, false, true].map(|has| [has; 2]));
}

#[tokio::test]
async fn a_directory_is_no_object_and_a_commit_on_its_name_says_so() {
    for (url, name, header) in [
        ("az://account/saved", "run", "x-ms-resource-type: directory\r\n"),
        ("az://account/saved", "run", "x-ms-meta-hdi_isfolder: true\r\n"),
        ("s3://saved", "run", "content-type: application/x-directory; charset=UTF-8\r\n"),
        ("s3://saved", "run_$folder$", ""),
    ] {
        let directory = reply(200, &format!("etag: e\r\n{header}"), "");
        let (origin, _server) = scripted(url, &[directory.clone(), failure(412, "ConditionNotMet"), directory]).await;
        assert_eq!(head(&*origin, name).await, None, "{header}");
        let change = origin.commit(&Object::new(name, "bytes").upload, &["crc= e".to_owned()], in_a_minute()).await;
        assert!(matches!(&change, Change::Failed(error) if error.why.contains("a directory named")), "{change:?}");
    }
}

#[tokio::test]
async fn a_page_in_tree_order_is_sorted_and_has_no_directories() {
    let blob = |name, property, metadata| {
        let properties = format!("<Properties><Etag>e</Etag><Content-Length>0</Content-Length>{property}</Properties>");
        format!("<Blob><Name>{name}</Name>{properties}<Metadata>{metadata}</Metadata></Blob>")
    };
    let blobs = [
        blob("model", "<ResourceType>directory</ResourceType>", ""),
        blob("model/w", "<ResourceType>file</ResourceType>", ""),
        blob("model.json", "", ""),
        blob("stub", "", "<hdi_isfolder>true</hdi_isfolder>"),
    ];
    let azure = format!("<EnumerationResults><Blobs>{}</Blobs></EnumerationResults>", blobs.concat());
    let object = |name| format!("<Contents><Key>{name}</Key><ETag>e</ETag><Size>0</Size></Contents>");
    let objects = ["model/", "model/w", "model.json", "model_$folder$"].map(object);
    let s3 = format!("<ListBucketResult>{}</ListBucketResult>", objects.concat());
    for (url, page) in [("az://account/saved", azure), ("s3://saved", s3)] {
        let (origin, _server) = scripted(url, &[reply(200, "", &page)]).await;
        assert_eq!(list(&*origin, "", "", 10).await, ["model.json", "model/w"]);
    }
}

#[tokio::test]
async fn an_s3_listing_returns_only_tokens_of_the_store_and_needs_none() {
    let page = |names: &[&str], next: &str| {
        let object = |name| format!("<Contents><Key>{name}</Key><ETag>e</ETag><Size>1</Size></Contents>");
        let objects: String = names.iter().map(object).collect();
        let more = !next.is_empty();
        let end = format!("<IsTruncated>{more}</IsTruncated><NextContinuationToken>{next}</NextContinuationToken>");
        reply(200, "", &format!("<ListBucketResult>{objects}{end}</ListBucketResult>"))
    };
    for (replies, token) in [
        (vec![page(&["b"], "after-b")], "after-b"),
        // The first page has no valid key, and the second has more than the limit.
        (vec![page(&["."], "after-dot"), page(&["b", "c"], "")], "after-dot"),
        // The only cursor has not moved.
        (vec![page(&["b", "c"], ""), page(&["a"], "after-a")], "after-a"),
    ] {
        let (origin, server) = scripted("s3://saved", &replies).await;
        let request = ListRequest { prefix: "", after: "", resume: Some("foreign"), limit: 1 };
        let listing = origin.list(request).await.unwrap();
        assert_eq!((&listing.entries[0].key, listing.resume.as_deref()), (&key("b"), Some(token)));
        assert_eq!(listing.left_out.len(), usize::from(token == "after-dot"));
        assert!(server.requests().iter().all(|request| !request.contains("foreign")));
    }
}
