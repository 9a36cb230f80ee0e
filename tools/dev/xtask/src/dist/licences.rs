//! Collects the licences of the other projects' code that a release contains.

use super::DistError;
use crate::{
    execute::output,
    page::{self, FileError},
};
use serde::Deserialize;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    process::Command,
};

/// The starts of the names of files that hold licences and notices.
const NAMES: [&str; 6] = ["LICENSE", "LICENCE", "COPYING", "COPYRIGHT", "NOTICE", "UNLICENSE"];

#[derive(Deserialize)]
struct Metadata {
    packages: Vec<Package>,
}

#[derive(Deserialize)]
struct Package {
    name: String,
    version: String,
    license: Option<String>,
    authors: Vec<String>,
    repository: Option<String>,
    /// `None` for Quarry's own crates.
    source: Option<String>,
    manifest_path: PathBuf,
}

/// Returns the text of `THIRD-PARTY-LICENSES`: a list of the components, and then each distinct licence text once.
pub(super) fn collect(repository: &Path, libfabric: &Path) -> Result<String, DistError> {
    let mut list = vec![
        "libfabric: BSD-2-Clause OR GPL-2.0, used under the former; https://github.com/ofiwg/libfabric".to_owned(),
        "Rust's standard library: MIT OR Apache-2.0; The Rust Project Developers; https://github.com/rust-lang/rust"
            .to_owned(),
    ];
    let mut users_of = BTreeMap::from([(page::read(&libfabric.join("COPYING"))?, vec!["libfabric".to_owned()])]);
    for package in linked_crates(repository)? {
        let name = format!("{} {}", package.name, package.version);
        let facts = package.license.into_iter().chain(package.authors).chain(package.repository);
        list.push(format!("{name}: {}", facts.collect::<Vec<_>>().join("; ")));
        for text in texts(package.manifest_path.parent().expect("a manifest lies in its crate's folder"))? {
            users_of.entry(text).or_default().push(name.clone());
        }
    }
    let rule = "=".repeat(80);
    let texts =
        users_of.iter().map(|(text, users)| format!("\n{rule}\n{}\n{rule}\n\n{}\n", users.join(", "), text.trim()));
    Ok(format!(
        "Quarry's programs contain the components below. The licence files that they publish follow the list. For a\n\
         component that publishes none, the standard text of its licence applies, with its authors as copyright holders.\n\n{}\n{}",
        list.join("\n"),
        texts.collect::<String>()
    ))
}

/// The crates from registries that the commands and the Python module depend on, without those of builds and tests.
fn linked_crates(repository: &Path) -> Result<Vec<Package>, DistError> {
    let cargo = |arguments: &str| {
        let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
        output("cargo", cargo.current_dir(repository).args(arguments.split(' ')).arg("--locked"))
    };
    let tree = cargo("tree --edges normal,no-proc-macro --prefix none -p quarry -p raft-admin -p quarry-python")?;
    let linked: BTreeSet<Vec<&str>> = tree.lines().map(|line| line.split(' ').take(2).collect()).collect();
    let mut packages = serde_json::from_str::<Metadata>(&cargo("metadata --format-version 1")?)?.packages;
    packages.retain(|it| it.source.is_some() && linked.contains(&vec![&*it.name, &format!("v{}", it.version)]));
    Ok(packages)
}

/// The distinct licence files in a crate's folder and below it, where a crate keeps those of the code that it vendors.
fn texts(folder: &Path) -> Result<BTreeSet<String>, FileError> {
    let mut found = BTreeSet::new();
    for entry in fs::read_dir(folder).map_err(FileError::at(folder))? {
        let entry = entry.map_err(FileError::at(folder))?;
        let path = entry.path();
        let name = entry.file_name().to_string_lossy().to_uppercase();
        if path.is_dir() {
            found.extend(texts(&path)?);
        } else if NAMES.iter().any(|it| name.starts_with(it)) && !name.ends_with(".RS") {
            found.insert(String::from_utf8_lossy(&fs::read(&path).map_err(FileError::at(&path))?).into_owned());
        }
    }
    Ok(found)
}
