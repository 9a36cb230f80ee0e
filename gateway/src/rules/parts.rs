//! The ETags of parts, and the checksums that a completion sends.
//!
//! The cluster keeps only a part's CRC-32C. The ETag carries that and the checksum which the client sent with the part,
//! so that any gateway can verify a completion.

use super::{
    digests::{Algorithm, Verified, decode},
    errors::refuse,
    etag::SUFFIX,
    headers::text,
};
use crc_fast::{CrcAlgorithm, checksum_combine};
use http::HeaderMap;
use s3s::{
    S3Error, S3Result,
    dto::{CompletedPart, ETag},
};

/// The ETag of a part. `sent` is the checksum that the client sent with it.
pub(crate) fn etag(crc32c: u32, sent: Option<&Verified>) -> ETag {
    let sent = sent.map(|(algorithm, digest)| format!("{:02x}{}", *algorithm as u8, hex::encode(digest)));
    ETag::Strong(format!("{crc32c:08x}{}{SUFFIX}", sent.unwrap_or_default()))
}

/// A part that a completion names.
#[derive(Debug)]
pub(crate) struct Named {
    pub(crate) number: u32,
    pub(crate) crc32c: u32,
    sent: Option<Verified>,
}

impl Named {
    fn parse(part: &CompletedPart) -> Option<Self> {
        let bytes = hex::decode(part.e_tag.as_ref()?.value().strip_suffix(SUFFIX)?).ok()?;
        let (crc32c, rest) = bytes.split_first_chunk()?;
        let sent = match rest.split_first() {
            Some((number, digest)) => Some((*Algorithm::ALL.get(usize::from(*number))?, digest.to_vec())),
            None => None,
        };
        Some(Self { number: part.part_number?.try_into().ok()?, crc32c: u32::from_be_bytes(*crc32c), sent })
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
        let digests = parts.iter().map(|part| part.digest(algorithm)).collect::<S3Result<Vec<_>>>()?;
        let is_of_bytes = combined(algorithm, &digests, lengths).is_some_and(|crc| crc == claimed);
        if !is_of_bytes && algorithm.digest(&digests.concat()) != claimed {
            return Err(refuse(400, "BadDigest", format!("the parts do not match {}", algorithm.header())));
        }
    }
    Ok(())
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
    use crate::rules::{
        digests::encode,
        testing::{code, headers},
    };

    fn part(number: i32, algorithm: Algorithm, bytes: &[u8]) -> CompletedPart {
        let crc32c = u32::from_be_bytes(Algorithm::Crc32c.digest(bytes).try_into().unwrap());
        let e_tag = Some(etag(crc32c, Some(&(algorithm, algorithm.digest(bytes)))));
        CompletedPart { part_number: Some(number), e_tag, ..CompletedPart::default() }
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
