//! Checks the dependencies between workspace crates and the location of unsafe code.
//!
//! The allowed dependencies enforce the layering: `raft` knows no protocol of Quarry, `meta-state`, `head` and `checkpoint`
//! are pure, and data nodes and clients do not depend on the meta node. Dev-dependencies are exempt.

use super::{CheckError, read, rust_files};
use serde::Deserialize;
use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    process::Command,
};

/// The workspace crates that each crate may depend on. Every crate must be listed.
const ALLOWED_DEPENDENCIES: &[(&str, &[&str])] = &[
    ("quarry-crashsafe", &[]),
    ("quarry-encryption", &["quarry-crashsafe"]),
    ("quarry-wire", &[]),
    ("quarry-proto", &["quarry-wire"]),
    ("quarry-trust", &["quarry-encryption", "quarry-proto", "quarry-wire"]),
    ("quarry-cluster", &["quarry-proto", "quarry-trust", "quarry-wire"]),
    ("quarry-head", &["quarry-wire"]),
    ("quarry-sharing", &["quarry-wire"]),
    ("libfabric-sys", &[]),
    ("quarry-fabric", &["libfabric-sys"]),
    ("quarry-origin", &["quarry-wire"]),
    ("quarry-origin-emulators", &[]),
    ("quarry-raft", &["quarry-crashsafe", "quarry-encryption"]),
    ("quarry-meta-state", &["quarry-wire"]),
    (
        "quarry-meta",
        &[
            "quarry-crashsafe",
            "quarry-encryption",
            "quarry-head",
            "quarry-raft",
            "quarry-meta-state",
            "quarry-proto",
            "quarry-sharing",
            "quarry-trust",
            "quarry-wire",
        ],
    ),
    (
        "quarry-datanode",
        &[
            "quarry-cluster",
            "quarry-crashsafe",
            "quarry-encryption",
            "quarry-fabric",
            "quarry-origin",
            "quarry-proto",
            "quarry-sharing",
            "quarry-trust",
            "quarry-wire",
        ],
    ),
    ("quarry-checkpoint", &["quarry-wire"]),
    (
        "quarry-client",
        &[
            "quarry-checkpoint",
            "quarry-cluster",
            "quarry-fabric",
            "quarry-head",
            "quarry-proto",
            "quarry-trust",
            "quarry-wire",
        ],
    ),
    ("quarry-gateway", &["quarry-client"]),
    ("quarry-python", &["quarry", "quarry-checkpoint", "quarry-client", "quarry-fabric"]),
    // The next two crates must not depend on the daemons, so that a daemon change does not rebuild the benchmarks.
    ("quarry-tools-common", &["quarry-client", "quarry-fabric", "quarry-proto", "quarry-wire"]),
    (
        "quarry-bench",
        &["quarry-client", "quarry-fabric", "quarry-origin", "quarry-proto", "quarry-tools-common", "quarry-wire"],
    ),
    ("quarry-build-id", &[]),
    ("quarry-keys", &["quarry-crashsafe", "quarry-encryption", "quarry-trust", "quarry-wire"]),
    (
        "quarry-admin",
        &[
            "quarry-client",
            "quarry-cluster",
            "quarry-crashsafe",
            "quarry-encryption",
            "quarry-fabric",
            "quarry-keys",
            "quarry-meta",
            "quarry-proto",
            "quarry-tools-common",
            "quarry-trust",
            "quarry-wire",
        ],
    ),
    (
        "raft-admin",
        &[
            "quarry-admin",
            "quarry-build-id",
            "quarry-client",
            "quarry-encryption",
            "quarry-keys",
            "quarry-meta",
            "quarry-proto",
            "quarry-raft",
            "quarry-tools-common",
            "quarry-trust",
            "quarry-wire",
        ],
    ),
    // Cargo refuses cycles, which orders these three.
    ("quarry-daemon", ALL),
    ("quarry-local", ALL),
    ("quarry", ALL),
    ("xtask", &[]),
    ("quarry-tests", ALL),
    ("quarry-models", &[]),
    ("quarry-sim", ALL),
];

const ALL: &[&str] = &[
    "quarry-crashsafe",
    "quarry-encryption",
    "quarry-wire",
    "quarry-proto",
    "quarry-trust",
    "quarry-cluster",
    "quarry-sharing",
    "libfabric-sys",
    "quarry-fabric",
    "quarry-origin",
    "quarry-origin-emulators",
    "quarry-raft",
    "quarry-meta-state",
    "quarry-meta",
    "quarry-datanode",
    "quarry-checkpoint",
    "quarry-client",
    "quarry-gateway",
    "quarry-tools-common",
    "quarry-bench",
    "quarry-build-id",
    "quarry-keys",
    "quarry-admin",
    "quarry-daemon",
    "quarry-local",
    "quarry-tests",
    "quarry-models",
];

/// Folders whose crates may hold unsafe code.
const UNSAFE_FOLDERS: [&str; 3] = ["fabric", "client/c", "client/python"];

#[derive(Deserialize)]
struct Metadata {
    packages: Vec<Package>,
}

#[derive(Deserialize)]
struct Package {
    name: String,
    manifest_path: PathBuf,
    dependencies: Vec<Dependency>,
}

#[derive(Deserialize)]
struct Dependency {
    name: String,
    /// `dev`, `build`, or absent for a normal one.
    kind: Option<String>,
    /// Present only for path dependencies, which are the workspace crates.
    path: Option<PathBuf>,
}

/// The problems of the workspace at `root`.
pub(super) fn check(root: &Path) -> Result<Vec<String>, CheckError> {
    let packages = metadata(root)?.packages;
    let mut problems = forbidden_dependencies(&packages);
    for package in &packages {
        let folder = package.manifest_path.parent().unwrap_or(root);
        let manifest = read(&package.manifest_path)?;
        if !may_be_unsafe(root, folder) && !inherits_lints(&manifest) {
            problems.push(format!("{}: its manifest must contain [lints] workspace = true", package.name));
        }
    }
    for file in rust_files(root)? {
        let folder = file.parent().unwrap_or(root);
        if !may_be_unsafe(root, folder) && allows_unsafe(&read(&file)?) {
            problems.push(format!(
                "{}: unsafe code is allowed only in {}",
                file.display(),
                UNSAFE_FOLDERS.join(" and ")
            ));
        }
    }
    Ok(problems)
}

fn metadata(root: &Path) -> Result<Metadata, CheckError> {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let output = Command::new(cargo)
        .args(["metadata", "--no-deps", "--format-version", "1", "--offline"])
        .current_dir(root)
        .output()
        .map_err(|error| CheckError::Cargo(error.to_string()))?;
    if !output.status.success() {
        return Err(CheckError::Cargo(String::from_utf8_lossy(&output.stderr).into_owned()));
    }
    serde_json::from_slice(&output.stdout).map_err(|error| CheckError::Cargo(error.to_string()))
}

fn forbidden_dependencies(packages: &[Package]) -> Vec<String> {
    let allowed: BTreeMap<&str, &[&str]> = ALLOWED_DEPENDENCIES.iter().copied().collect();
    let mut problems = Vec::new();
    for package in packages {
        let Some(may_use) = allowed.get(package.name.as_str()) else {
            problems.push(format!("{} is not listed: add it to tools/dev/xtask/src/arrows/crates.rs", package.name));
            continue;
        };
        let used = package.dependencies.iter().filter(|it| it.path.is_some() && it.kind.as_deref() != Some("dev"));
        let used: BTreeSet<&str> = used.map(|it| it.name.as_str()).collect();
        for forbidden in used.iter().filter(|name| !may_use.contains(name)) {
            problems.push(format!("{} must not use {forbidden}; it may use {may_use:?}", package.name));
        }
    }
    problems
}

fn may_be_unsafe(root: &Path, folder: &Path) -> bool {
    UNSAFE_FOLDERS.iter().any(|home| folder.starts_with(root.join(home)))
}

/// Whether a manifest inherits the workspace lints, which deny unsafe code.
fn inherits_lints(manifest: &str) -> bool {
    let mut lines = manifest.lines().map(str::trim).skip_while(|line| *line != "[lints]").skip(1);
    lines.find(|line| !line.is_empty() && !line.starts_with('#')) == Some("workspace = true")
}

/// Whether a source file turns the lint against unsafe code off.
fn allows_unsafe(source: &str) -> bool {
    // Split so that this file does not match.
    let lint = concat!("unsafe", "_code");
    source.lines().any(|line| {
        let line = line.trim_start();
        line.contains(lint) && !line.starts_with("//") && (line.contains("allow(") || line.contains("expect("))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn package(name: &str, uses: &[(&str, Option<&str>)]) -> Package {
        let dependency = |(name, kind): &(&str, Option<&str>)| Dependency {
            name: (*name).to_owned(),
            kind: kind.map(str::to_owned),
            path: Some(PathBuf::from("/somewhere")),
        };
        let dependencies = uses.iter().map(dependency).collect();
        Package { name: name.to_owned(), manifest_path: PathBuf::new(), dependencies }
    }

    #[test]
    fn only_listed_and_dev_dependencies_are_allowed() {
        assert!(forbidden_dependencies(&[package("quarry-meta", &[("quarry-raft", None)])]).is_empty());
        assert!(forbidden_dependencies(&[package("quarry-client", &[("quarry", Some("dev"))])]).is_empty());
        assert_eq!(forbidden_dependencies(&[package("quarry-client", &[("quarry-meta", None)])]).len(), 1);
        assert_eq!(forbidden_dependencies(&[package("quarry-raft", &[("quarry-wire", Some("build"))])]).len(), 1);
        assert_eq!(forbidden_dependencies(&[package("quarry-new", &[])]).len(), 1);
    }

    #[test]
    fn a_manifest_without_the_workspace_lints_is_found() {
        assert!(inherits_lints("[package]\nname = \"a\"\n\n[lints]\nworkspace = true\n"));
        assert!(!inherits_lints("[package]\nname = \"a\"\n"));
        assert!(!inherits_lints("[lints]\n# workspace = true\n[lints.rust]\n"));
    }

    #[test]
    fn an_attribute_that_allows_unsafe_code_is_found() {
        let lint = concat!("unsafe", "_code");
        assert!(allows_unsafe(&format!("#![expect({lint}, reason = \"x\")]")));
        assert!(allows_unsafe(&format!("    #[allow({lint})]")));
        assert!(!allows_unsafe(&format!("// #[allow({lint})]")));
        assert!(!allows_unsafe(&format!("let what = \"{lint}\";")));
    }
}
