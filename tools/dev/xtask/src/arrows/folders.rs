//! Checks that the top-level modules of a crate form layers. Tests are exempt.
//!
//! It reads the paths that begin with `crate::`, or with enough `super::` to leave the module. A name that the crate's
//! root re-exports counts as its module's.

use super::{CheckError, read, rust_files};
use std::{collections::BTreeSet, path::Path};

/// The modules of each crate, lowest first. Each may use only those before it.
const LAYERS: [(&str, &str); 3] = [
    (
        "client/src",
        "gather types error copiers checksum metrics stats config session limits endpoints read write shared namespace \
         client objects checkpoints blocks weights",
    ),
    (
        "datanode/src",
        "entropy journal error config calls folder metrics cluster memory membership staging durable commit copies \
         tier origins service node",
    ),
    (
        "meta/src",
        "error clock config calls folder metrics replica shard groups lending members datanodes copies space objects \
         budget service node recovery sim",
    ),
];

/// The problems of the workspace at `root`.
pub(super) fn check(root: &Path) -> Result<Vec<String>, CheckError> {
    let mut problems = Vec::new();
    for (folder, layers) in LAYERS {
        let source = root.join(folder);
        let layers = Layers { names: layers.split_whitespace().collect(), root: &read(&source.join("lib.rs"))? };
        for file in rust_files(&source)? {
            let relative = file.strip_prefix(&source).unwrap_or(&file).to_string_lossy();
            problems.extend(
                layers.problems(&relative, &read(&file)?).iter().map(|it| format!("{folder}/{relative}: {it}")),
            );
        }
    }
    Ok(problems)
}

struct Layers<'a> {
    names: Vec<&'a str>,
    /// The text of `lib.rs`.
    root: &'a str,
}

impl Layers<'_> {
    /// The problems of one file, whose `path` starts at the crate's source folder.
    fn problems(&self, path: &str, text: &str) -> Vec<String> {
        let module: Vec<&str> = path.trim_end_matches(".rs").split('/').filter(|part| *part != "mod").collect();
        if module == ["lib"] || module.contains(&"tests") {
            return Vec::new();
        }
        let Some(own) = self.rank(module[0]) else {
            return vec![format!("{} has no layer: add it to tools/dev/xtask/src/arrows/folders.rs", module[0])];
        };
        let lines = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default().lines();
        let code: String = lines.map(|line| line.split("//").next().unwrap_or_default()).collect::<Vec<_>>().join(" ");
        let to_root = "super::".repeat(module.len());
        let paths = ["crate::", &to_root].into_iter().flat_map(|start| code.split(start).skip(1));
        let ranks: BTreeSet<usize> = paths.flat_map(first_names).filter_map(|name| self.rank(name)).collect();
        ranks
            .range(own + 1..)
            .map(|rank| format!("uses {}, which lies above {}", self.names[*rank], module[0]))
            .collect()
    }

    /// The layer of a module, or of the module from which the root re-exports `name`.
    fn rank(&self, name: &str) -> Option<usize> {
        let position = |name: &str| self.names.iter().position(|it| *it == name);
        position(name).or_else(|| {
            let mut exports = self.root.split("pub use ").skip(1).filter_map(|rest| rest.split(';').next());
            let export = exports.find(|it| it.split(|c| !is_in_name(c)).skip(1).any(|word| word == name))?;
            position(export.split("::").next()?)
        })
    }
}

/// The first name of the path at the start of `text`, or of each path in a list such as `{a::{b, c}, d}`.
fn first_names(text: &str) -> Vec<&str> {
    let name_at = |start: usize| text[start..].trim_start().split(|c| !is_in_name(c)).next().unwrap_or_default();
    if !text.starts_with('{') {
        return vec![name_at(0)];
    }
    let mut names = Vec::new();
    let mut depth = 0;
    for (at, letter) in text.char_indices() {
        depth += i32::from(letter == '{') - i32::from(letter == '}');
        match (depth, letter) {
            (0, _) => break,
            (1, '{' | ',') => names.push(name_at(at + 1)),
            _ => {}
        }
    }
    names.retain(|name| !name.is_empty());
    names
}

fn is_in_name(letter: char) -> bool {
    letter.is_alphanumeric() || letter == '_'
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problems(path: &str, text: &str) -> Vec<String> {
        Layers { names: vec!["low", "middle", "top"], root: "pub use top::{Handle, inner::Other};" }
            .problems(path, text)
    }

    #[test]
    fn every_way_to_name_a_higher_layer_is_found() {
        for (path, text) in [
            ("middle.rs", "use crate::top::Handle;"),
            ("middle/a.rs", "use crate::{\n    low::{a, b},\n    top,\n};"),
            ("middle/a.rs", "fn f() { crate::top::run() }"),
            ("middle/a.rs", "use crate::Other;"),
            ("middle/mod.rs", "use super::top;"),
            ("middle/a.rs", "use super::super::top::Handle;"),
        ] {
            assert_eq!(problems(path, text), ["uses top, which lies above middle"], "{text}");
        }
        assert!(problems("new/mod.rs", "")[0].starts_with("new has no layer"));
    }

    #[test]
    fn lower_layers_comments_and_tests_are_allowed() {
        for (path, text) in [
            ("middle/a.rs", "use crate::{low::{top, b}, middle};\nuse super::top;"),
            ("middle/a.rs", "/// See [`crate::top`]."),
            ("middle/a.rs", "#[cfg(test)]\nmod tests {\n    use crate::top;\n}"),
            ("middle/tests.rs", "use crate::top;"),
            ("lib.rs", "use crate::top;"),
        ] {
            assert_eq!(problems(path, text), [""; 0], "{text}");
        }
    }
}
