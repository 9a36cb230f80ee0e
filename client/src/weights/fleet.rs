//! Judges the reports of a model's servers for a wait: which have the version, which refuse it, and how to say so. No I/O.

use quarry_head::{Head, VersionId, VersionName};
use quarry_proto::v1;
use std::collections::BTreeSet;

/// A message names at most this many servers.
const NAMED_MAX: usize = 8;

/// A server that follows a model.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct ServerInfo {
    /// The name that it has given itself.
    pub name: String,
    /// The version that it serves, if any.
    pub version: Option<VersionId>,
    /// Why it could not switch to a newer version. Empty if it has not failed.
    pub error: String,
    /// What it follows instead of the current version.
    pub follows: Option<VersionName>,
    /// Whether it keeps up with that.
    pub state: ServerState,
    /// The random number of a version that it will never take, or 0.
    refused: u64,
}

/// Whether a server keeps up with what it follows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum ServerState {
    /// It has that version, or has not been behind for long.
    Serving,
    /// It has been behind for a minute without a switch, or has failed to switch.
    Lagging,
    /// It will never take that version.
    Refusing,
    /// It has stopped reporting without closing its reporter.
    Silent,
}

impl ServerInfo {
    /// The servers among `readers`, which are sorted by name. A restarted server has a second entry until the old one
    /// expires, so only the first of each name counts.
    pub(super) fn list(readers: Vec<v1::HeadReader>) -> Vec<Self> {
        let describe = |v1::HeadReader { version: random, server: name, step, error, refused, follows, lags }| Self {
            name,
            follows: follows.parse().ok(),
            state: match (refused, lags) {
                (1.., _) => ServerState::Refusing,
                (0, true) => ServerState::Lagging,
                (0, false) => ServerState::Serving,
            },
            version: (random != 0).then_some(VersionId { step, random }),
            error,
            refused,
        };
        let mut servers = Vec::from_iter(readers.into_iter().filter(|it| !it.server.is_empty()).map(describe));
        servers.dedup_by(|one, other| one.name == other.name);
        servers
    }

    fn describe(&self) -> String {
        let version = self.version.map_or_else(|| "no version".to_owned(), |id| id.to_string());
        let escape = |it: char| if it.is_control() { it.escape_default().to_string() } else { it.to_string() };
        let error =
            if self.error.is_empty() { "no error".to_owned() } else { self.error.chars().map(escape).collect() };
        format!("{:?} serves {version} ({error})", self.name)
    }
}

/// How far the servers are from what a caller waits for.
pub(super) struct Tally<'a> {
    wanted: usize,
    serving: usize,
    /// The servers that refuse the version that they follow, which is the only one that they try.
    refusing: Vec<&'a ServerInfo>,
    /// The others that lack the version.
    behind: Vec<&'a ServerInfo>,
    /// The servers that have reported earlier, and no longer do.
    silent: Vec<&'a String>,
}

impl<'a> Tally<'a> {
    /// For a wait until `wanted` servers serve `version` or a later one. `known` has the names of earlier reports.
    ///
    /// A tag may move back, so no version is later for the servers of one.
    pub(super) fn new(
        head: &Head,
        version: VersionId,
        wanted: usize,
        servers: &'a [ServerInfo],
        known: &'a BTreeSet<String>,
    ) -> Self {
        let lacks = |server: &&ServerInfo| match (server.version, &server.follows) {
            (Some(id), None) => !head.is_at_least(id, version),
            (served, _) => served != Some(version),
        };
        let refuses = |server: &&ServerInfo| {
            let followed = server.follows.as_ref().map_or_else(|| head.current(), |name| head.find(name).ok());
            followed.is_some_and(|it| server.refused == it.id.random)
        };
        let (refusing, behind): (Vec<_>, Vec<_>) = servers.iter().filter(lacks).partition(refuses);
        let silent = known.iter().filter(|name| servers.binary_search_by(|it| it.name.cmp(name)).is_err()).collect();
        Self { wanted, serving: servers.len() - refusing.len() - behind.len(), refusing, behind, silent }
    }

    pub(super) const fn is_reached(&self) -> bool {
        self.serving >= self.wanted
    }

    /// Whether refusals leave too few servers. Those that have yet to start are expected only up to the wanted number.
    pub(super) const fn is_out_of_reach(&self) -> bool {
        !self.refusing.is_empty() && self.serving + self.behind.len() < self.wanted
    }

    /// Such as "1 of 2 servers".
    pub(super) fn share(&self) -> String {
        format!("{} of {} servers", self.serving, self.wanted)
    }

    /// Says what each missing server does. Those with an error say the most, and come first.
    pub(super) fn missing(&self) -> String {
        let mut lacking = Vec::from_iter(self.refusing.iter().chain(&self.behind));
        lacking.sort_by_key(|server| server.error.is_empty());
        let silent = self.silent.iter().map(|name| format!("{name:?} has stopped reporting"));
        let mut parts = Vec::from_iter(lacking.iter().map(|server| server.describe()).chain(silent).take(NAMED_MAX));
        let count = lacking.len() + self.silent.len();
        if count > NAMED_MAX {
            parts.push(format!("and {} more", count - NAMED_MAX));
        }
        if self.serving + count < self.wanted {
            parts.push(format!("no report from {}", self.wanted - self.serving - count));
        }
        parts.join("; ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_head::{Attempt, Reports, Rewind, Trainer, VersionInfo};

    fn version(step: u64) -> VersionInfo {
        VersionInfo::new(Attempt { id: VersionId { step, random: step + 100 }, revision: step }, 8, 0, 2, 1)
    }

    fn published(steps: &[u64]) -> Head {
        let trainer = Trainer { claim: 1, has_claimed: true };
        steps.iter().map(|step| version(*step)).fold(Head::default(), |head, it| {
            head.begin(trainer, it.id, Rewind::Refuse).unwrap().commit(trainer, it, &Reports::default()).unwrap()
        })
    }

    fn reader(name: &str, step: u64, error: &str) -> v1::HeadReader {
        let (server, error) = (name.to_owned(), error.to_owned());
        v1::HeadReader { server, version: version(step).id.random, step, error, ..Default::default() }
    }

    /// A server of step 1.
    fn refusing(name: &str, step: u64) -> v1::HeadReader {
        v1::HeadReader { refused: version(step).id.random, ..reader(name, 1, "no fit") }
    }

    /// For a wait for step 2, which is the current one: whether it is reached, and whether it is out of reach.
    fn judge(wanted: usize, readers: &[v1::HeadReader]) -> (bool, bool) {
        let (servers, known) = (ServerInfo::list(readers.to_vec()), BTreeSet::new());
        let tally = Tally::new(&published(&[1, 2]), version(2).id, wanted, &servers, &known);
        (tally.is_reached(), tally.is_out_of_reach())
    }

    #[test]
    fn a_restarted_server_counts_once_and_a_hold_not_at_all() {
        let readers = [reader("", 2, ""), reader("a", 2, ""), reader("a", 2, ""), reader("b", 1, "")];
        assert_eq!([1, 2].map(|wanted| judge(wanted, &readers)), [(true, false), (false, false)]);
    }

    #[test]
    fn only_refusals_of_the_current_version_that_leave_too_few_servers_end_a_wait() {
        let readers = [refusing("a", 2), reader("b", 1, "")];
        assert_eq!([1, 2, 3].map(|wanted| judge(wanted, &readers).1), [false, true, true]);
        assert_eq!(judge(2, &[refusing("a", 3), reader("b", 1, "the cluster is down")]), (false, false));
        assert_eq!(judge(1, &[]), (false, false));
    }

    #[test]
    fn a_server_of_a_tag_that_has_moved_back_counts_only_with_that_version() {
        let (head, known) = (published(&[1, 2]).tag(version(1).id, "prod").unwrap(), BTreeSet::new());
        let is_reached = |step| {
            let servers =
                ServerInfo::list(vec![v1::HeadReader { follows: "prod".to_owned(), ..reader("a", step, "") }]);
            Tally::new(&head, version(1).id, 1, &servers, &known).is_reached()
        };
        assert_eq!([1, 2].map(is_reached), [true, false]);
    }

    #[test]
    fn the_message_names_the_missing_servers_without_control_characters() {
        let readers = vec![reader("a", 1, ""), reader("b\x1b", 1, "größe\x1b[2J\n"), reader("c", 2, "")];
        let (servers, known) = (ServerInfo::list(readers), BTreeSet::from(["a", "d"].map(str::to_owned)));
        let tally = Tally::new(&published(&[1, 2]), version(2).id, 6, &servers, &known);
        let expected = [
            r#""b\u{1b}" serves 1-0000000000000065 (größe\u{1b}[2J\n)"#,
            r#""a" serves 1-0000000000000065 (no error)"#,
            r#""d" has stopped reporting"#,
            "no report from 2",
        ];
        assert_eq!((tally.share(), tally.missing()), ("1 of 6 servers".to_owned(), expected.join("; ")));
    }
}
