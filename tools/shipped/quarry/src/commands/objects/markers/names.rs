//! The paths from a marker's folder to its parts. No I/O.

/// Splits a path after its last slash.
pub(super) fn split(path: &str) -> (&str, &str) {
    path.split_at(path.rfind('/').map_or(0, |slash| slash + 1))
}

/// The path that leads from `folder` to `key`. A folder is empty or ends with a slash.
pub(super) fn relative(mut folder: &str, key: &str) -> String {
    let mut ups = 0;
    loop {
        if let Some(rest) = key.strip_prefix(folder) {
            return "../".repeat(ups) + rest;
        }
        (folder, ups) = (split(&folder[..folder.len() - 1]).0, ups + 1);
    }
}

/// The reverse of [`relative`]; `None` if the path leads above the top.
pub(super) fn resolve(mut folder: &str, mut relative: &str) -> Option<String> {
    while let Some(rest) = relative.strip_prefix("../") {
        (folder, relative) = (split(folder.strip_suffix('/')?).0, rest);
    }
    Some(format!("{folder}{relative}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_keeps_its_place_in_relation_to_its_marker() {
        assert_eq!([relative("run/2/", "run/2/a"), relative("run/2/", "run/20/a")], ["a", "../20/a"]);
        assert_eq!(resolve("copy/", "../20/a").unwrap(), "20/a");
        assert_eq!(resolve("copy/", &relative("run/2/", "a")), None);
    }
}
