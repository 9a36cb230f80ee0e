//! `raft-admin orphan`: lists, adopts and discards the journaled versions that a restored cluster does not know.
//!
//! The commands work through one reply at a time, so their memory does not grow with the number of orphans.

mod adoption;

use crate::{ClusterArgs, survey::Survey};
use adoption::Adopter;
use clap::{Args, Subcommand};
use quarry_admin::regions;
use quarry_proto::v1::{self, decide_orphans_request::Decision};
use quarry_tools_common::{
    exit::{Code, Failure, Format},
    key_form::KeyForm,
    output::plural,
    stderr,
    stdout::line,
};
use quarry_wire::{key::Key, limits::ORPHANS_PER_CALL_MAX, version::Version};
use serde_json::json;
use std::{collections::BTreeMap, ffi::OsString, process::ExitCode};

#[derive(Subcommand, Debug)]
pub(crate) enum OrphanCommand {
    /// List orphans with their size, holders, version, namespace and key.
    List(Selection),
    /// Make the newest selected orphan of each key its current value. A newer current value is never replaced.
    Adopt {
        #[command(flatten)]
        choice: Choice,
        /// Copy the orphans into this durable namespace; by default, the one of the name that they were written to.
        #[arg(long, value_name = "NAME", requires = "namespace")]
        into: Option<String>,
    },
    /// Permanently delete orphans from the journals.
    Discard {
        #[command(flatten)]
        choice: Choice,
        /// Confirm the deletion; without it, the command only lists the selected orphans.
        #[arg(long)]
        yes: bool,
    },
}

#[derive(Args, Debug)]
pub(crate) struct Selection {
    /// Select only this key.
    #[arg(requires = "namespace")]
    key: Option<OsString>,
    /// Select only this namespace: the name that the orphans were written to, or its number.
    #[arg(long, short)]
    namespace: Option<String>,
    /// Select only this version of the key.
    #[arg(long, requires = "key")]
    version: Option<String>,
    #[command(flatten)]
    form: KeyForm,
    #[command(flatten)]
    target: ClusterArgs,
}

#[derive(Args, Debug)]
pub(crate) struct Choice {
    #[command(flatten)]
    selection: Selection,
    /// Select all keys of the namespace, or of the cluster.
    #[arg(long, required_unless_present = "key", conflicts_with_all = ["key", "version"])]
    all: bool,
}

pub(crate) async fn run(command: OrphanCommand, format: Format) -> Result<ExitCode, Failure> {
    let (selection, decision, into) = match &command {
        OrphanCommand::List(selection) => (selection, None, None),
        OrphanCommand::Adopt { choice, into } => (&choice.selection, Some(Decision::Adopt), into.as_deref()),
        OrphanCommand::Discard { choice, yes } => (&choice.selection, yes.then_some(Decision::Discard), None),
    };
    let Tally { selected, handled, refused } = visit(selection, decision, into, format).await?;
    if selected == 0 && selection.key.is_some() {
        return Err(Failure::new(Code::NotFound, "there is no such orphan").hint("see raft-admin orphan list"));
    }
    if selected > 0 && matches!(command, OrphanCommand::Discard { yes: false, .. }) {
        let message = format!("{} selected: nothing was changed", plural(selected, "orphan"));
        return Err(Failure::error(message).hint("orphans may be acknowledged values; --yes deletes them permanently"));
    }
    if refused > 0 {
        return Err(Failure::new(Code::Conflict, format!("{refused} of {} refused", plural(handled, "orphan"))));
    }
    if format == Format::Text && selected == 0 {
        stderr::line("no orphans found");
    } else if format == Format::Text && selected > handled {
        let older = plural(selected - handled, "older version");
        stderr::line(format_args!("{older} not adopted; to free the space, use raft-admin orphan discard"));
    }
    Ok(ExitCode::SUCCESS)
}

#[derive(Default)]
struct Tally {
    selected: usize,
    /// The selected orphans, except those that an adoption skipped for a newer one.
    handled: usize,
    refused: usize,
}

/// Applies `decision` to the selected orphans of all shards, and prints a line for each.
async fn visit(
    selection: &Selection,
    decision: Option<Decision>,
    into: Option<&str>,
    format: Format,
) -> Result<Tally, Failure> {
    let key = selection.key.as_deref().map(|key| selection.form.read(key)).transpose()?;
    let survey = Survey::take(&selection.target).await?;
    let directory = regions::newest(&survey.trust, &survey.metas, selection.target.timeout).await?;
    let names: BTreeMap<u32, String> = directory.namespaces.iter().map(|it| (it.id, it.name.clone())).collect();
    if let Some(name) = into.filter(|name| !has_name(&names, name)) {
        return Err(no_namespace(name).hint("create it with quarry namespace create"));
    }
    let filter =
        Filter { names: &names, namespace: selection.namespace.as_deref(), key, version: selection.version.clone() };
    let printer = Printer { names: &names, form: &selection.form, format, decision };
    let target = &selection.target;
    let nodes = &directory.data_nodes[..];
    let mut decider = Decider { survey: &survey, target, nodes, names: &names, decision, into, adopter: None };
    let mut tally = Tally::default();
    for shard in survey.durable_shards().iter().map(|it| it.status.shard) {
        visit_shard(shard, &filter, &mut decider, &printer, &mut tally).await?;
    }
    if let Some(adopter) = decider.adopter {
        adopter.close().await;
    }
    survey.warn_of_unreported_journals(format);
    if tally.selected == 0 {
        // A lagging node may not know that a shard has durable values.
        survey.warn_of_lag(format);
    }
    match filter.namespace {
        Some(name) if tally.selected == 0 && !has_name(&names, name) && name.parse::<u32>().is_err() => {
            Err(no_namespace(name))
        }
        Some(_) | None => Ok(tally),
    }
}

/// Decides and prints the selected orphans of one shard, a reply at a time.
async fn visit_shard(
    shard: u32,
    filter: &Filter<'_>,
    decider: &mut Decider<'_>,
    printer: &Printer<'_>,
    tally: &mut Tally,
) -> Result<(), Failure> {
    let mut cursor = None;
    let mut undecided = None;
    let mut is_last = false;
    while !is_last {
        let listed = decider.survey.durability.next_orphans(shard, &mut cursor).await?;
        is_last = listed.is_none();
        let mut orphans = listed.into_iter().flatten().map(Orphan::try_from).collect::<Result<Vec<_>, _>>()?;
        orphans.retain(|it| filter.matches(it));
        tally.selected += orphans.len();
        if decider.decision == Some(Decision::Adopt) {
            orphans = newest_of_each_key(&mut undecided, orphans, is_last);
        }
        for chunk in orphans.chunks(ORPHANS_PER_CALL_MAX) {
            let refusals = decider.apply(shard, chunk).await?;
            for (orphan, refusal) in chunk.iter().zip(&refusals) {
                line(printer.row(orphan, refusal))?;
                tally.handled += 1;
                tally.refused += usize::from(!refusal.is_empty());
            }
        }
    }
    Ok(())
}

fn has_name(names: &BTreeMap<u32, String>, name: &str) -> bool {
    names.values().any(|it| it == name)
}

fn no_namespace(name: &str) -> Failure {
    Failure::new(Code::NotFound, format!("there is no namespace {name:?}"))
}

/// Carries out decisions. Each method returns one refusal per orphan, which is empty on success.
struct Decider<'a> {
    survey: &'a Survey,
    target: &'a ClusterArgs,
    nodes: &'a [v1::DataNodeInfo],
    names: &'a BTreeMap<u32, String>,
    /// `None` changes nothing.
    decision: Option<Decision>,
    into: Option<&'a str>,
    /// Connects only when an orphan must be copied, because that needs the roles and the fabric of a writer.
    adopter: Option<Adopter>,
}

impl Decider<'_> {
    async fn apply(&mut self, shard: u32, orphans: &[Orphan]) -> Result<Vec<String>, Failure> {
        match self.decision {
            Some(Decision::Adopt) => self.adopt(shard, orphans).await,
            Some(decision) => self.decide(shard, decision, orphans.iter().map(Orphan::id).collect()).await,
            None => Ok(vec![String::new(); orphans.len()]),
        }
    }

    async fn decide(&self, shard: u32, decision: Decision, ids: Vec<v1::OrphanId>) -> Result<Vec<String>, Failure> {
        if ids.is_empty() {
            return Ok(Vec::new());
        }
        Ok(self.survey.durability.decide(shard, decision, ids).await?)
    }

    async fn adopt(&mut self, shard: u32, orphans: &[Orphan]) -> Result<Vec<String>, Failure> {
        let mut copied = Vec::new();
        let mut in_place = Vec::new();
        // One per orphan; `None` stands for the shard's verdict on the next one of `in_place`.
        let mut results = Vec::new();
        for orphan in orphans {
            let Some(into) = orphan.copy_target(self.names, self.into) else {
                in_place.push(orphan.id());
                results.push(None);
                continue;
            };
            let adopter = match &mut self.adopter {
                Some(adopter) => adopter,
                none => none.insert(Adopter::connect(self.target, self.nodes).await?),
            };
            let result =
                adopter.copy(&self.survey.durability, (&orphan.key, orphan.version), &orphan.pages, into).await;
            copied.extend(result.is_ok().then(|| (results.len(), orphan.id())));
            results.push(Some(result.err().unwrap_or_default()));
        }
        let (places, copied): (Vec<usize>, Vec<_>) = copied.into_iter().unzip();
        let discards = self.decide(shard, Decision::Discard, copied).await?;
        for (place, refusal) in places.into_iter().zip(discards).filter(|(_, refusal)| !refusal.is_empty()) {
            results[place] = Some(format!("the value was copied, but its orphan was not discarded: {refusal}"));
        }
        let mut refusals = self.decide(shard, Decision::Adopt, in_place).await?.into_iter();
        Ok(results.into_iter().filter_map(|result| result.or_else(|| refusals.next())).collect())
    }
}

/// Keeps the last of each key's ascending versions. The final key may continue in the next reply, so its candidate
/// waits in `undecided`.
fn newest_of_each_key(undecided: &mut Option<Orphan>, orphans: Vec<Orphan>, is_last: bool) -> Vec<Orphan> {
    let mut newest = Vec::new();
    for orphan in orphans {
        newest.extend(undecided.take_if(|it| (it.namespace, &it.key) != (orphan.namespace, &orphan.key)));
        *undecided = Some(orphan);
    }
    newest.extend(undecided.take_if(|_| is_last));
    newest
}

#[derive(PartialEq, Debug)]
struct Orphan {
    namespace: u32,
    key: Key,
    version: Version,
    bytes: u64,
    nodes: Vec<u64>,
    pages: Vec<v1::HeldPage>,
    /// The name of the namespace that it was written to (empty if unknown), if that may differ from the namespace that
    /// now has its number.
    foreign: Option<String>,
}

impl Orphan {
    /// The name of the namespace that it was written to.
    fn written_to<'a>(&'a self, names: &'a BTreeMap<u32, String>) -> Option<&'a str> {
        self.foreign.as_ref().or_else(|| names.get(&self.namespace)).map(String::as_str).filter(|it| !it.is_empty())
    }

    /// The namespace that an adoption copies it into; `None` if its shard adopts or refuses it.
    fn copy_target<'a>(&'a self, names: &'a BTreeMap<u32, String>, into: Option<&'a str>) -> Option<&'a str> {
        let own = self.written_to(names);
        into.or(own).filter(|name| has_name(names, name) && (self.foreign.is_some() || own != Some(*name)))
    }

    fn id(&self) -> v1::OrphanId {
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
            foreign: orphan.foreign.then_some(orphan.written_to),
        })
    }
}

struct Filter<'a> {
    names: &'a BTreeMap<u32, String>,
    namespace: Option<&'a str>,
    key: Option<Key>,
    version: Option<String>,
}

impl Filter<'_> {
    fn matches(&self, orphan: &Orphan) -> bool {
        let is_number = |it: &str| it.parse() == Ok(orphan.namespace) && !has_name(self.names, it);
        self.namespace.is_none_or(|it| orphan.written_to(self.names) == Some(it) || is_number(it))
            && self.key.as_ref().is_none_or(|it| *it == orphan.key)
            && self.version.as_ref().is_none_or(|it| *it == orphan.version.to_string())
    }
}

struct Printer<'a> {
    names: &'a BTreeMap<u32, String>,
    form: &'a KeyForm,
    format: Format,
    decision: Option<Decision>,
}

impl Printer<'_> {
    fn row(&self, orphan: &Orphan, refusal: &str) -> String {
        let Orphan { namespace, key, version, bytes, nodes, .. } = orphan;
        let refusal = (!refusal.is_empty()).then_some(refusal);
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

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser as _;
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
    fn a_decision_needs_either_a_key_or_all() {
        let parses = |words: &str| {
            crate::Cli::try_parse_from(
                ["raft-admin", "orphan"].into_iter().chain(words.split(' ')).chain(["--cluster", "c"]),
            )
            .is_ok()
        };
        for words in [
            "list",
            "adopt --all",
            "adopt -n kv --all",
            "adopt -n 7 --all --into kv",
            "discard -n kv k --version 1@2 --yes",
        ] {
            assert!(parses(words), "{words}");
        }
        for words in [
            "adopt",
            "discard --yes",
            "discard -n kv",
            "adopt k",
            "adopt --all --into kv",
            "adopt -n kv k --all",
            "discard --all --version 1",
        ] {
            assert!(!parses(words), "{words}");
        }
    }

    #[test]
    fn a_row_escapes_the_key_and_shows_an_unknown_namespace_as_its_number() {
        let names = BTreeMap::from([(1, "kv".to_owned())]);
        let printer = Printer { names: &names, form: &KeyForm::default(), format: Format::Text, decision: None };
        assert!(printer.row(&orphan(1, "a\n", 1), "").ends_with("  kv  a\\x0a"));
        assert!(printer.row(&orphan(7, "a", 1), "").ends_with("  7  a"));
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
