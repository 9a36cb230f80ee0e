//! Verifies the checksums that a request sends in headers and trailers.

use super::{
    errors::{refuse, unsupported},
    headers::{CONTENT_SHA256, text},
};
use http::HeaderMap;
use quarry_client::DigestKind;
use s3s::{
    S3Result,
    crypto::{Checksum, Crc32, Crc32c, Crc64Nvme, Md5, Sha1, Sha256},
};

/// The algorithms of the `x-amz-checksum-*` headers. Their numbers appear in the ETags of parts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Algorithm {
    Crc32 = 0,
    Crc32c = 1,
    Crc64Nvme = 2,
    Sha1 = 3,
    Sha256 = 4,
}

impl Algorithm {
    pub(crate) const ALL: [Self; 5] = [Self::Crc32, Self::Crc32c, Self::Crc64Nvme, Self::Sha1, Self::Sha256];

    pub(crate) const fn header(self) -> &'static str {
        match self {
            Self::Crc32 => "x-amz-checksum-crc32",
            Self::Crc32c => "x-amz-checksum-crc32c",
            Self::Crc64Nvme => "x-amz-checksum-crc64nvme",
            Self::Sha1 => "x-amz-checksum-sha1",
            Self::Sha256 => "x-amz-checksum-sha256",
        }
    }

    /// The kind under which the cluster keeps this checksum of the bytes.
    pub(crate) const fn kind(self) -> DigestKind {
        match self {
            Self::Crc32 => DigestKind::Crc32,
            Self::Crc32c => DigestKind::Crc32c,
            Self::Crc64Nvme => DigestKind::Crc64Nvme,
            Self::Sha1 => DigestKind::Sha1,
            Self::Sha256 => DigestKind::Sha256,
        }
    }

    pub(crate) fn of_header(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|it| it.header().eq_ignore_ascii_case(name))
    }

    pub(crate) fn digest(self, bytes: &[u8]) -> Vec<u8> {
        let mut hasher = self.hasher();
        hasher.add(bytes);
        hasher.end()
    }

    pub(super) fn hasher(self) -> Box<dyn Hasher> {
        match self {
            Self::Crc32 => Box::new(Crc32::new()),
            Self::Crc32c => Box::new(Crc32c::new()),
            Self::Crc64Nvme => Box::new(Crc64Nvme::new()),
            Self::Sha1 => Box::new(Sha1::new()),
            Self::Sha256 => Box::new(Sha256::new()),
        }
    }
}

pub(super) trait Hasher: Send {
    fn add(&mut self, bytes: &[u8]);
    fn end(self: Box<Self>) -> Vec<u8>;
}

impl<C: Checksum + Send> Hasher for C {
    fn add(&mut self, bytes: &[u8]) {
        self.update(bytes);
    }

    fn end(self: Box<Self>) -> Vec<u8> {
        (*self).finalize().as_ref().to_vec()
    }
}

/// A checksum that has been verified.
pub(crate) type Verified = (Algorithm, Vec<u8>);

/// Computes only the checksums that the request has announced.
pub(crate) struct Verifier(Vec<Check>);

struct Check {
    header: &'static str,
    hasher: Box<dyn Hasher>,
    /// `None` if a trailer brings it.
    expected: Option<Vec<u8>>,
}

impl Verifier {
    /// Always checks `Content-MD5`. `checksums` adds `x-amz-checksum-*`, and `payload` adds `x-amz-content-sha256`.
    pub(crate) fn new(headers: &HeaderMap, checksums: bool, payload: bool) -> S3Result<Self> {
        let mut checks = Vec::new();
        let mut add = |header: &'static str, hasher: Box<dyn Hasher>, expected: Option<Vec<u8>>| {
            checks.push(Check { header, hasher, expected });
        };
        if let Some(md5) = content_md5(headers)? {
            add("content-md5", Box::new(Md5::new()), Some(md5.to_vec()));
        }
        if let Some(text) = text(headers, CONTENT_SHA256)?.filter(|it| payload && *it != "UNSIGNED-PAYLOAD") {
            add(CONTENT_SHA256, Box::new(Sha256::new()), Some(hex::decode(text).unwrap_or_default()));
        }
        if checksums {
            for algorithm in Algorithm::ALL {
                if let Some(text) = text(headers, algorithm.header())? {
                    add(algorithm.header(), algorithm.hasher(), Some(decode(text)?));
                }
            }
            if let Some(name) = text(headers, "x-amz-trailer")? {
                let algorithm = Algorithm::of_header(name).ok_or_else(|| unsupported(format!("the trailer {name}")))?;
                add(algorithm.header(), algorithm.hasher(), None);
            }
        }
        Ok(Self(checks))
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn update(&mut self, bytes: &[u8]) {
        for check in &mut self.0 {
            check.hasher.add(bytes);
        }
    }

    /// Returns the verified `x-amz-checksum-*`.
    pub(crate) fn finish(self, trailers: Option<HeaderMap>) -> S3Result<Vec<Verified>> {
        let trailers = trailers.unwrap_or_default();
        let mismatch = || refuse(400, "IncompleteBody", "the trailers differ from x-amz-trailer");
        if trailers.len() != self.0.iter().filter(|check| check.expected.is_none()).count() {
            return Err(mismatch());
        }
        let mut verified = Vec::new();
        for Check { header, hasher, expected } in self.0 {
            let expected = match expected {
                Some(expected) => expected,
                None => decode(text(&trailers, header)?.ok_or_else(mismatch)?)?,
            };
            if hasher.end() != expected {
                let code = if header == CONTENT_SHA256 { "XAmzContentSHA256Mismatch" } else { "BadDigest" };
                return Err(refuse(400, code, format!("the body does not match {header}")));
            }
            verified.extend(Algorithm::of_header(header).map(|algorithm| (algorithm, expected)));
        }
        Ok(verified)
    }
}

pub(crate) fn content_md5(headers: &HeaderMap) -> S3Result<Option<[u8; 16]>> {
    let parse = |text| decode(text)?.try_into().map_err(|_| refuse(400, "InvalidDigest", "an MD5 has 16 bytes"));
    text(headers, "content-md5")?.map(parse).transpose()
}

pub(crate) fn decode(text: &str) -> S3Result<Vec<u8>> {
    base64_simd::STANDARD.decode_to_vec(text).map_err(|_| refuse(400, "InvalidDigest", "a checksum is not base64"))
}

pub(crate) fn encode(digest: &[u8]) -> String {
    base64_simd::STANDARD.encode_to_string(digest)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::testing::{code, headers};

    fn verify(body: &str, sent: &[(&str, &str)], trailers: &[(&str, &str)]) -> String {
        code(Verifier::new(&headers(sent), true, true).and_then(|mut verifier| {
            body.as_bytes().chunks(4).for_each(|piece| verifier.update(piece));
            verifier.finish(Some(headers(trailers)))
        }))
    }

    #[test]
    fn every_algorithm_accepts_its_check_value_and_notices_a_change() {
        for (header, digest) in [
            ("content-md5", "25f9e794323b453885f5181f1b624d0b"),
            ("x-amz-checksum-crc32", "cbf43926"),
            ("x-amz-checksum-crc32c", "e3069283"),
            ("x-amz-checksum-crc64nvme", "ae8b14860a799888"),
            ("x-amz-checksum-sha1", "f7c3bc1d808e04732adf679965ccc34ca7ae3441"),
            ("x-amz-checksum-sha256", "15e2b0d3c33891ebb0f1ef609ec419420c20e320ce94c65fbc8c3312448eb225"),
        ] {
            let value = encode(&hex::decode(digest).unwrap());
            assert_eq!(verify("123456789", &[(header, &value)], &[]), "ok", "{header}");
            assert_eq!(verify("123456780", &[(header, &value)], &[]), "BadDigest", "{header}");
        }
    }

    #[test]
    fn a_trailer_must_be_announced_sent_and_right() {
        let (announced, trailer) =
            ([("x-amz-trailer", "x-amz-checksum-crc32")], [("x-amz-checksum-crc32", "y/Q5Jg==")]);
        assert_eq!(verify("123456789", &announced, &trailer), "ok");
        assert_eq!(verify("", &announced, &trailer), "BadDigest");
        assert_eq!(verify("123456789", &announced, &[]), "IncompleteBody");
        assert_eq!(verify("123456789", &[], &trailer), "IncompleteBody");
    }
}
