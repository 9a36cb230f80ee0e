//! Expands the arguments of `put` into keys and files.
//!
//! A `--files` argument that exists as a path is taken literally. Otherwise the text before its first `=` is the key.
//! Unreadable folders and invalid keys become error entries, so that the other files are still written.

use crate::cli::PutArgs;
use quarry_client::Key;
use quarry_tools_common::{exit::Failure, stderr};
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::{OsStr, OsString},
    fs::{self, File, Metadata},
    io::{self, ErrorKind},
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
};

/// One value to write.
#[derive(Debug)]
pub(crate) struct Source {
    /// The key, or the reason why this source cannot be written.
    pub(crate) key: Result<Key, Failure>,
    /// A file, `-`, or the folder that cannot be read.
    pub(crate) file: PathBuf,
    /// Whether the command line names it, and not a folder above it.
    pub(crate) is_named: bool,
}

/// A path with its key bytes, or with the error from reading the folder.
type Found = (Result<Vec<u8>, Failure>, PathBuf);

/// Lists the sources, expanding folders. Duplicate keys are an error.
pub(crate) fn sources(args: &PutArgs) -> Result<Vec<Source>, Failure> {
    if let Some(key) = &args.key {
        return Ok(vec![Source { key: Ok(args.form.read(key)?), file: args.file.clone(), is_named: true }]);
    }
    let prefix = args.prefix.as_deref().map_or(&b""[..], |prefix| prefix.as_bytes());
    let mut found = Vec::new();
    for argument in &args.files {
        let (key, file) = split(argument);
        match key {
            Some(key) => found.push((Ok(args.form.bytes(key)?), file.to_owned())),
            None if is_input(file) => {
                let hint = "KEY=- gives it one; a file of that name is ./-";
                return Err(Failure::usage("standard input has no name to make a key from").hint(hint));
            }
            None if file.is_dir() => walk(file, b"", &mut found, &skip),
            None => {
                let name = file.file_name().ok_or_else(|| {
                    Failure::usage(format!("{} has no name to make a key from", file.display()))
                        .hint("KEY=FILE gives it one")
                })?;
                found.push((Ok(name.as_bytes().to_vec()), file.to_owned()));
            }
        }
    }
    let mut sources = Vec::new();
    let mut keys = BTreeMap::new();
    let mut takes_input = false;
    let named: BTreeSet<&Path> = args.files.iter().map(|argument| split(argument).1).collect();
    for (key, file) in found {
        let key = key.and_then(|key| Key::new([prefix, &key].concat()).map_err(Failure::usage));
        if let Ok(key) = &key
            && let Some(other) = keys.insert(key.as_bytes().to_vec(), file.clone())
        {
            let key = args.form.text(key);
            let other = other.display();
            let file = file.display();
            let hint = "keys are paths within the folder that is named: name the folder above both, or put them one by one, each with its --prefix";
            return Err(Failure::usage(format!("two values for the key {key}: {other} and {file}")).hint(hint));
        }
        if is_input(&file) && std::mem::replace(&mut takes_input, true) {
            return Err(Failure::usage("standard input can be one value only"));
        }
        sources.push(Source { key, is_named: named.contains(&*file), file });
    }
    Ok(sources)
}

/// The display name of a source: its key, or its path if it has no valid key.
pub(crate) fn name(args: &PutArgs, source: &Source) -> String {
    match &source.key {
        Ok(key) => args.form.text(key),
        Err(_) => source.file.display().to_string(),
    }
}

/// A row of JSON about a source.
pub(crate) fn row(args: &PutArgs, source: &Source, mut about: Value) -> String {
    match &source.key {
        Ok(key) => args.form.json(key, about).to_string(),
        Err(_) => {
            about["key"] = Value::Null;
            about["file"] = source.file.to_string_lossy().into();
            about.to_string()
        }
    }
}

/// Whether `file` means standard input. Compares strings, because as a `Path` `-/` equals `-`.
pub(crate) fn is_input(file: &Path) -> bool {
    file.as_os_str() == "-"
}

/// Fails if a regular file has changed since it had the metadata `before`.
pub(crate) fn check_unchanged(file: &File, before: &Metadata) -> io::Result<()> {
    let stamp = |about: &Metadata| (about.len(), about.modified().ok());
    if stamp(&file.metadata()?) == stamp(before) {
        return Ok(());
    }
    Err(io::Error::other("the file changed while it was read"))
}

/// Splits `[KEY=]FILE`.
fn split(argument: &OsStr) -> (Option<&OsStr>, &Path) {
    match argument.as_bytes().iter().position(|byte| *byte == b'=') {
        Some(at) if !exists(Path::new(argument)) => {
            let (key, file) = argument.as_bytes().split_at(at);
            (Some(OsStr::from_bytes(key)), Path::new(OsStr::from_bytes(&file[1..])))
        }
        _ => (None, Path::new(argument)),
    }
}

/// Whether the path exists. Dangling symlinks and inaccessible files count as existing.
fn exists(path: &Path) -> bool {
    match path.symlink_metadata() {
        Ok(_) => true,
        Err(error) => {
            !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::InvalidFilename)
        }
    }
}

/// Collects the files under `folder` in name order, keyed by relative path. Symlinks to folders are not followed.
/// `above` prefixes the keys. For each entry that is neither a file nor a folder, `other` gets the path and a
/// description, and returns a failure to add to `found`, or `None` to skip the entry.
pub(crate) fn walk(
    folder: &Path,
    above: &[u8],
    found: &mut Vec<Found>,
    other: &dyn Fn(&Path, &str) -> Option<Failure>,
) {
    let entries = match entries(folder) {
        Ok(entries) => entries,
        Err(error) => {
            let failure = Failure::of(error).about(|why| format!("the folder cannot be read: {why}")).of_listing();
            return found.push((Err(failure), folder.to_owned()));
        }
    };
    for (name, is_folder) in entries {
        let path = folder.join(&name);
        let key = [above, name.as_bytes()].concat();
        if is_folder {
            walk(&path, &[&key[..], b"/"].concat(), found, other);
            continue;
        }
        let why = match path.metadata() {
            Ok(metadata) if metadata.is_file() => None,
            Ok(metadata) if metadata.is_dir() => Some("a link to a folder"),
            Ok(_) => Some("not a regular file"),
            Err(error) if error.kind() == ErrorKind::NotFound => Some("a dangling link"),
            // The later read reports the error.
            Err(_) => None,
        };
        match why {
            None => found.push((Ok(key), path)),
            Some(why) => found.extend(other(&path, why).map(|failure| (Err(failure), path))),
        }
    }
}

fn skip(path: &Path, why: &str) -> Option<Failure> {
    stderr::line(format_args!("quarry: {} is skipped: it is {why}", path.display()));
    None
}

/// The sorted names in a folder, each with whether it is a folder.
fn entries(folder: &Path) -> io::Result<Vec<(OsString, bool)>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        names.push((entry.file_name(), entry.file_type()?.is_dir()));
    }
    names.sort();
    Ok(names)
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser as _;
    use quarry_tools_common::exit::Code;

    fn planned(line: &[&OsStr]) -> Result<Vec<(String, PathBuf)>, Failure> {
        let start = ["quarry", "put", "-n", "ns", "--cluster", "c"].map(OsStr::new);
        let cli = crate::cli::Cli::try_parse_from(start.iter().chain(line)).unwrap();
        let Some(crate::cli::Command::Put(args)) = cli.command else { panic!("not put") };
        let name =
            |key: Result<Key, Failure>| key.map_or_else(|error| format!("! {error}"), |key| args.form.text(&key));
        Ok(sources(&args)?.into_iter().map(|it| (name(it.key), it.file)).collect())
    }

    #[test]
    fn keys_come_from_the_line_the_files_name_or_the_path_within_a_folder() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        fs::create_dir_all(at("tree/b")).unwrap();
        for name in ["tree/a.bin", "tree/b/c", "tree/b/a"] {
            fs::write(at(name), name).unwrap();
        }
        std::os::unix::fs::symlink(at("tree"), at("tree/b/round")).unwrap();
        let line = ["--files", "k=x=y", "/some/where.bin"].map(OsString::from);
        let tree = at("tree").into_os_string();
        let line: Vec<&OsStr> = line.iter().map(OsString::as_os_str).chain([tree.as_os_str()]).collect();
        let named =
            |prefix: &str| ["k", "where.bin", "a.bin", "b/a", "b/c"].map(|name| format!("{prefix}{name}")).to_vec();
        let found = planned(&line).unwrap();
        assert_eq!(found.iter().map(|(key, _)| key.clone()).collect::<Vec<_>>(), named(""));
        assert_eq!((&found[0].1, &found[3].1), (&PathBuf::from("x=y"), &at("tree/b/a")));
        let prefix = ["--prefix", "run-1/"].map(OsStr::new);
        let found = planned(&[&prefix[..], &line].concat()).unwrap();
        assert_eq!(found.into_iter().map(|(key, _)| key).collect::<Vec<_>>(), named("run-1/"));
    }

    #[test]
    fn two_values_for_one_key_or_from_standard_input_are_wrong_usage() {
        for line in
            [&["--files", "a/x", "b/x"][..], &["--files", "a=-", "b=-"], &["--files", "-"], &["--files", "none/.."]]
        {
            let line: Vec<&OsStr> = line.iter().map(OsStr::new).collect();
            assert_eq!(planned(&line).unwrap_err().code, Code::Usage, "{line:?}");
        }
        let error = planned(&["--files", "a/x", "b/x"].map(OsStr::new)).unwrap_err();
        assert_eq!(error.to_string(), "two values for the key x: a/x and b/x");
    }

    #[test]
    fn an_existing_path_is_not_split_at_equals_signs() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        fs::create_dir_all(at("date=2025-01-01/part=0")).unwrap();
        for name in ["x=y", "y", "date=2025-01-01/part=0/a=b", "k"] {
            fs::write(at(name), name).unwrap();
        }
        std::os::unix::fs::symlink("nowhere", at("to=y")).unwrap();
        let found = |argument: &str| planned(&[OsStr::new("--files"), at(argument).as_os_str()]).unwrap();
        let named = |key: &str, file: &str| vec![(key.to_owned(), at(file))];
        assert_eq!(found("x=y"), named("x=y", "x=y"));
        assert_eq!(found("to=y"), named("to=y", "to=y"), "a dangling link is not the file y");
        assert_eq!(found("date=2025-01-01"), named("part=0/a=b", "date=2025-01-01/part=0/a=b"));
        assert_eq!(found("date=2025-01-01/"), named("part=0/a=b", "date=2025-01-01/part=0/a=b"));
        assert_eq!(found("date=2025-01-01/part=0/a=b"), named("a=b", "date=2025-01-01/part=0/a=b"));
        let explicit = |line: String| planned(&["--files", &line].map(OsStr::new)).unwrap();
        for (key, file) in [("new", at("x=y")), ("new", at("date=2025-01-01/part=0/a=b")), ("new", "-".into())] {
            assert_eq!(explicit(format!("{key}={}", file.display())), [(key.to_owned(), file)]);
        }
        // Where a folder of the path is a file, the path does not exist.
        let other = at("k=none/file");
        assert_eq!(explicit(other.display().to_string()), [(at("k").display().to_string(), "none/file".into())]);
    }

    #[test]
    fn an_invalid_entry_does_not_affect_the_rest_of_a_folder() {
        let dir = tempfile::tempdir().unwrap();
        let long = ["a", "b", "c"].map(|letter| letter.repeat(200)).join("/");
        fs::create_dir_all(dir.path().join(&long).parent().unwrap()).unwrap();
        for name in [&long, "good"] {
            fs::write(dir.path().join(name), name).unwrap();
        }
        std::os::unix::fs::symlink("nowhere", dir.path().join("link")).unwrap();
        let found = planned(&[OsStr::new("--files"), dir.path().as_os_str()]).unwrap();
        let error = "! a key has 1 to 512 bytes, found 602: shorten it, or hash its long part".to_owned();
        assert_eq!(found, [(error, dir.path().join(&long)), ("good".to_owned(), dir.path().join("good"))]);

        let mut found = Vec::new();
        walk(&dir.path().join("gone"), b"gone/", &mut found, &skip);
        let [(Err(failure), file)] = &found[..] else { panic!("{found:?}") };
        assert_eq!((failure.code, file), (Code::NotFound, &dir.path().join("gone")));
        assert!(failure.to_string().starts_with("the folder cannot be read: "), "{failure}");
    }
}
