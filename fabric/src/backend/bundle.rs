//! Finds the libfabric that Quarry's releases bring (decision 0072). `fabric/bundle/build` makes its two files.
//!
//! The files lie beside the program or module that contains this code. A build from source has none, and uses the
//! host's library.

use std::{
    env,
    ffi::OsStr,
    fs,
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
const PLACES: [&str; 2] = ["_lib", "../lib/quarry"];

/// The folder of the bundled library, or `None` to use the host's.
pub(crate) fn folder() -> Result<Option<PathBuf>, String> {
    choose(env::var_os(VARIABLE).as_deref(), own_file().as_deref().and_then(Path::parent))
}

fn choose(setting: Option<&OsStr>, own_folder: Option<&Path>) -> Result<Option<PathBuf>, String> {
    let is_bundle = |folder: &PathBuf| folder.join(TCP).is_file();
    let Some(setting) = setting.filter(|it| !it.as_bytes().trim_ascii().is_empty()) else {
        let mut places = own_folder.into_iter().flat_map(|own| PLACES.map(|place| own.join(place)));
        return Ok(places.find(is_bundle).map(|it| it.canonicalize().unwrap_or(it)));
    };
    if setting.as_bytes().trim_ascii().eq_ignore_ascii_case(b"host") {
        return Ok(None);
    }
    let named = fs::canonicalize(setting).ok().filter(is_bundle);
    named.map(Some).ok_or_else(|| format!("{VARIABLE} must be `host` or a folder with {TCP}, found {setting:?}"))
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
        range.contains(&address).then(|| Path::new(OsStr::from_bytes(path)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bundle_is_found_beside_the_commands_and_the_module_unless_the_setting_names_another() {
        let prefix = tempfile::tempdir().unwrap();
        let at = |path: &str| prefix.path().canonicalize().unwrap().join(path);
        for folder in ["bin", "lib/quarry", "site/package/_lib", "target/release"] {
            fs::create_dir_all(at(folder)).unwrap();
        }
        for folder in ["lib/quarry", "site/package/_lib"] {
            fs::write(at(folder).join(TCP), "").unwrap();
        }
        let chosen = |setting: Option<&str>, own: &str| choose(setting.map(OsStr::new), Some(&at(own)));
        assert_eq!(chosen(None, "bin"), Ok(Some(at("lib/quarry"))));
        assert_eq!(chosen(Some(""), "site/package"), Ok(Some(at("site/package/_lib"))));
        assert_eq!(chosen(None, "target/release"), Ok(None));
        assert_eq!([chosen(Some("host"), "bin"), chosen(Some("Host\r"), "bin")], [Ok(None), Ok(None)]);
        assert_eq!(chosen(at("lib/quarry").to_str(), "target/release"), Ok(Some(at("lib/quarry"))));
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
