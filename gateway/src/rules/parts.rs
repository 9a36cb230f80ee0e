//! The ETags of parts, and the checksums that a completion sends.
//!
//! An ETag names the part's attempt, because different bytes can have the same CRC-32C. It also carries the checksum
//! that the client sent with the part, so that any gateway can verify a completion without a request.
//!
//! ```text
//! etag = hex of (CRC-32C ‖ [0x80 ‖ attempt] ‖ [algorithm ‖ checksum]) ‖ "-1"
//! ```
//! A part that was recorded before state version 10 has no attempt.

use super::{
    checksums::composite,
    digests::{Algorithm, Verified, decode, encode},
    errors::refuse,
    etag::SUFFIX,
    headers::text,
};
use crc_fast::{CrcAlgorithm, checksum_combine};
use http::HeaderMap;
use quarry_client::{Digests, PartChoice};
use s3s::{
    S3Error, S3Result,
    dto::{self, CompletedPart, ETag},
};

/// Precedes the attempt. No algorithm has this number.
const ATTEMPT: u8 = 0x80;

/// The checksums that a client has sent with a part, as the cluster keeps them.
pub(crate) fn digests(sent: &[Verified]) -> Digests {
    sent.iter().fold(Digests::new(), |digests, (algorithm, digest)| digests.with(algorithm.kind(), digest))
}

/// The ETag of a part with these [`digests`].
pub(crate) fn etag(part: PartChoice, digests: &Digests) -> ETag {
    let attempt = part.attempt.map(|attempt| format!("{ATTEMPT:02x}{attempt:08x}")).unwrap_or_default();
    let spell = |it: &Algorithm| Some(format!("{:02x}{}", *it as u8, hex::encode(digests.get(it.kind())?)));
    let sent = Algorithm::ALL.iter().find_map(spell).unwrap_or_default();
    ETag::Strong(format!("{:08x}{attempt}{sent}{SUFFIX}", part.checksum))
}

/// The ETag and the checksums of a part in a listing.
pub(crate) fn listed(part: PartChoice, digests: &Digests) -> dto::Part {
    let [checksum_crc32, checksum_crc32c, checksum_crc64nvme, checksum_sha1, checksum_sha256] =
        Algorithm::ALL.map(|algorithm| digests.get(algorithm.kind()).map(encode));
    dto::Part {
        e_tag: Some(etag(part, digests)),
        checksum_crc32,
        checksum_crc32c,
        checksum_crc64nvme,
        checksum_sha1,
        checksum_sha256,
        ..Default::default()
    }
}

/// A part that a completion names.
#[derive(Debug)]
pub(crate) struct Named {
    pub(crate) number: u32,
    crc32c: u32,
    attempt: Option<u32>,
    sent: Option<Verified>,
}

impl Named {
    fn parse(part: &CompletedPart) -> Option<Self> {
        let bytes = hex::decode(part.e_tag.as_ref()?.value().strip_suffix(SUFFIX)?).ok()?;
        let (crc32c, rest) = bytes.split_first_chunk()?;
        let (attempt, rest) = match rest.strip_prefix(&[ATTEMPT]) {
            Some(rest) => rest.split_first_chunk().map(|(attempt, rest)| (Some(u32::from_be_bytes(*attempt)), rest))?,
            None => (None, rest),
        };
        // A gateway of release 0.5.0 may end the ETag of a copied part with an algorithm without a checksum.
        let sent = match rest.split_first() {
            Some((number, digest)) if !digest.is_empty() => {
                Some((*Algorithm::ALL.get(usize::from(*number))?, digest.to_vec()))
            }
            _ => None,
        };
        Some(Self { number: part.part_number?.try_into().ok()?, crc32c: u32::from_be_bytes(*crc32c), attempt, sent })
    }

    pub(crate) const fn choice(&self) -> PartChoice {
        PartChoice::new(self.number, self.crc32c, self.attempt)
    }

    fn digest(&self, algorithm: Algorithm) -> S3Result<Vec<u8>> {
        match &self.sent {
            _ if algorithm == Algorithm::Crc32c => Ok(self.crc32c.to_be_bytes().to_vec()),
            Some((sent, digest)) if *sent == algorithm => Ok(digest.clone()),
            _ => Err(invalid_part(format!("part {} was not sent with {}", self.number, algorithm.header()))),
        }
    }
}

/// Checks the order of the parts, and each one's checksums against its ETag.
pub(crate) fn named(parts: &[CompletedPart]) -> S3Result<Vec<Named>> {
    if parts.is_empty() {
        return Err(refuse(400, "MalformedXML", "a completion names at least one part"));
    }
    if !parts.is_sorted_by(|earlier, later| earlier.part_number < later.part_number) {
        return Err(refuse(400, "InvalidPartOrder", "the parts must be in ascending order"));
    }
    let check = |part: &CompletedPart| {
        let named = Named::parse(part).ok_or_else(|| invalid_part("a part has no number, or an unknown ETag"))?;
        let claimed = [
            &part.checksum_crc32,
            &part.checksum_crc32c,
            &part.checksum_crc64nvme,
            &part.checksum_sha1,
            &part.checksum_sha256,
        ];
        for (algorithm, claimed) in Algorithm::ALL.into_iter().zip(claimed) {
            if let Some(claimed) = claimed.as_deref().filter(|it| !it.is_empty())
                && decode(claimed)? != named.digest(algorithm)?
            {
                return Err(invalid_part(format!("part {} has another {}", named.number, algorithm.header())));
            }
        }
        Ok(named)
    };
    parts.iter().map(check).collect()
}

/// Whether a completion says something about the whole object, for which [`check_whole`] needs the parts' lengths.
pub(crate) fn describes_whole(headers: &HeaderMap) -> bool {
    Algorithm::ALL.iter().any(|it| headers.contains_key(it.header())) || headers.contains_key("x-amz-mp-object-size")
}

/// Verifies the object's size and checksum. A CRC may be that of the bytes, or that of the parts' CRCs.
pub(crate) fn check_whole(headers: &HeaderMap, parts: &[Named], lengths: &[u64]) -> S3Result {
    let total: u64 = lengths.iter().sum();
    if text(headers, "x-amz-mp-object-size")?.is_some_and(|size| size.parse() != Ok(total)) {
        return Err(refuse(
            400,
            "InvalidRequest",
            format!("the parts have {total} bytes, unlike x-amz-mp-object-size"),
        ));
    }
    for algorithm in Algorithm::ALL {
        let Some(claimed) = text(headers, algorithm.header())? else { continue };
        let claimed = decode(claimed.strip_suffix(&format!("-{}", parts.len())).unwrap_or(claimed))?;
        let digests = digests_of_parts(algorithm, parts)?;
        let is_of_bytes = combined(algorithm, &digests, lengths).is_some_and(|crc| crc == claimed);
        if !is_of_bytes && algorithm.digest(&digests.concat()) != claimed {
            return Err(refuse(400, "BadDigest", format!("the parts do not match {}", algorithm.header())));
        }
    }
    Ok(())
}

/// Whether the completed object gets a CRC of its bytes, for which [`digests_of_whole`] needs the parts' lengths.
pub(crate) fn wants_full_object(headers: &HeaderMap, parts: &[Named]) -> bool {
    headers.get("x-amz-checksum-type").is_some_and(|name| name == "FULL_OBJECT")
        || algorithm_of_whole(headers, parts).is_some_and(|algorithm| composite(algorithm).is_none())
}

/// The algorithm of the checksum that the completion states, or else of the one that came with the first part.
fn algorithm_of_whole(headers: &HeaderMap, parts: &[Named]) -> Option<Algorithm> {
    let stated = Algorithm::ALL.into_iter().find(|it| headers.contains_key(it.header()));
    stated.or_else(|| Some(parts.first()?.sent.as_ref()?.0))
}

/// The checksum to store with the object. It has none unless its parts share an algorithm.
///
/// S3 has two types: a *full-object* checksum is the CRC of all bytes, and a *composite* one is the checksum of the
/// parts' checksums.
pub(crate) fn digests_of_whole(headers: &HeaderMap, parts: &[Named], lengths: Option<&[u64]>) -> Digests {
    let Some(algorithm) = algorithm_of_whole(headers, parts) else { return Digests::new() };
    let Ok(of_parts) = digests_of_parts(algorithm, parts) else { return Digests::new() };

    if let Some(lengths) = lengths
        && let Some(crc) = combined(algorithm, &of_parts, lengths)
    {
        // A client expects to read back the checksum that it has stated, so that decides the type.
        let is_full_object = match headers.get(algorithm.header()) {
            Some(stated) => *stated == encode(&crc),
            None => wants_full_object(headers, parts),
        };
        if is_full_object {
            return Digests::new().with(algorithm.kind(), &crc);
        }
    }

    match composite(algorithm) {
        Some(kind) => Digests::new().with(kind, &algorithm.digest(&of_parts.concat())),
        None => Digests::new(),
    }
}

/// Each part's checksum. Fails if a part has none of this algorithm.
fn digests_of_parts(algorithm: Algorithm, parts: &[Named]) -> S3Result<Vec<Vec<u8>>> {
    parts.iter().map(|part| part.digest(algorithm)).collect()
}

/// The CRC of the concatenated parts, or `None` if `algorithm` is no CRC.
fn combined(algorithm: Algorithm, digests: &[Vec<u8>], lengths: &[u64]) -> Option<Vec<u8>> {
    let (kind, bytes) = match algorithm {
        Algorithm::Crc32 => (CrcAlgorithm::Crc32IsoHdlc, 4),
        Algorithm::Crc32c => (CrcAlgorithm::Crc32Iscsi, 4),
        Algorithm::Crc64Nvme => (CrcAlgorithm::Crc64Nvme, 8),
        Algorithm::Sha1 | Algorithm::Sha256 => return None,
    };
    let mut crc = 0;
    for (digest, length) in digests.iter().zip(lengths).filter(|(_, length)| **length > 0) {
        let next = digest.iter().take(bytes).fold(0, |value, byte| (value << 8) | u64::from(*byte));
        crc = checksum_combine(kind, crc, next, *length);
    }
    Some(crc.to_be_bytes()[8 - bytes..].to_vec())
}

pub(crate) fn invalid_part(message: impl ToString) -> S3Error {
    refuse(400, "InvalidPart", message)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::testing::{code, headers};

    fn part(number: i32, algorithm: Algorithm, bytes: &[u8]) -> CompletedPart {
        let crc32c = u32::from_be_bytes(Algorithm::Crc32c.digest(bytes).try_into().unwrap());
        let e_tag = Some(etag(PartChoice::new(1, crc32c, Some(7)), &digests(&[(algorithm, algorithm.digest(bytes))])));
        CompletedPart { part_number: Some(number), e_tag, ..CompletedPart::default() }
    }

    #[test]
    fn an_etag_names_its_attempt_and_keeps_its_older_form_without_one() {
        let sent = digests(&[(Algorithm::Crc32, vec![1, 2, 3, 4])]);
        for (attempt, digests, expected) in [
            (None, &Digests::new(), "000000ab-1"),
            (None, &sent, "000000ab0001020304-1"),
            (Some(1 << 20), &Digests::new(), "000000ab8000100000-1"),
            (Some(1 << 20), &sent, "000000ab80001000000001020304-1"),
        ] {
            let choice = PartChoice::new(3, 0xab, attempt);
            let dto::Part { e_tag, checksum_crc32, .. } = listed(choice, digests);
            assert_eq!(e_tag.as_ref().unwrap().value(), expected);
            let part = CompletedPart { part_number: Some(3), e_tag, checksum_crc32, ..CompletedPart::default() };
            assert_eq!(named(&[part]).unwrap()[0].choice(), choice);
        }
    }

    #[test]
    fn the_checksum_of_a_part_must_be_the_one_that_came_with_it() {
        let claim = |sent, bytes: &[u8]| {
            let checksum_sha1 = Some(encode(&Algorithm::Sha1.digest(bytes)));
            code(named(&[CompletedPart { checksum_sha1, ..part(1, sent, b"a") }]))
        };
        assert_eq!(claim(Algorithm::Sha1, b"a"), "ok");
        assert_eq!([claim(Algorithm::Sha1, b"b"), claim(Algorithm::Crc32, b"a")], ["InvalidPart"; 2]);
        assert_eq!(code(named(&[2, 2].map(|number| part(number, Algorithm::Crc32, b"")))), "InvalidPartOrder");
    }

    #[test]
    fn a_stated_checksum_decides_the_stored_type_before_the_header_and_the_algorithm() {
        use Algorithm::{Crc32, Crc64Nvme, Sha1};
        let of_parts = |it: Algorithm| it.digest(&[it.digest(b"12"), it.digest(b"345")].concat());
        let as_composite = |it: Algorithm| Digests::new().with(composite(it).unwrap(), &of_parts(it));
        let as_full = |it: Algorithm| Digests::new().with(it.kind(), &it.digest(b"12345"));
        let (full_crc, composite_crc) = (encode(&Crc32.digest(b"12345")), encode(&of_parts(Crc32)));
        let full_type = ("x-amz-checksum-type", "FULL_OBJECT");

        for ([first, second], sent, expected) in [
            ([Crc32, Crc32], vec![], as_composite(Crc32)),
            ([Crc32, Crc32], vec![full_type], as_full(Crc32)),
            ([Crc32, Crc32], vec![(Crc32.header(), full_crc.as_str())], as_full(Crc32)),
            ([Crc32, Crc32], vec![full_type, (Crc32.header(), composite_crc.as_str())], as_composite(Crc32)),
            ([Crc64Nvme, Crc64Nvme], vec![], as_full(Crc64Nvme)),
            ([Sha1, Sha1], vec![full_type], as_composite(Sha1)),
            ([Crc32, Sha1], vec![], Digests::new()),
        ] {
            let parts = named(&[part(1, first, b"12"), part(2, second, b"345")]).unwrap();
            assert_eq!(digests_of_whole(&headers(&sent), &parts, Some(&[2, 3])), expected, "{first:?}, {sent:?}");
        }
    }

    #[test]
    fn the_checksum_of_the_object_follows_from_those_of_its_parts() {
        for algorithm in Algorithm::ALL {
            let pieces: [&[u8]; 3] = [b"1234", b"", b"56789"];
            let parts: Vec<_> = (1..).zip(pieces).map(|(number, bytes)| part(number, algorithm, bytes)).collect();
            let parts = named(&parts).unwrap();
            let check =
                |value: String| code(check_whole(&headers(&[(algorithm.header(), &value)]), &parts, &[4, 0, 5]));
            let composite = algorithm.digest(&pieces.map(|bytes| algorithm.digest(bytes)).concat());
            assert_eq!(check(encode(&composite) + "-3"), "ok");
            assert_eq!(check(encode(&algorithm.digest(b"567891234"))), "BadDigest");
            let is_crc = !matches!(algorithm, Algorithm::Sha1 | Algorithm::Sha256);
            assert_eq!(check(encode(&algorithm.digest(b"123456789"))) == "ok", is_crc, "{algorithm:?}");
        }
    }
}
