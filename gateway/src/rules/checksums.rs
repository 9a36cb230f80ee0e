//! The checksums that are stored with an object, and how replies show them.
//!
//! S3 has two types. A *full-object* checksum covers the bytes. A *composite* one, of a multipart upload, covers the
//! checksums of the parts. Quarry stores both as digests, and has a CRC-32C of its own besides.

use super::{
    digests::{Algorithm, Hasher, encode},
    errors::unsupported,
    headers::{set, text},
};
use http::HeaderMap;
use quarry_client::{DigestKind, Digests, ObjectStat};
use s3s::{
    S3Result,
    crypto::{Checksum as _, Md5},
    dto,
};

/// The algorithm that a request names, with or without sending such a checksum.
pub(crate) fn requested(headers: &HeaderMap) -> S3Result<Option<Algorithm>> {
    let name = text(headers, "x-amz-checksum-algorithm")?.or(text(headers, "x-amz-sdk-checksum-algorithm")?);
    let parse = |name| {
        Algorithm::of_header(&format!("x-amz-checksum-{name}"))
            .ok_or_else(|| unsupported(format!("the checksum {name}")))
    };
    name.filter(|name| !name.is_empty()).map(parse).transpose()
}

pub(crate) fn name(algorithm: Algorithm) -> dto::ChecksumAlgorithm {
    algorithm.header().trim_start_matches("x-amz-checksum-").to_ascii_uppercase().into()
}

/// The kind of an algorithm's checksum of the parts' checksums, if S3 has one.
pub(crate) const fn composite(algorithm: Algorithm) -> Option<DigestKind> {
    match algorithm {
        Algorithm::Crc32 => Some(DigestKind::Crc32OfParts),
        Algorithm::Crc32c => Some(DigestKind::Crc32cOfParts),
        Algorithm::Crc64Nvme => None,
        Algorithm::Sha1 => Some(DigestKind::Sha1OfParts),
        Algorithm::Sha256 => Some(DigestKind::Sha256OfParts),
    }
}

/// The digests that CopyObject passes on. The new object has no parts, and so no composite checksum. A `requested`
/// algorithm replaces the source's others.
pub(crate) fn of_copy(source: &Digests, requested: Option<Algorithm>) -> Digests {
    let is_dropped = |kind| {
        let is_replaced = |it: Algorithm| it.kind() == kind && requested.is_some_and(|wanted| wanted != it);
        Algorithm::ALL.into_iter().any(|it| composite(it) == Some(kind) || is_replaced(it))
    };
    source.iter().filter(|(kind, _)| !is_dropped(*kind)).fold(Digests::new(), |all, (kind, it)| all.with(kind, it))
}

/// Computes the digests of an object that its request does not bring.
#[derive(Default)]
pub(crate) struct Digester {
    known: Digests,
    running: Vec<(DigestKind, Box<dyn Hasher>)>,
}

impl Digester {
    pub(crate) fn new(known: Digests, md5: bool, algorithm: Option<Algorithm>) -> Self {
        let md5 = if md5 { Some((DigestKind::Md5, Box::new(Md5::new()) as Box<dyn Hasher>)) } else { None };
        let wanted = md5.into_iter().chain(algorithm.map(|it| (it.kind(), it.hasher())));
        Self { running: wanted.filter(|(kind, _)| known.get(*kind).is_none()).collect(), known }
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.running.is_empty()
    }

    pub(crate) fn update(&mut self, bytes: &[u8]) {
        for (_, hasher) in &mut self.running {
            hasher.add(bytes);
        }
    }

    pub(crate) fn finish(self) -> Digests {
        self.running.into_iter().fold(self.known, |all, (kind, hasher)| all.with(kind, &hasher.end()))
    }
}

/// The checksum of an object or part in a reply.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Shown {
    pub(crate) algorithm: Algorithm,
    pub(crate) digest: Vec<u8>,
    /// The number of parts, if it is a checksum of their checksums.
    pub(crate) parts: Option<u32>,
}

impl Shown {
    /// The checksum that the writer has chosen, or else Quarry's own.
    pub(crate) fn of(stat: &ObjectStat) -> Option<Self> {
        Self::stored(&stat.digests, stat.parts).or_else(|| Self::own(stat))
    }

    /// The first checksum among `digests`. A composite one counts only if the number of `parts` is known.
    pub(crate) fn stored(digests: &Digests, parts: Option<u32>) -> Option<Self> {
        Algorithm::ALL.into_iter().find_map(|algorithm| {
            let whole = digests.get(algorithm.kind()).map(|digest| (digest, None));
            let (digest, parts) = whole.or_else(|| Some((digests.get(composite(algorithm)?)?, Some(parts?))))?;
            Some(Self { algorithm, digest: digest.to_vec(), parts })
        })
    }

    fn own(stat: &ObjectStat) -> Option<Self> {
        stat.checksum.map(|crc| Self { algorithm: Algorithm::Crc32c, digest: crc.to_be_bytes().to_vec(), parts: None })
    }

    pub(crate) fn value(&self) -> String {
        encode(&self.digest) + &self.parts.map(|parts| format!("-{parts}")).unwrap_or_default()
    }

    pub(crate) fn checksum_type(&self) -> dto::ChecksumType {
        dto::ChecksumType::from_static(if self.parts.is_some() { "COMPOSITE" } else { "FULL_OBJECT" })
    }

    pub(crate) fn add_to(&self, headers: &mut HeaderMap) {
        set(headers, self.algorithm.header(), self.value());
        set(headers, "x-amz-checksum-type", self.checksum_type().as_str());
    }
}

/// The headers of a get or head of a whole object. The CRC-32C joins a stored checksum of the same type.
pub(crate) fn add_all(stat: &ObjectStat, headers: &mut HeaderMap) {
    let Some(shown) = Shown::of(stat) else { return };
    if shown.parts.is_none()
        && let Some(own) = Shown::own(stat)
    {
        own.add_to(headers);
    }
    shown.add_to(headers);
}

/// Enters an optional [`Shown`] into a message. Those of `s3s` repeat five fields, and share no trait.
macro_rules! with_checksum {
    ($message:expr, $shown:expr) => {{
        use $crate::rules::digests::Algorithm;
        let mut message = $message;
        if let Some(shown) = $shown {
            *match shown.algorithm {
                Algorithm::Crc32 => &mut message.checksum_crc32,
                Algorithm::Crc32c => &mut message.checksum_crc32c,
                Algorithm::Crc64Nvme => &mut message.checksum_crc64nvme,
                Algorithm::Sha1 => &mut message.checksum_sha1,
                Algorithm::Sha256 => &mut message.checksum_sha256,
            } = Some(shown.value());
        }
        message
    }};
}
pub(crate) use with_checksum;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_keeps_the_digests_of_the_bytes_and_computes_only_the_missing_ones() {
        let md5 = Digests::new().with(DigestKind::Md5, &[1; 16]);
        let source = md5.clone().with(DigestKind::Crc32, &[2; 4]).with(DigestKind::Sha1OfParts, &[3; 20]);
        assert_eq!(of_copy(&source, None), md5.clone().with(DigestKind::Crc32, &[2; 4]));
        let wanted = Some(Algorithm::Crc32c);
        let mut digester = Digester::new(of_copy(&source, wanted), true, wanted);
        digester.update(b"123456789");
        assert_eq!(digester.finish(), md5.with(DigestKind::Crc32c, &0xe306_9283_u32.to_be_bytes()));
    }
}
