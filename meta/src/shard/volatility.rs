//! Decides whether the voters' folders would keep the catalog of new durable data (*Durable means durable*).
//!
//! A folder is *volatile* if it is in memory or in a container's own layer. If the other voters are a majority, one of
//! them has each committed entry, and they elect a leader without the lost folders.

use crate::calls::refusals::{RETRY, not_ready};
use quarry_proto::{refusal::Refusal, v1};
use quarry_wire::ids::NodeId;

/// What the reports of the voters say about their folders.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Volatility {
    /// No folder is known to be volatile, or a majority lasts.
    #[default]
    Harmless,
    /// The named node's folder is volatile, and the voters that have not reported decide.
    Undecided(NodeId),
    /// At least half of the folders are volatile, such as the named node's.
    Fatal(NodeId),
}

impl Volatility {
    /// Judges a cluster of `voters`, which is 0 before the bootstrap. Each report says whether a folder is volatile.
    pub(crate) fn of(voters: usize, reports: impl Iterator<Item = (NodeId, bool)>) -> Self {
        let (volatile, lasting): (Vec<_>, Vec<_>) = reports.partition(|(_, is_volatile)| *is_volatile);
        match volatile.first() {
            None => Self::Harmless,
            Some((node, _)) if voters == 0 => Self::Undecided(*node),
            Some((node, _)) if 2 * volatile.len() >= voters => Self::Fatal(*node),
            Some(_) if 2 * lasting.len() > voters => Self::Harmless,
            Some((node, _)) => Self::Undecided(*node),
        }
    }

    /// Admits a new durable value or object.
    pub(super) fn admit(self) -> Result<(), Refusal> {
        let cause = |node: NodeId| {
            format!(
                "the folder of meta node {} is in memory or in a container's own layer: move its node.data_dir to a disk \
                 or volume, or set metadata.allow_volatile",
                node.0
            )
        };
        match self {
            Self::Harmless => Ok(()),
            Self::Undecided(node) => {
                Err(not_ready(format!("durable data waits for the other meta nodes, because {}", cause(node)), RETRY))
            }
            Self::Fatal(node) => Err(Refusal::NoSpace(v1::NoSpace {
                resource: format!("lasting folders of meta nodes (durable data needs a majority, but {})", cause(node)),
                terminal: true,
                ..Default::default()
            })),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn beside_a_volatile_folder_durable_data_needs_a_known_majority_that_lasts() {
        let (undecided, fatal) = (Volatility::Undecided(NodeId(1)), Volatility::Fatal(NodeId(1)));
        for (voters, reports, expected) in [
            (3, &[false][..], Volatility::Harmless),
            (3, &[true, false, false], Volatility::Harmless),
            (5, &[true, true, false, false, false], Volatility::Harmless),
            (0, &[true], undecided),
            (3, &[true, false], undecided),
            (1, &[true], fatal),
            (2, &[true, false], fatal),
            (3, &[true, true], fatal),
        ] {
            let found = Volatility::of(voters, (1..).map(NodeId).zip(reports.iter().copied()));
            assert_eq!(found, expected, "{voters} {reports:?}");
        }
    }
}
