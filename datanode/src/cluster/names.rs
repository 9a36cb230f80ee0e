//! Namespace names from the directory's feed. They authorize clients that are limited to certain namespaces.

use quarry_proto::v1;
use quarry_wire::ids::{FeedNumber, Generation, NamespaceId};
use std::collections::BTreeMap;

/// The names of the namespaces that the feed has shown in its newest generation.
#[derive(Default)]
pub(crate) struct Names {
    generation: Option<Generation>,
    by_id: BTreeMap<NamespaceId, String>,
}

impl Names {
    /// A restore can give an ID to another namespace, so a new generation starts with no names.
    pub(crate) fn apply(&mut self, changes: &v1::Changes) {
        let generation = changes.at.map(|at| FeedNumber::from(at).0.generation);
        if generation > self.generation {
            *self = Self { generation, by_id: BTreeMap::new() };
        }
        if generation == self.generation {
            self.by_id.extend(changes.namespaces.iter().map(|it| (NamespaceId(it.id), it.name.clone())));
        }
    }

    pub(crate) fn get(&self, generation: Generation, id: NamespaceId) -> Option<String> {
        if self.generation != Some(generation) {
            return None;
        }
        self.by_id.get(&id).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_holds_only_in_its_generation() {
        let changes = |generation, name: &str| v1::Changes {
            at: Some(v1::Ordinal { generation, number: 1 }),
            namespaces: vec![v1::Namespace { id: 7, name: name.to_owned(), ..Default::default() }],
            ..Default::default()
        };
        let mut names = Names::default();
        names.apply(&changes(1, "old"));
        assert_eq!(names.get(Generation(1), NamespaceId(7)).as_deref(), Some("old"));
        assert_eq!(names.get(Generation(2), NamespaceId(7)), None);
        names.apply(&changes(2, "new"));
        names.apply(&changes(1, "old"));
        assert_eq!(names.get(Generation(2), NamespaceId(7)).as_deref(), Some("new"));
    }
}
