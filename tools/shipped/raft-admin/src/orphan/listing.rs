//! Decodes, selects and formats the orphans that a shard lists, for `raft-admin orphan`.
//!
//! A page names its namespace by number. After a restore, that number may belong to another namespace than the one that
//! the orphan was written to. The protocol calls such an orphan *foreign*. Its shard cannot adopt it in place, so the
//! command must copy it.

use quarry_proto::v1::{self, decide_orphans_request::Decision};
use quarry_tools_common::{
    exit::{Failure, Format},
    key_form::KeyForm,
};
use quarry_wire::{key::Key, version::Version};
use serde_json::json;
use std::collections::BTreeMap;

#[derive(PartialEq, Debug)]
pub(super) struct Orphan {
    pub(super) namespace: u32,
    pub(super) key: Key,
    pub(super) version: Version,
    pub(super) bytes: u64,
    pub(super) nodes: Vec<u64>,
    pub(super) pages: Vec<v1::HeldPage>,
    /// The name of the namespace that it was written to (empty if unknown), if that may differ from the namespace that
    /// now has its number.
    pub(super) foreign: Option<String>,
}

impl Orphan {
    /// The name of the namespace that it was written to.
    fn written_to<'a>(&'a self, names: &'a BTreeMap<u32, String>) -> Option<&'a str> {
        self.foreign.as_ref().or_else(|| names.get(&self.namespace)).map(String::as_str).filter(|it| !it.is_empty())
    }

    /// The namespace into which an adoption must copy the orphan: `into`, or else the one that it was written to.
    /// Returns `None` if the orphan is there already, or if there is no such namespace. Its shard then adopts or
    /// refuses it.
    pub(super) fn copy_target<'a>(
        &'a self,
        names: &'a BTreeMap<u32, String>,
        into: Option<&'a str>,
    ) -> Option<&'a str> {
        let own = self.written_to(names);
        into.or(own).filter(|name| has_name(names, name) && (self.foreign.is_some() || own != Some(*name)))
    }

    pub(super) fn id(&self) -> v1::OrphanId {
        let key = self.key.as_bytes().to_vec().into();
        v1::OrphanId { namespace: self.namespace, key, version: Some(self.version.into()) }
    }
}

impl TryFrom<v1::Orphan> for Orphan {
    type Error = Failure;

    fn try_from(orphan: v1::Orphan) -> Result<Self, Failure> {
        let id = orphan.id.unwrap_or_default();
        Ok(Self {
            namespace: id.namespace,
            key: Key::new(&id.key[..]).map_err(Failure::error)?,
            version: Version::try_from(id.version.unwrap_or_default()).map_err(Failure::error)?,
            bytes: orphan.payload_bytes,
            nodes: orphan.nodes,
            pages: orphan.pages,
            foreign: if orphan.foreign { Some(orphan.written_to) } else { None },
        })
    }
}

pub(super) struct Filter<'a> {
    pub(super) names: &'a BTreeMap<u32, String>,
    pub(super) namespace: Option<&'a str>,
    pub(super) key: Option<Key>,
    pub(super) version: Option<String>,
}

impl Filter<'_> {
    pub(super) fn matches(&self, orphan: &Orphan) -> bool {
        let is_number = |it: &str| it.parse() == Ok(orphan.namespace) && !has_name(self.names, it);
        self.namespace.is_none_or(|it| orphan.written_to(self.names) == Some(it) || is_number(it))
            && self.key.as_ref().is_none_or(|it| *it == orphan.key)
            && self.version.as_ref().is_none_or(|it| *it == orphan.version.to_string())
    }
}

pub(super) struct Printer<'a> {
    pub(super) names: &'a BTreeMap<u32, String>,
    pub(super) form: &'a KeyForm,
    pub(super) format: Format,
    pub(super) decision: Option<Decision>,
}

impl Printer<'_> {
    pub(super) fn row(&self, orphan: &Orphan, refusal: Option<&str>) -> String {
        let Orphan { namespace, key, version, bytes, nodes, .. } = orphan;
        let state = match self.decision {
            _ if refusal.is_some() => "refused",
            Some(Decision::Adopt) => "adopted",
            Some(Decision::Discard) => "discarded",
            Some(Decision::Unspecified) | None => "orphan",
        };
        let name = orphan.written_to(self.names);
        if self.format == Format::Json {
            let fields = json!({
                "state": state,
                "namespace": name,
                "namespace_id": namespace,
                "version": version.to_string(),
                "bytes": bytes,
                "nodes": nodes,
                "refusal": refusal,
            });
            return self.form.json(key, fields).to_string();
        }
        let name = name.map_or_else(|| namespace.to_string(), str::to_owned);
        let nodes = nodes.iter().map(u64::to_string).collect::<Vec<_>>().join(",");
        let why = refusal.map(|why| format!("\n  {why}")).unwrap_or_default();
        format!("{state} {bytes:>10}  {nodes}  {version}  {name}  {}{why}", self.form.text(key))
    }
}

/// Keeps the last of each key's ascending versions. The final key may continue in the next reply, so its candidate
/// waits in `undecided`.
pub(super) fn newest_of_each_key(undecided: &mut Option<Orphan>, orphans: Vec<Orphan>, is_last: bool) -> Vec<Orphan> {
    let mut newest = Vec::new();
    for orphan in orphans {
        newest.extend(undecided.take_if(|it| (it.namespace, &it.key) != (orphan.namespace, &orphan.key)));
        *undecided = Some(orphan);
    }
    if is_last {
        newest.extend(undecided.take());
    }
    newest
}

pub(super) fn has_name(names: &BTreeMap<u32, String>, name: &str) -> bool {
    names.values().any(|it| it == name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_wire::{ids::WriterId, version::HybridClock};

    fn orphan(namespace: u32, key: &str, clock: u64) -> Orphan {
        let version = Version { clock: HybridClock(clock), writer: WriterId([0; 16]) };
        Orphan {
            namespace,
            key: Key::new(key.as_bytes()).unwrap(),
            version,
            bytes: 5,
            nodes: vec![101, 102],
            pages: Vec::new(),
            foreign: None,
        }
    }

    #[test]
    fn adoption_takes_the_newest_version_of_a_key_that_spans_replies() {
        let mut undecided = None;
        let mut next = |orphans, is_last| newest_of_each_key(&mut undecided, orphans, is_last);
        assert_eq!(next(vec![orphan(1, "a", 1), orphan(1, "a", 2), orphan(1, "b", 1)], false), [orphan(1, "a", 2)]);
        assert_eq!(next(vec![], false), []);
        assert_eq!(next(vec![orphan(1, "b", 2), orphan(2, "b", 1)], false), [orphan(1, "b", 2)]);
        assert_eq!(next(vec![], true), [orphan(2, "b", 1)]);
    }

    #[test]
    fn a_row_escapes_the_key_and_shows_an_unknown_namespace_as_its_number() {
        let names = BTreeMap::from([(1, "kv".to_owned())]);
        let printer = Printer { names: &names, form: &KeyForm::default(), format: Format::Text, decision: None };
        assert!(printer.row(&orphan(1, "a\n", 1), None).ends_with("  kv  a\\x0a"));
        assert!(printer.row(&orphan(7, "a", 1), None).ends_with("  7  a"));
    }

    #[test]
    fn an_orphan_is_selected_and_adopted_by_the_name_that_it_was_written_to() {
        let names = BTreeMap::from([(1, "beta".to_owned()), (2, "alpha".to_owned())]);
        let [own, moved, gone, unknown] = [None, Some("alpha"), Some("gamma"), Some("")]
            .map(|name| Orphan { foreign: name.map(str::to_owned), ..orphan(1, "a", 1) });
        let all = [&own, &moved, &gone, &unknown];
        let selected =
            |name| all.map(|it| Filter { names: &names, namespace: Some(name), key: None, version: None }.matches(it));
        assert_eq!(selected("beta"), [true, false, false, false]);
        assert_eq!(selected("alpha"), [false, true, false, false]);
        assert_eq!(selected("1"), [true; 4]);
        assert_eq!(all.map(|it| it.copy_target(&names, None)), [None, Some("alpha"), None, None]);
        assert_eq!(
            all.map(|it| it.copy_target(&names, Some("beta"))),
            [None, Some("beta"), Some("beta"), Some("beta")]
        );
    }
}
