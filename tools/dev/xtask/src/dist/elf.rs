//! Checks that the programs and libraries of a release need nothing that a supported host may lack.

use super::{DistError, toolchain::GLIBC};
use crate::execute::output;
use std::{path::Path, process::Command};

/// The libraries of glibc and GCC, which every host has.
const ALWAYS_THERE: [&str; 8] =
    ["ld-linux", "libc.", "libdl.", "libgcc_s.", "libm.", "libpthread.", "librt.", "libutil."];
/// Only the library for RDMA cards may need these.
const RDMA_CORE: [&str; 2] = ["libibverbs.", "librdmacm."];

/// Checks every program and library of an unpacked wheel.
pub(super) fn check_all(folder: &Path) -> Result<(), DistError> {
    let mut find = Command::new("find");
    find.arg(folder).args(["-type", "f", "(", "-name", "*.so", "-o", "-path", "*.data/scripts/*", ")"]);
    for file in output("find", &mut find)?.lines() {
        let mut readelf = Command::new("readelf");
        let report =
            output("readelf", readelf.env("LC_ALL", "C").args(["--wide", "--dynamic", "--version-info", file]))?;
        let needs = unportable_needs(&report, file.ends_with("-verbs.so"));
        if !needs.is_empty() {
            return Err(DistError::NotPortable { file: file.into(), needs });
        }
    }
    Ok(())
}

/// The libraries, search paths and glibc versions in a report of `readelf` that a release must not need.
fn unportable_needs(report: &str, is_for_cards: bool) -> Vec<String> {
    // A version that is no number, such as `PRIVATE`, counts as too new.
    let numbers = |version: &str| version.split('.').map(|it| it.parse().unwrap_or(u32::MAX)).collect::<Vec<u32>>();
    let is_allowed = |library: &str| {
        let is_among = |names: &[&str]| names.iter().any(|it| library.starts_with(it));
        is_among(&ALWAYS_THERE) || (is_for_cards && is_among(&RDMA_CORE))
    };
    let need = |line: &str| {
        let bracketed = line.split_once('[').and_then(|(_, rest)| rest.strip_suffix(']'));
        if line.contains("(NEEDED)") {
            return bracketed.filter(|it| !is_allowed(it)).map(str::to_owned);
        }
        if line.contains("(RPATH)") || line.contains("(RUNPATH)") {
            return bracketed.map(|it| format!("the search path {it}"));
        }
        let (_, rest) = line.split_once("Name: GLIBC_")?;
        let version = rest.split(' ').next()?;
        if numbers(version) > numbers(GLIBC) { Some(format!("glibc {version}")) } else { None }
    };
    report.lines().filter_map(need).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_newer_glibc_another_library_and_a_search_path_are_reported() {
        let report = " 0x01 (NEEDED)  Shared library: [libc.so.6]
             0x01 (NEEDED)  Shared library: [libibverbs.so.1]
             0x1d (RUNPATH) Library runpath: [/build/lib]
             0x0010:   Name: GLIBC_2.3.4  Flags: none  Version: 5
             0x0020:   Name: GLIBC_2.28  Flags: none  Version: 4
             0x0030:   Name: GLIBC_2.34  Flags: none  Version: 3
             0x0040:   Name: GLIBC_ABI_DT_RELR  Flags: none  Version: 2";
        let for_cards = ["the search path /build/lib", "glibc 2.34", "glibc ABI_DT_RELR"];
        assert_eq!(unportable_needs(report, true), for_cards);
        assert_eq!(unportable_needs(report, false), [&["libibverbs.so.1"], &for_cards[..]].concat());
    }
}
