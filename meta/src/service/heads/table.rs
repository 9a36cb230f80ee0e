//! Holds the readers of the term in which this node leads the directory.

use super::readers::Readers;
use crate::groups::Groups;
use parking_lot::Mutex;
use quarry_meta_state::Directory;
use quarry_proto::refusal::Refusal;
use quarry_raft::Term;
use tokio::time::Instant;

/// The service fills it, and the survey reads it.
#[derive(Default)]
pub(crate) struct ReaderTable(Mutex<Option<(Term, Readers)>>);

impl ReaderTable {
    /// Uses the readers of the present term. Refuses unless this node leads.
    pub(super) fn with<R>(&self, groups: &Groups, work: impl FnOnce(&mut Readers) -> R) -> Result<R, Refusal> {
        let mut table = self.0.lock();
        let term = groups.directory.leads()?;
        table.take_if(|(known, _)| *known != term);
        let begin = || (term, Readers::new(Instant::now(), groups.directory.read(Directory::last_head_revision)));
        Ok(work(&mut table.get_or_insert_with(begin).1))
    }
}
