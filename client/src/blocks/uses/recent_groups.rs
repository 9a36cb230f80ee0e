//! Remembers the groups of a client's last jobs, so that a touch finds their blocks.
//!
//! A *group* is a set of blocks that are cleared together, such as those of one model. It is part of each block's key in
//! the cluster. A caller may leave it out of its keys, and name it in the lookup, load or store instead. A *touch*, which
//! tells eviction that blocks were used, has no such argument. The client therefore touches a key without a group in each
//! of the groups that are recorded here.

use crate::blocks::Group;
use std::collections::VecDeque;

/// Each group costs a touch one more call.
const GROUPS_MAX: usize = 8;

/// The most recent group comes first. The default group is left out, because every touch covers it.
#[derive(Default)]
pub(crate) struct RecentGroups(VecDeque<Group>);

impl RecentGroups {
    pub(crate) fn record(&mut self, group: Group) {
        if group != Group::default() {
            self.0.retain(|known| *known != group);
            self.0.push_front(group);
            self.0.truncate(GROUPS_MAX);
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = Group> {
        self.0.iter().copied()
    }
}
