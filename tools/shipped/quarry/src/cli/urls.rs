//! Turns `quarry://NAMESPACE/KEY` in the arguments of a command into its namespace and a key.

use super::{Command, InNamespace};
use clap::{ArgMatches, parser::ValueSource};
use quarry_tools_common::{exit::Failure, named::names_an_object};
use std::{
    ffi::{OsStr, OsString},
    os::unix::ffi::OsStrExt as _,
};

const SCHEME: &[u8] = b"quarry://";

impl Command {
    /// Resolves the URLs among its keys. With the flag `--namespace`, every key is literal.
    pub(crate) fn resolve_urls(&mut self, matches: &ArgMatches) -> Result<(), Failure> {
        let resolve = |namespace: &mut InNamespace, keys: Vec<&mut OsString>| {
            let source = matches.subcommand().and_then(|(_, matches)| matches.value_source("namespace"));
            resolve(&mut namespace.namespace, source == Some(ValueSource::CommandLine), keys)
        };
        match self {
            Self::Put(args) => {
                // With `--prefix`, the keys begin with the prefix, so only that can be a URL. Otherwise a URL among the
                // files names a key only in the form `KEY=FILE`.
                let may_be_url = |file: &&mut OsString| split(file).is_none() || file.as_bytes().contains(&b'=');
                let keys = match &mut args.prefix {
                    Some(prefix) => vec![prefix],
                    None => args.key.iter_mut().chain(args.files.iter_mut().filter(may_be_url)).collect(),
                };
                let named = args.after.iter_mut().chain(&mut args.after_prefix).filter(|key| split(key).is_some());
                resolve(&mut args.namespace, keys.into_iter().chain(named).collect())
            }
            Self::Get(args) => resolve(&mut args.namespace, args.keys.iter_mut().collect()),
            Self::Cat(args) => resolve(&mut args.namespace, args.keys.iter_mut().collect()),
            Self::Stat(args) => resolve(&mut args.namespace, args.keys.iter_mut().collect()),
            Self::Exists(args) => resolve(&mut args.namespace, args.keys.iter_mut().collect()),
            Self::Rm(args) => resolve(&mut args.namespace, args.keys.iter_mut().collect()),
            Self::Persist(args) => resolve(&mut args.namespace, args.keys.iter_mut().chain(&mut args.prefix).collect()),
            Self::Multipart(command) => {
                let inner = matches.subcommand().and_then(|(_, matches)| matches.subcommand());
                let source = inner.and_then(|(_, matches)| matches.value_source("namespace"));
                let (namespace, keys) = command.keys();
                self::resolve(&mut namespace.namespace, source == Some(ValueSource::CommandLine), keys)
            }
            Self::Ls(args) => {
                let after = args.after.iter_mut().filter(|after| split(after).is_some());
                let has_url = args.prefix.as_deref().and_then(split).is_some();
                let resolved = resolve(&mut args.namespace, args.prefix.iter_mut().chain(after).collect());
                args.is_url = has_url && matches!(resolved, Ok(true));
                resolved
            }
            _ => Ok(false),
        }
        .map(drop)
    }
}

/// Replaces each URL among `keys` by its key, and sets `namespace`, which starts empty if no flag or variable names it.
/// All keys must be in one namespace. Returns whether any key was a URL.
fn resolve(namespace: &mut String, is_literal: bool, keys: Vec<&mut OsString>) -> Result<bool, Failure> {
    let missing = || {
        Failure::usage("the namespace is missing").hint("use quarry://NAMESPACE/KEY, --namespace or QUARRY_NAMESPACE")
    };
    if is_literal {
        return if namespace.is_empty() { Err(missing()) } else { Ok(false) };
    }
    let mut named = None::<String>;
    let mut has_url = false;
    for key in keys {
        let own = match split(key) {
            Some(_)
                if !names_an_object(&format!(
                    "quarry://{}",
                    String::from_utf8_lossy(&key.as_bytes()[SCHEME.len()..])
                )) =>
            {
                let message = "expected quarry://NAMESPACE/KEY, found the URL of a cluster";
                return Err(Failure::usage(message).hint("name the cluster with --cluster or QUARRY_CLUSTER"));
            }
            Some((own, rest)) => {
                (*key, has_url) = (rest, true);
                own
            }
            None => namespace.clone(),
        };
        match &named {
            _ if own.is_empty() => return Err(missing()),
            Some(other) if *other != own => {
                return Err(Failure::usage(format!("the keys must be in one namespace, found {other:?} and {own:?}")));
            }
            _ => named = Some(own),
        }
    }
    if let Some(named) = named {
        *namespace = named;
    }
    if namespace.is_empty() { Err(missing()) } else { Ok(has_url) }
}

/// The namespace and the key of a URL.
fn split(argument: &OsStr) -> Option<(String, OsString)> {
    let (scheme, rest) = argument.as_bytes().split_at_checked(SCHEME.len())?;
    let mut parts = rest.splitn(2, |byte| *byte == b'/');
    let namespace = String::from_utf8_lossy(parts.next()?).into_owned();
    let key = OsStr::from_bytes(parts.next().unwrap_or_default());
    if scheme.eq_ignore_ascii_case(SCHEME) { Some((namespace, key.to_owned())) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolved(namespace: &str, is_literal: bool, keys: &[&str]) -> String {
        let (mut namespace, mut keys) = (namespace.to_owned(), keys.iter().map(OsString::from).collect::<Vec<_>>());
        match resolve(&mut namespace, is_literal, keys.iter_mut().collect()) {
            Ok(_) => format!("{namespace}: {}", keys.join(OsStr::new(" ")).display()),
            Err(failure) => failure.to_string(),
        }
    }

    #[test]
    fn a_url_names_the_namespace_unless_the_flag_does() {
        assert_eq!(resolved("", false, &["quarry://a/x//y%20", "QUARRY://a/z"]), "a: x//y%20 z");
        assert_eq!(resolved("env", false, &["quarry://a"]), "a: ");
        assert_eq!(resolved("a", false, &["quarry://a/x", "y"]), "a: x y");
        assert_eq!(resolved("flag", true, &["quarry://a/x"]), "flag: quarry://a/x");
    }

    #[test]
    fn keys_without_one_namespace_are_refused() {
        for keys in [&["x"][..], &[], &["quarry:///x"], &["quarry://a/x", "y"]] {
            assert_eq!(resolved("", false, keys), "the namespace is missing");
        }
        assert!(resolved("b", false, &["quarry://a/x", "y"]).contains("one namespace"));
        assert!(resolved("", false, &["quarry://host:1?uuid=2"]).contains("URL of a cluster"));
    }
}
