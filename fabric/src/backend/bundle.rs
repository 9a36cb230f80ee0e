//! Finds the libfabric that Quarry's releases bring (decision 0072). `fabric/bundle/build` makes its two files.
//!
//! The files lie beside the program or module that contains this code. A build from source has none, and uses the
//! host's library. A release that was separated from its files does so too, with a warning.

use std::{
    env,
    ffi::OsStr,
    fs,
    io::{self, Write as _},
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
};

/// The library for TCP, which needs only the C library.
pub(crate) const TCP: &str = "libquarry-fabric-tcp.so";
/// The library for TCP and RDMA cards, which needs rdma-core.
pub(crate) const VERBS: &str = "libquarry-fabric-verbs.so";

/// Selects `host`, or a folder with the bundled files.
const VARIABLE: &str = "QUARRY_LIBFABRIC";

/// The places of the files, relative to the folder of the Python module and to that of the commands.
/// `pip install --target` drops `lib`, and puts `bin` beside the package.
const PLACES: [&str; 3] = ["_lib", "../quarry_store/_lib", "../lib/quarry"];

/// `cargo xtask dist` sets this variable for the compiler.
const IS_RELEASE: bool = option_env!("QUARRY_BUNDLES_LIBFABRIC").is_some();

/// The folder of the bundled library, or `None` to use the host's.
pub(crate) fn folder() -> Result<Option<PathBuf>, String> {
    match choose(env::var_os(VARIABLE).as_deref(), own_file().as_deref().and_then(Path::parent))? {
        Choice::Bundle(folder) => Ok(Some(folder)),
        Choice::NotFound if IS_RELEASE => {
            warn_of_missing_bundle();
            Ok(None)
        }
        Choice::Host | Choice::NotFound => Ok(None),
    }
}

/// Bypasses the log, which commands and Python programs do not show by default.
fn warn_of_missing_bundle() {
    let warning = format!(
        "warning: Quarry cannot find its bundled libfabric ({TCP}) and tries the host's; install the whole release, or \
         set {VARIABLE} to that file's folder or to `host`\n"
    );
    drop(io::stderr().write_all(warning.as_bytes()));
}

#[derive(Debug, PartialEq, Eq)]
enum Choice {
    Bundle(PathBuf),
    /// The setting asks for the host's library.
    Host,
    /// There is no setting, and none of the places has the files.
    NotFound,
}

fn choose(setting: Option<&OsStr>, own_folder: Option<&Path>) -> Result<Choice, String> {
    let is_bundle = |folder: &PathBuf| folder.join(TCP).is_file();
    let Some(setting) = setting.filter(|it| !it.as_bytes().trim_ascii().is_empty()) else {
        let mut places = own_folder.into_iter().flat_map(|own| PLACES.map(|place| own.join(place)));
        return Ok(places
            .find(is_bundle)
            .map_or(Choice::NotFound, |it| Choice::Bundle(it.canonicalize().unwrap_or(it))));
    };
    if setting.as_bytes().trim_ascii().eq_ignore_ascii_case(b"host") {
        return Ok(Choice::Host);
    }
    let named = fs::canonicalize(setting).ok().filter(is_bundle);
    named
        .map(Choice::Bundle)
        .ok_or_else(|| format!("{VARIABLE} must be `host` or a folder with {TCP}, found {setting:?}"))
}

/// The file of the program or shared library that contains this function. Unlike `dladdr`, the kernel names a program
/// by its real path, whatever command started it.
fn own_file() -> Option<PathBuf> {
    let address = (own_file as fn() -> Option<PathBuf> as *const ()).addr();
    mapped_file(&fs::read("/proc/self/maps").ok()?, address).map(Path::to_owned)
}

/// The file that `maps`, in the format of `/proc/self/maps`, has at `address`.
fn mapped_file(maps: &[u8], address: usize) -> Option<&Path> {
    maps.split(|byte| *byte == b'\n').find_map(|line| {
        let range = str::from_utf8(line.split(|byte| *byte == b' ').next()?).ok()?;
        let (start, end) = range.split_once('-')?;
        let range = usize::from_str_radix(start, 16).ok()?..usize::from_str_radix(end, 16).ok()?;
        let path = &line[line.iter().position(|byte| *byte == b'/')?..];
        if range.contains(&address) { Some(Path::new(OsStr::from_bytes(path))) } else { None }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bundle_is_found_beside_the_commands_and_the_module_unless_the_setting_names_another() {
        let prefix = tempfile::tempdir().unwrap();
        let at = |path: &str| prefix.path().canonicalize().unwrap().join(path);
        for folder in ["bin", "site/bin", "lib/quarry", "site/quarry_store/_lib", "target/release"] {
            fs::create_dir_all(at(folder)).unwrap();
        }
        for folder in ["lib/quarry", "site/quarry_store/_lib"] {
            fs::write(at(folder).join(TCP), "").unwrap();
        }
        let chosen = |setting: Option<&str>, own: &str| choose(setting.map(OsStr::new), Some(&at(own)));
        assert_eq!(chosen(None, "bin"), Ok(Choice::Bundle(at("lib/quarry"))));
        assert_eq!(chosen(Some(""), "site/quarry_store"), Ok(Choice::Bundle(at("site/quarry_store/_lib"))));
        assert_eq!(chosen(None, "target/release"), Ok(Choice::NotFound));
        assert_eq!(chosen(None, "site/bin"), Ok(Choice::Bundle(at("site/quarry_store/_lib"))));
        assert_eq!([chosen(Some("host"), "bin"), chosen(Some("Host\r"), "bin")], [Ok(Choice::Host), Ok(Choice::Host)]);
        assert_eq!(chosen(at("lib/quarry").to_str(), "target/release"), Ok(Choice::Bundle(at("lib/quarry"))));
        for wrong in [Some("hots"), at("lib").to_str()] {
            assert!(chosen(wrong, "bin").unwrap_err().starts_with("QUARRY_LIBFABRIC must be `host` or a folder"));
        }
    }

    #[test]
    fn the_own_file_is_the_one_that_is_mapped_at_this_code() {
        assert_eq!(own_file(), env::current_exe().ok());
        let maps = b"1000-2000 r-xp 0 fe:00 7  /a b/\xff/quarry\n2000-3000 rw-p 0 00:00 0  [heap]\n";
        assert_eq!(mapped_file(maps, 0x1fff).unwrap().as_os_str().as_bytes(), b"/a b/\xff/quarry");
        assert_eq!(mapped_file(maps, 0x2000), None);
    }
}
