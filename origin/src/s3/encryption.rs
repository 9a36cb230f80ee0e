//! The headers for server-side encryption. S3 takes them in the request that starts an object, and in no other.

use crate::{FailureKind, OriginError, Settings, cloud::Request};

const ALGORITHM: &str = "AWS_SERVER_SIDE_ENCRYPTION";
const KEY: &str = "AWS_SSE_KMS_KEY_ID";

/// An empty field leaves the choice to the bucket.
#[derive(Clone, Debug)]
pub(super) struct Encryption {
    algorithm: String,
    key: String,
}

impl Encryption {
    pub(super) fn new(settings: &Settings) -> Result<Self, OriginError> {
        let [algorithm, key] = [ALGORITHM, KEY].map(|name| settings.variable(&[name]).unwrap_or_default().to_owned());
        let why = match (algorithm.as_str(), key.as_str()) {
            ("" | "AES256", "") | ("aws:kms" | "aws:kms:dsse", _) => return Ok(Self { algorithm, key }),
            ("" | "AES256", _) => format!("{KEY} requires {ALGORITHM}=aws:kms or aws:kms:dsse"),
            _ => format!("{ALGORITHM} must be AES256, aws:kms or aws:kms:dsse"),
        };
        Err(FailureKind::Refused.because(why))
    }

    pub(super) fn apply(&self, request: Request) -> Request {
        let request = request.header("x-amz-server-side-encryption", &self.algorithm);
        request.header("x-amz-server-side-encryption-aws-kms-key-id", &self.key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_algorithm_or_a_key_without_kms_is_refused() {
        for (algorithm, key, named) in [("kms", "", ALGORITHM), ("", "alias/a", KEY), ("AES256", "alias/a", KEY)] {
            let settings = Settings::with_environment(None, [(ALGORITHM, algorithm), (KEY, key)]);
            assert!(Encryption::new(&settings).unwrap_err().why.starts_with(named));
        }
    }
}
