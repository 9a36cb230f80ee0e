//! Decides whether a delete by key would take the origin's last checkpoint while a later one is on its way there.
//!
//! A step's *successors* are the later steps that are not being deleted and whose upload is due or has failed.

use crate::{durability::Durability, folder::Folder};

/// A checkpoint that is in the origin or on its way there.
pub struct Step {
    pub number: u64,
    pub key: String,
    pub upload: Upload,
    pub is_removed: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Upload {
    Due,
    Failed,
    Done,
}

impl Upload {
    /// `None` if the folder is not meant for the origin, or does not load.
    pub fn of(folder: &Folder) -> Option<Self> {
        match folder.durability() {
            Durability::InOrigin => Some(Self::Done),
            Durability::Uploading => Some(Self::Due),
            _ if folder.has_failed_upload() => Some(Self::Failed),
            _ => None,
        }
    }
}

/// A removed step that must stay, and the later ones of which one must be uploaded first.
pub fn find_needed(steps: &[Step]) -> Option<(&Step, Vec<&Step>)> {
    // A step that is to be removed is needed if the origin has it, or if it is the oldest upload.
    let is_needed = |(index, step): &(usize, &Step)| step.is_removed && (*index == 0 || step.upload == Upload::Done);
    let (index, needed) = steps.iter().enumerate().find(is_needed)?;
    let successors: Vec<&Step> = steps[index..].iter().filter(|step| !step.is_removed).collect();
    if successors.is_empty() { None } else { Some((needed, successors)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A letter per step: in the `o`rigin or `p`ending. A capital is removed.
    fn awaited(letters: &str) -> Option<(u64, Vec<u64>)> {
        let step = |(number, letter): (u64, char)| {
            let upload = if letter.eq_ignore_ascii_case(&'o') { Upload::Done } else { Upload::Due };
            Step { number, key: String::new(), upload, is_removed: letter.is_uppercase() }
        };
        let steps = Vec::from_iter((0..).zip(letters.chars()).map(step));
        find_needed(&steps).map(|(needed, later)| (needed.number, later.iter().map(|it| it.number).collect()))
    }

    #[test]
    fn the_newest_checkpoint_of_the_origin_and_the_next_upload_await_a_later_one() {
        assert_eq!(awaited("Oppp"), Some((0, vec![1, 2, 3])));
        assert_eq!(awaited("PPp"), Some((0, vec![2])));
        assert_eq!(awaited("pOp"), Some((1, vec![2])));
        assert_eq!(["pPp", "OPP", "pO"].map(awaited), [None, None, None]);
    }
}
