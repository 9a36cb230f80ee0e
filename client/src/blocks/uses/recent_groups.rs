//! The groups that a client's jobs have used lately. A touch names no group, so it tries a plain name in these.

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
