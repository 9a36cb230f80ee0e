//! Generates `configuration.md`. The loader's errors supply the keys and their ranges, the daemons the defaults, and
//! the doc comments of the sections the meanings.

use super::{assert_current, files, read, root, row, table};
use quarry_daemon::config::{ConfigError, ConfigFile, DataNodeFile, MetaFile, Overrides, load};
use quarry_datanode::{DiskTierConfig, OriginConfig, journal::JournalConfig};
use quarry_meta::{ObjectsConfig, ReadsConfig, RepairConfig};
use std::{collections::BTreeMap, fs, path::Path};
use toml::{Table, Value};

const INTRODUCTION: &str = "\
# Configuration

`quarry meta` and `quarry datanode` read the TOML file that `--config` names. It begins with `version = 2`.
A file with `version = 1` differs only in the default of `raft.shards`.
The [list of hosts](hosts.md) takes the same settings. `deploy/systemd` has two examples, and `--check-config` validates a file.

- The variable `QUARRY_SECTION__KEY` overrides the file, and `--set section.key=VALUE` overrides both. The value is parsed
  as the setting's type, without surrounding spaces or double quotes.
- Unknown keys are refused in every source.
- Relative paths in the file, the environment and `--set` start at the file's folder, and those in other flags at the working directory.
- In `[memory]`, `[cache]`, `[journal]`, `[metadata]`, `[origin]` and `[repair]`, a size is a number of bytes, KiB, MiB, GiB or TiB, such as `1.5TiB`.
- `tls.mode` is `mutual` or `off`.
- The ranges hold while the other settings have their defaults. `raft.election_ms_min` must exceed two heartbeats and be
  below `raft.election_ms_max`. Use the same value on all meta nodes, because the leader lease depends on it.";

/// The required settings of each daemon.
const NODE: &str = "version = 2\n[node]\ncluster = 'c'\nkey = 'k'\ndata_dir = 'd'\nlisten = '127.0.0.1:1'\n";
const MEMORY: &str = "[memory]\nregion_bytes = [1073741824]\n";

/// Values of several types that are outside most ranges.
const PROBES: [&str; 5] = ["65535", "9223372036854775807", "1000years", "[1]", "0"];

type Load = fn(&Path, &Overrides) -> Result<(), ConfigError>;

fn load_meta(path: &Path, flags: &Overrides) -> Result<(), ConfigError> {
    load::<MetaFile>(path, flags).map(drop)
}

fn load_data_node(path: &Path, flags: &Overrides) -> Result<(), ConfigError> {
    load::<DataNodeFile>(path, flags).map(drop)
}

/// The defaults of the sections that generated files omit. The daemons own them.
fn daemon_defaults() -> BTreeMap<&'static str, String> {
    let size = |bytes: u64| if bytes < 1 << 30 { format!("{}MiB", bytes >> 20) } else { format!("{}GiB", bytes >> 30) };
    let span = |span| format!("`\"{}\"`", humantime::format_duration(span));
    let journal = JournalConfig::default();
    let origin = OriginConfig::default();
    let repair = RepairConfig::default();
    let objects = ObjectsConfig::default();
    let tier = DiskTierConfig::new("cache".into(), 0);
    BTreeMap::from([
        ("cache.size", "unset".to_owned()),
        ("cache.folder", "unset".to_owned()),
        ("cache.writes_per_day", format!("`{}`", tier.writes_per_day)),
        ("cache.stop_timeout", span(tier.stop_timeout)),
        ("cache.drain_timeout", span(quarry_daemon::config::DRAIN_TIMEOUT)),
        ("cache.memory_only", format!("`{:?}`", tier.memory_only)),
        ("journal.size", format!("`\"{}\"`", size(journal.capacity_bytes))),
        ("journal.scrub_rate", format!("`\"{}/s\"`", size(journal.scrub_bytes_per_second))),
        ("journal.staging", format!("`\"{}\"`", size(journal.staging_bytes))),
        ("journal.allow_volatile", "`false`".to_owned()),
        ("origin.folder", origin.folder.map_or_else(|| "unset".to_owned(), |folder| folder.display().to_string())),
        ("origin.cache", format!("`\"{}\"`", size(origin.cache_bytes))),
        ("origin.reads", format!("`{}`", origin.reads)),
        ("origin.uploads", format!("`{}`", origin.uploads)),
        ("metadata.budget", "unset".to_owned()),
        ("metadata.allow_volatile", "`false`".to_owned()),
        ("repair.holder_grace", span(repair.holder_grace)),
        ("repair.rate", format!("`\"{}/s\"`", size(repair.bytes_per_second))),
        ("repair.cache", format!("`{}`", repair.cache)),
        ("objects.unuploaded_share", format!("`{}`", objects.unuploaded_percent)),
        ("objects.request_ttl", span(objects.request_ttl)),
        ("objects.clock_margin", span(objects.clock_margin)),
        ("objects.allow_overwrites", format!("`{}`", objects.allow_overwrites)),
        ("encryption.master_key_file", "unset".to_owned()),
        ("encryption.master_key_command", "unset".to_owned()),
        ("reads.leader_lease", format!("`{}`", ReadsConfig::default().leader_lease)),
    ])
}

/// The source code that declares the sections.
struct Sources(String);

impl Sources {
    fn read() -> Self {
        let paths = ["tools", "wire/trust"].into_iter().flat_map(|folder| files(&root().join(folder), "rs"));
        Self(paths.map(|path| read(&path)).filter(|text| text.contains("deny_unknown_fields")).collect())
    }

    /// The code before the declaration of a struct, and its fields.
    fn split_at_struct(&self, name: &str) -> (&str, &str) {
        let parts = self.0.split_once(&format!("pub struct {name} {{"));
        let (before, after) = parts.unwrap_or_else(|| panic!("found no struct {name}"));
        (before, after.split_once("\n}").unwrap().0)
    }

    /// The doc comment and the type of a field.
    fn field(&self, owner: &str, name: &str) -> Option<(String, &str)> {
        let (before, after) = self.split_at_struct(owner).1.split_once(&format!("pub {name}: "))?;
        Some((last_doc_comment(before), after.split_once(',')?.0))
    }
}

/// The doc comment that ends `code`, on one line.
fn last_doc_comment(code: &str) -> String {
    let lines = code.trim_end().lines().rev().map(str::trim).filter(|line| !line.starts_with("#["));
    let mut lines: Vec<&str> = lines.map_while(|line| line.strip_prefix("///")).filter(|it| !it.is_empty()).collect();
    assert!(!lines.is_empty(), "a setting or a section has no doc comment");
    lines.reverse();
    lines.concat().trim().to_owned()
}

/// A daemon's loader, on a file that has only the required settings.
struct Loader<'a> {
    load: Load,
    path: &'a Path,
}

impl Loader<'_> {
    fn error(&self, assignment: &str) -> Option<ConfigError> {
        let mut flags = Overrides::default();
        flags.set(assignment).unwrap();
        (self.load)(self.path, &flags).err()
    }

    /// The keys that the loader accepts after `prefix`.
    fn keys(&self, prefix: &str) -> Vec<String> {
        match self.error(&format!("{prefix}unknown.key=1")) {
            Some(ConfigError::UnknownKey { known, .. }) => known,
            other => panic!("{prefix}: {other:?}"),
        }
    }

    /// The valid values of a setting, or nothing if it has no range.
    fn range(&self, setting: &str) -> String {
        let errors = PROBES.iter().filter_map(|probe| self.error(&format!("{setting}={probe}")));
        // A type error names the type that it found, and a range error only the value.
        let names_type = |found: &str| ["unsigned int", "string", "sequence"].iter().any(|it| found.starts_with(it));
        let mut ranges = errors.filter_map(|error| match error {
            ConfigError::Value { key, expected, found, .. } if key == setting && !names_type(&found) => Some(expected),
            _ => None,
        });
        ranges.next().unwrap_or_default()
    }
}

/// The paragraphs of each section of the file `T`, whose struct is called `name`.
fn sections<T: ConfigFile>(name: &str, required: &str, load: Load) -> Vec<Vec<String>> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("config.toml");
    fs::write(&path, required).unwrap();
    let loader = Loader { load, path: &path };
    let defaults = Value::try_from(toml::from_str::<T>(required).unwrap()).unwrap();
    let required: Table = required.parse().unwrap();
    let sources = Sources::read();

    let mut sections = Vec::new();
    for section in loader.keys("").into_iter().filter(|key| key != "version") {
        let is_separate = defaults.get(&section).is_none();
        let (_, owner) = sources.field(name, &section).unwrap();
        let mut rows = Vec::new();
        for key in loader.keys(&format!("{section}.")) {
            let setting = format!("{section}.{key}");
            let default = if required.get(&section).is_some_and(|it| it.get(&key).is_some()) {
                "required".to_owned()
            } else if is_separate {
                daemon_defaults().remove(&*setting).unwrap_or_else(|| panic!("add {setting} to daemon_defaults"))
            } else {
                defaults[&section].get(&key).map_or_else(|| "unset".to_owned(), |value| format!("`{value}`"))
            };
            let (meaning, _) = sources.field(owner, &key).unwrap_or_else(|| panic!("{owner} has no field {key}"));
            rows.push(row(&[&format!("`{setting}`"), &default, &loader.range(&setting), &meaning]));
        }
        let introduction = last_doc_comment(sources.split_at_struct(owner).0);
        let table = table(&["setting", "default", "range", "meaning"], &rows);
        sections.push(vec![format!("### [{section}]"), introduction, table]);
    }
    sections
}

#[test]
fn the_page_of_settings_is_current() {
    let meta = sections::<MetaFile>("MetaFile", NODE, load_meta);
    let data = sections::<DataNodeFile>("DataNodeFile", &format!("{NODE}{MEMORY}"), load_data_node);
    let (common, meta): (Vec<_>, Vec<_>) = meta.into_iter().partition(|section| data.contains(section));
    let data: Vec<_> = data.into_iter().filter(|section| !common.contains(section)).collect();
    let mut page = vec![INTRODUCTION.to_owned()];
    for (heading, sections) in [("Every node", common), ("Meta nodes", meta), ("Data nodes", data)] {
        page.push(format!("## {heading}"));
        page.extend(sections.concat());
    }
    assert_current("configuration.md", &page);
}
