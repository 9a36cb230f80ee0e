//! Reads steps from folder names, and file names from a `.metadata` of PyTorch. No I/O.

use std::collections::BTreeSet;

/// The object that makes its folder a checkpoint.
pub(super) const METADATA: &str = ".metadata";
const PART_SUFFIX: &[u8] = b".distcp";
/// The opcodes of pickle for text with a length of one byte, and of four.
const SHORT_BINUNICODE: u8 = 0x8c;
const BINUNICODE: u8 = b'X';

/// The step of a folder with one of the usual names.
pub(super) fn step_of(name: &str) -> Option<u64> {
    let digits = ["step-", "step_", "checkpoint-", ""].iter().find_map(|start| name.strip_prefix(start))?;
    digits.parse().ok().filter(|_| !digits.starts_with('+'))
}

/// The relative paths that end with `.distcp` among the texts of a pickle, which is scanned and never run.
pub(super) fn parts_in(pickle: &[u8]) -> BTreeSet<&str> {
    let starts = pickle.windows(PART_SUFFIX.len()).enumerate().filter(|(_, window)| *window == PART_SUFFIX);
    let paths = starts.filter_map(|(start, _)| last_text(&pickle[..start + PART_SUFFIX.len()]));
    paths.filter(|path| !path.starts_with('/') && !path.contains("://")).collect()
}

/// The text of up to 255 bytes that ends where `pickle` does.
fn last_text(pickle: &[u8]) -> Option<&str> {
    (1..=u8::MAX).find_map(|length| {
        let (before, text) = pickle.split_at(pickle.len().checked_sub(length.into())?);
        let is_text = before.ends_with(&[SHORT_BINUNICODE, length]) || before.ends_with(&[BINUNICODE, length, 0, 0, 0]);
        is_text.then(|| str::from_utf8(text).ok()).flatten()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_usual_names_have_a_step() {
        assert_eq!(["step-7", "step_007", "checkpoint-7", "7"].map(step_of), [Some(7); 4]);
        for other in ["", "step-", "step-+7", "step--7", "step-7.tmp", "logs", "step-99999999999999999999"] {
            assert_eq!(step_of(other), None, "{other}");
        }
    }

    #[test]
    fn the_parts_are_the_whole_texts_with_the_suffix() {
        let pickle = b"\x80\x04\x8c\x0c__0_0.distcp\x94X\x0d\0\0\0__10_0.distcp\x8c\x0aa.distcp.b\x8c\x09/a.distcp.";
        assert_eq!(parts_in(pickle), ["__0_0.distcp", "__10_0.distcp"].into());
        assert!(parts_in(b".distcp").is_empty());
    }
}
