//! The address of an origin. It holds neither credentials nor an endpoint: data nodes take both from their environment.

use super::key::ObjectKey;
use serde::{Deserialize, Serialize};
use std::{fmt, str::FromStr};

/// Longest origin URL, in bytes. With the longest key, the name stays within the 1,024 bytes that origins allow.
const URL_BYTES_MAX: usize = 256;

/// The kind of object store.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum OriginKind {
    /// `folder://NAME[/PREFIX]`: a subfolder of the data nodes' `origin.folder`.
    Folder,
    /// `s3://BUCKET[/PREFIX]`.
    S3,
    /// `az://ACCOUNT/CONTAINER[/PREFIX]`.
    Azure,
}

impl OriginKind {
    const fn scheme(self) -> &'static str {
        match self {
            Self::Folder => "folder",
            Self::S3 => "s3",
            Self::Azure => "az",
        }
    }
}

/// Where the objects of a namespace are stored. An object's name there is the prefix followed by its key.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct OriginUrl {
    kind: OriginKind,
    account: String,
    container: String,
    prefix: String,
}

/// A text is not an origin URL. The message never repeats the text, which may hold a secret.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("invalid origin: {why}; use s3://BUCKET, az://ACCOUNT/CONTAINER or folder://NAME, with an optional /PREFIX")]
pub struct OriginUrlError {
    why: &'static str,
}

impl OriginUrl {
    /// The kind of object store.
    #[must_use]
    pub const fn kind(&self) -> OriginKind {
        self.kind
    }

    /// The Azure storage account; empty for other kinds.
    #[must_use]
    pub fn account(&self) -> &str {
        &self.account
    }

    /// The bucket, container or subfolder.
    #[must_use]
    pub fn container(&self) -> &str {
        &self.container
    }

    /// Empty, or a path that ends with a slash.
    #[must_use]
    pub fn prefix(&self) -> &str {
        &self.prefix
    }
}

impl FromStr for OriginUrl {
    type Err = OriginUrlError;

    fn from_str(text: &str) -> Result<Self, OriginUrlError> {
        let invalid = |why| OriginUrlError { why };
        let text = text.trim();
        if text.contains(['?', '#', '@']) {
            return Err(invalid("credentials and endpoints belong in the data nodes' environment, not in the URL"));
        }
        if text.len() > URL_BYTES_MAX {
            return Err(invalid("it is longer than 256 bytes"));
        }
        let (scheme, mut rest) = text.split_once("://").ok_or_else(|| invalid("it has no scheme"))?;
        let kinds = [OriginKind::Folder, OriginKind::S3, OriginKind::Azure];
        let kind = kinds.into_iter().find(|kind| kind.scheme().eq_ignore_ascii_case(scheme));
        let kind = kind.ok_or_else(|| invalid("its scheme is unknown"))?;
        let is_portable = |path: &str| ObjectKey::new(path).is_ok_and(|key| key.is_portable());
        let mut next_name = || {
            let name;
            (name, rest) = rest.split_once('/').unwrap_or((rest, ""));
            let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
            if is_plain && is_portable(name) {
                Ok(name.to_owned())
            } else {
                Err(invalid("a name is missing, or is not made of letters, digits, '-', '_' and '.'"))
            }
        };
        let account = if kind == OriginKind::Azure { next_name()? } else { String::new() };
        if !account.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit()) {
            return Err(invalid("an account name has only lower-case letters and digits"));
        }
        let container = next_name()?;
        let prefix = match rest.trim_end_matches('/') {
            "" => String::new(),
            path if is_portable(path) => format!("{path}/"),
            _ => return Err(invalid("its prefix is not a valid key")),
        };
        Ok(Self { kind, account, container, prefix })
    }
}

impl fmt::Display for OriginUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = [&self.account, &self.container, self.prefix.trim_end_matches('/')];
        let path: Vec<&str> = parts.into_iter().filter(|part| !part.is_empty()).collect();
        write!(f, "{}://{}", self.kind.scheme(), path.join("/"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_spellings_give_the_same_origin() {
        let url: OriginUrl = "AZ://account/saved/run 7/\r\n".parse().unwrap();
        assert_eq!((url.account(), url.container(), url.prefix()), ("account", "saved", "run 7/"));
        assert_eq!(url.to_string(), "az://account/saved/run 7");
        assert_eq!("s3://my.bucket/".parse::<OriginUrl>().unwrap().to_string(), "s3://my.bucket");
    }

    #[test]
    fn a_url_that_leaves_its_container_or_holds_a_secret_is_refused_without_being_repeated() {
        let texts = ["folder://..", "folder:///secret", "folder://a/../secret", "az://secret", "gs://secret", "secret"];
        for text in texts.into_iter().chain(["s3://id:secret@bucket", "az://a/b?sig=secret", "az://secret.net/b"]) {
            assert!(!text.parse::<OriginUrl>().unwrap_err().to_string().contains("secret"), "{text}");
        }
    }
}
