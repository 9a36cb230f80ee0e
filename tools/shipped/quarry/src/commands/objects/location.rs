//! Parses the arguments of `cp`. A key is taken literally, without percent-decoding.

use crate::commands::objects::{parse_key, printable};
use quarry_tools_common::{exit::Failure, named::names_an_object};
use std::{
    ffi::OsStr,
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
};

const SCHEME: &str = "quarry://";

/// A source or the destination.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Location {
    /// Standard input or output.
    Standard,
    Local(PathBuf),
    /// `path` is a readable key, or empty for the whole namespace. `end` is what follows it: nothing, `/` or `/.`.
    Remote {
        namespace: String,
        path: String,
        end: &'static str,
    },
}

impl Location {
    pub(crate) fn parse(argument: &OsStr) -> Result<Self, Failure> {
        let text = argument.to_string_lossy();
        let is_scheme = |scheme: &str| !scheme.is_empty() && scheme.bytes().all(|byte| byte.is_ascii_alphanumeric());
        match text.split_once(":/").filter(|(scheme, _)| is_scheme(scheme)) {
            None if text.is_empty() => Err(Failure::usage("a source or the destination is empty")),
            None if text == "-" => Ok(Self::Standard),
            None => Ok(Self::Local(argument.into())),
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("quarry") && rest.starts_with('/') => {
                if !names_an_object(&format!("{SCHEME}{}", &rest[1..])) {
                    let message = "expected quarry://NAMESPACE/KEY, found the URL of a cluster";
                    return Err(Failure::usage(message).hint("name the cluster with --cluster or QUARRY_CLUSTER"));
                }
                Self::remote(&argument.as_bytes()[SCHEME.len()..])
            }
            // Quote only the scheme: the rest of the URL may hold a secret.
            Some((scheme, _)) => Err(Failure::usage(format!(
                "expected a file or quarry://NAMESPACE/KEY, found a URL with the scheme {scheme}"
            ))
            .hint("a namespace with that --origin reaches an object store; ./ before a name makes it a file")),
        }
    }

    fn remote(bytes: &[u8]) -> Result<Self, Failure> {
        let end = ["/.", "/"].into_iter().find(|end| bytes.ends_with(end.as_bytes())).unwrap_or("");
        let mut parts = bytes[..bytes.len() - end.len()].splitn(2, |byte| *byte == b'/');
        let namespace = String::from_utf8_lossy(parts.next().unwrap_or_default()).into_owned();
        if namespace.is_empty() {
            return Err(Failure::usage("expected quarry://NAMESPACE/KEY, found no namespace"));
        }
        let invalid = |why: &str| format!("{SCHEME}{}: {why}", printable(&String::from_utf8_lossy(bytes)));
        let key = parts.next().map(parse_key).transpose().map_err(|failure| failure.about(invalid))?;
        Ok(Self::Remote { namespace, path: key.map(|key| key.to_string()).unwrap_or_default(), end })
    }

    /// Whether it names a folder. For a remote location only the spelling decides, not the objects that exist, so a
    /// repeated `cp` writes the same keys.
    pub(super) fn is_folder(&self) -> bool {
        match self {
            Self::Standard => false,
            Self::Local(path) => path.as_os_str().as_bytes().ends_with(b"/") || path.is_dir(),
            Self::Remote { path, end, .. } => path.is_empty() || !end.is_empty(),
        }
    }

    /// The name of its copy in a destination folder; empty if it stands for the contents of a folder.
    pub(super) fn name(&self) -> &[u8] {
        let path = match self {
            Self::Standard | Self::Remote { end: "/.", .. } => return b"",
            Self::Local(path) => path.as_os_str().as_bytes(),
            Self::Remote { path, .. } => path.as_bytes(),
        };
        let last = path.rsplit(|byte| *byte == b'/').find(|part| !part.is_empty());
        last.filter(|last| !matches!(*last, b"." | b"..")).unwrap_or_default()
    }
}

/// Joins two relative paths, either of which may be empty.
pub(super) fn join(above: &[u8], below: &[u8]) -> Vec<u8> {
    let parts: Vec<&[u8]> = [above, below].into_iter().filter(|part| !part.is_empty()).collect();
    parts.join(&b'/')
}

pub(super) fn url(namespace: &str, key: &[u8]) -> String {
    format!("{SCHEME}{namespace}/{}", String::from_utf8_lossy(key))
}

pub(super) fn path_of(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Location, Failure> {
        Location::parse(OsStr::new(text))
    }

    #[test]
    fn the_end_of_an_argument_decides_its_name_and_whether_it_is_a_folder() {
        for (text, name, is_folder) in [
            ("quarry://saved/run/a b%20?#:", "a b%20?#:", false),
            ("QUARRY://saved/run/", "run", true),
            ("quarry://saved/run/.", "", true),
            ("quarry://saved", "", true),
            ("quarry://saved/", "", true),
            ("none/run//", "run", true),
            ("none/run/.", "", false),
            ("./s3://bucket", "bucket", false),
            ("..", "", true),
        ] {
            let location = parse(text).unwrap();
            assert_eq!((location.name(), location.is_folder()), (name.as_bytes(), is_folder), "{text}");
        }
    }

    #[test]
    fn other_urls_and_invalid_keys_are_refused_with_their_cause() {
        for (text, cause) in [
            ("quarry://meta-1:7400,meta-2:7400?uuid=1&credentials=/secret", "URL of a cluster"),
            ("s3://id:secret@bucket/key", "the scheme s3"),
            ("quarry:/saved/key", "the scheme quarry"),
            ("quarry:///key", "no namespace"),
            ("quarry://saved//key", "double slash"),
            ("quarry://saved/../key", "no segment . or .."),
            ("", "empty"),
        ] {
            let message = parse(text).unwrap_err().to_string();
            assert!(message.contains(cause) && !message.contains("secret"), "{text}: {message}");
        }
    }
}
