//! Computes the build id, a hash of all sources of the binary. Tests use it to detect a stale daemon.

use std::{
    env, fs,
    hash::{DefaultHasher, Hasher},
    path::{Path, PathBuf},
};

/// Workspace paths that affect the binary.
const SOURCES: &[&str] = &[
    "Cargo.toml",
    "Cargo.lock",
    "wire",
    "sharing",
    "crashsafe",
    "encryption",
    "fabric",
    "raft",
    "meta",
    "origin",
    "datanode",
    "client",
    "gateway",
    "tools/shipped",
    "tools/bench/Cargo.toml",
    "tools/bench/src",
];

/// Subfolders that do not affect the binary.
const EXCLUDED: [&str; 9] =
    ["target", "bundle", "tests", "examples", "benches", "python", "go", "emulators", "__pycache__"];

fn main() {
    let here = PathBuf::from(env::var_os("CARGO_MANIFEST_DIR").expect("cargo sets CARGO_MANIFEST_DIR"));
    let root = here.ancestors().nth(3).expect("this package lies three folders below the workspace");
    let mut hash = DefaultHasher::new();
    for source in SOURCES {
        add(&mut hash, root, &root.join(source));
    }
    println!("cargo::rustc-env=QUARRY_BUILD_ID={:016x}", hash.finish());
}

/// Hashes the names and contents of all files under `path`, in a fixed order.
fn add(hash: &mut DefaultHasher, root: &Path, path: &Path) {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    if name.starts_with('.') || EXCLUDED.contains(&&*name) {
        return;
    }
    if path.is_dir() {
        let mut children: Vec<PathBuf> =
            fs::read_dir(path).into_iter().flatten().filter_map(|entry| Some(entry.ok()?.path())).collect();
        children.sort();
        for path in children {
            add(hash, root, &path);
        }
    } else if let Ok(contents) = fs::read(path) {
        // Watch files, because a folder would include the tests. Adding a source file also changes an existing one.
        println!("cargo::rerun-if-changed={}", path.display());
        hash.write(path.strip_prefix(root).unwrap_or(path).to_string_lossy().as_bytes());
        hash.write_usize(contents.len());
        hash.write(&contents);
    }
}
