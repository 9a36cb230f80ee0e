//! Finds lost versions, and servers that lag, refuse or have fallen silent, for health, metrics and the status page.
//!
//! The directory's leader counts a version's values in its own replicas of the shards. Those may be behind the head, so a
//! version is lost only if two surveys in a row miss a value.

use super::table::ReaderTable;
use crate::groups::Groups;
use parking_lot::Mutex;
use quarry_head::{Attempt, Head, Keys, VersionInfo};
use quarry_meta_state::{Shard, shard::durable::Availability};
use quarry_proto::v1;
use quarry_wire::ids::NamespaceId;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::{
    task::yield_now,
    time::{Instant, sleep},
};

const PAUSE_MIN: Duration = Duration::from_secs(2);
/// The pause after a survey grows by this for each value that it has counted, so many models take no larger share of a core.
const PAUSE_PER_VALUE: Duration = Duration::from_micros(20);
/// These bound a status reply and the number of series.
const MODELS_MAX: usize = 256;
const NAMES_MAX: usize = 4;

/// The result of the last survey, and what the next one needs.
pub(crate) struct Survey {
    groups: Arc<Groups>,
    readers: Arc<ReaderTable>,
    models: Mutex<Vec<v1::ModelStatus>>,
}

/// What one survey leaves for the next.
#[derive(Default)]
struct Round {
    /// The revisions of the versions of which it has missed a value.
    incomplete: BTreeSet<u64>,
    counted: usize,
}

impl Survey {
    pub(crate) fn new(groups: Arc<Groups>, readers: Arc<ReaderTable>) -> Self {
        Self { groups, readers, models: Mutex::default() }
    }

    /// Empty unless this node leads the directory.
    pub(crate) fn models(&self) -> Vec<v1::ModelStatus> {
        if self.groups.directory.leads().is_ok() { self.models.lock().clone() } else { Vec::new() }
    }

    /// Surveys until it is dropped.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut round = Round::default();
        loop {
            let before = std::mem::take(&mut round);
            let models = self.survey(&before, &mut round).await;
            *self.models.lock() = models.unwrap_or_default();
            sleep(PAUSE_MIN + PAUSE_PER_VALUE * u32::try_from(round.counted).unwrap_or(u32::MAX)).await;
        }
    }

    async fn survey(&self, before: &Round, round: &mut Round) -> Option<Vec<v1::ModelStatus>> {
        self.groups.directory.leads().ok()?;
        let names = self.groups.directory.read(|directory| {
            let namespaces = directory.namespaces();
            let of = |id, name: String| directory.heads(id).map(move |(model, _)| (id, name.clone(), model.clone()));
            Vec::from_iter(namespaces.flat_map(|it| of(it.id, it.name.to_string())))
        });

        let mut models = Vec::new();
        for (id, namespace, model) in names {
            yield_now().await;
            let head = self.groups.directory.read(|it| it.head(id, &model).map(|head| Head::decode(&head.content)));
            let (Some(Ok(head)), Ok(keys)) = (head, Keys::new(&model)) else { continue };
            let is_needed = |it: &&VersionInfo| head.current() == Some(**it) || head.tags().any(|(_, id)| id == it.id);
            let mut lost = Vec::new();
            for version in head.versions().iter().filter(is_needed) {
                let count = self.count_values(id, &keys, version.attempt());
                round.counted += count;
                if count < version.values {
                    round.incomplete.insert(version.revision);
                    lost.extend(before.incomplete.get(&version.revision).and(Some(version.id)));
                }
            }
            let reports = self.readers.with(&self.groups, |it| it.review(Instant::now(), id, &model, &head)).ok()?;
            if head.current().is_none() && reports.readers.is_empty() {
                continue;
            }
            models.push(v1::ModelStatus {
                namespace,
                model,
                current: head.current().map(|it| it.id.to_string()).unwrap_or_default(),
                is_current_lost: head.current().is_some_and(|it| lost.contains(&it.id)),
                lost_tags: head.tags().filter(|(_, id)| lost.contains(id)).map(|(tag, _)| tag.to_owned()).collect(),
                ..servers(reports)
            });
        }
        Some(most_urgent(models))
    }

    /// The values of `attempt` that have a copy, or are in the journal of a node that may return.
    fn count_values(&self, namespace: NamespaceId, keys: &Keys, attempt: Attempt) -> usize {
        let folder = keys.folder(attempt);
        let count = |state: &Shard| {
            let availability = |key| state.locate(namespace, key, &BTreeSet::new()).map(|it| it.availability);
            let values = state.list(namespace, folder.as_bytes(), None);
            values.filter(|it| it.copies > 0 || availability(it.key) != Some(Availability::Lost)).count()
        };
        self.groups.shards.iter().map(|shard| shard.hosted.read(count)).sum()
    }
}

/// Findings come first. The namespaces take turns, so that those of one team cannot hide another's.
fn most_urgent(mut models: Vec<v1::ModelStatus>) -> Vec<v1::ModelStatus> {
    let is_fine = |it: &v1::ModelStatus| {
        let is_whole = !it.is_current_lost && it.lost_tags.is_empty();
        [is_whole, it.refusing.is_none(), it.lagging.is_none() && it.silent.is_none()]
    };
    models.sort_by_key(|it| (is_fine(it), it.serving == 0));
    let mut turns = BTreeMap::<String, usize>::new();
    let mut ranked = Vec::from_iter(models.into_iter().map(|it| {
        let turn = turns.entry(it.namespace.clone()).or_default();
        *turn += 1;
        (*turn, it)
    }));
    ranked.sort_by_key(|(turn, it)| (is_fine(it) == [true; 3], *turn));
    ranked.into_iter().take(MODELS_MAX).map(|(_, it)| it).collect()
}

/// A status that has only the groups of servers.
fn servers(v1::ListReadersReply { mut readers, silent, .. }: v1::ListReadersReply) -> v1::ModelStatus {
    readers.retain(|it| !it.server.is_empty());
    readers.dedup_by(|one, other| one.server == other.server);
    let (refusing, others): (Vec<_>, Vec<_>) = readers.into_iter().partition(|it| it.refused != 0);
    let (lagging, mut serving): (Vec<_>, Vec<_>) = others.into_iter().partition(|it| it.lags);
    serving.retain(|it| it.version != 0);
    let count = |servers: &[v1::HeadReader]| u32::try_from(servers.len()).unwrap_or(u32::MAX);
    let group = |servers: &[v1::HeadReader]| {
        let mut sorted = Vec::from_iter(servers);
        sorted.sort_by_key(|it| it.error.is_empty());
        let names = sorted.iter().take(NAMES_MAX).map(|it| it.server.clone()).collect();
        let error = sorted.first().map(|it| it.error.clone()).unwrap_or_default();
        Some(v1::ServerGroup { count: count(servers), names, error }).filter(|it| it.count > 0)
    };
    let (lagging, refusing, silent) = (group(&lagging), group(&refusing), group(&silent));
    v1::ModelStatus { serving: count(&serving), lagging, refusing, silent, ..Default::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_findings_of_one_namespace_hide_none_of_another() {
        let model = |namespace: &str| v1::ModelStatus { namespace: namespace.to_owned(), ..Default::default() };
        let mut models = vec![v1::ModelStatus { is_current_lost: true, ..model("noisy") }; MODELS_MAX];
        let lagging = v1::ModelStatus { lagging: Some(v1::ServerGroup::default()), ..model("other") };
        models.extend([model("fine"), lagging.clone()]);
        let shown = most_urgent(models);
        assert_eq!((shown.len(), &shown[1]), (MODELS_MAX, &lagging));
        assert!(shown.iter().all(|it| it.namespace != "fine"));
    }

    #[test]
    fn a_server_without_a_version_is_not_serving() {
        let reader = |name: &str, version| v1::HeadReader { server: name.to_owned(), version, ..Default::default() };
        let readers = vec![reader("serving", 7), reader("starting", 0)];
        assert_eq!(servers(v1::ListReadersReply { readers, ..Default::default() }).serving, 1);
    }
}
