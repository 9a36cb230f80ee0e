//! Power-loss test: records a node's writes and syncs, builds disk images that a power cut could leave, and checks that
//! each image opens with all acknowledged data.
//!
//! In the disk model, synced data survives. Each page written later may survive in any of its versions, and a file may
//! shrink to its synced length. Directory changes persist in order, with any delay.
//!
//! `QUARRY_POWER_CUTS` is the number of simulated power cuts, `QUARRY_POWER_SEED` the seed.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use openraft::RaftLogReader;
use tokio::time::Instant;

use super::workload::{Model, Sizes, Step, TestRng, perform};
use crate::config::HostConfig;
use crate::ids::{GroupId, RaftNodeId};
use crate::store::Store;
use crate::store::log::GroupLog;

const GROUPS: u32 = 3;
/// Small entries maximize the database's write amplification.
const SIZES: Sizes = Sizes { entries: 40, bytes: 200 };
const STEPS_SEED: u64 = 11;
/// Steps after which the process is killed and started again.
const RESTARTS: [usize; 4] = [0, 250, 300, 550];
const PAGE: usize = 4096;

fn config(dir: &Path) -> HostConfig {
    HostConfig { log_cache_bytes: 8 << 20, ..HostConfig::new(RaftNodeId(1), dir) }
}

/// The steps in order, each with its group.
struct Steps {
    rng: TestRng,
    models: Vec<Model>,
}

impl Steps {
    fn new() -> Self {
        Self { rng: TestRng(STEPS_SEED), models: (0..GROUPS).map(|_| Model::default()).collect() }
    }

    fn next(&mut self) -> (usize, Step) {
        let group = usize::try_from(self.rng.below(GROUPS.into())).unwrap();
        let step = self.models[group].draw(&mut self.rng, SIZES);
        self.models[group].apply(&step);
        (group, step)
    }
}

/// Runs under `strace`, in a process of its own. Ends without closing anything.
#[tokio::test]
#[ignore = "started by the test below"]
async fn traced_child() {
    let Ok(dir) = std::env::var("QUARRY_POWER_DIR") else { return };
    let run: usize = std::env::var("QUARRY_POWER_RUN").unwrap().parse().unwrap();
    let dir = Path::new(&dir);
    let store = Arc::new(Store::open(&config(&dir.join("node"))).unwrap());
    let mut logs: Vec<_> = (0..GROUPS).map(|group| GroupLog::open(&store, GroupId(group)).unwrap()).collect();
    let mut acks = fs::File::create(dir.join("acks")).unwrap();
    let mut steps = Steps::new();
    for number in 0..RESTARTS[run + 1] {
        let (group, step) = steps.next();
        if number >= RESTARTS[run] {
            perform(&mut logs[group], step).await;
            // This write marks the step's acknowledgement in the trace.
            acks.write_all(&(number + 1).to_le_bytes()).unwrap();
        }
    }
    std::process::exit(0);
}

/// A system call that affects durability. `began` and `ended` are line numbers in the trace.
struct Call {
    began: usize,
    ended: usize,
    effect: Effect,
}

enum Effect {
    /// A file was created.
    Created(PathBuf, usize),
    Folder(PathBuf),
    Renamed(PathBuf, PathBuf),
    Removed(PathBuf),
    Written {
        file: usize,
        at: usize,
        bytes: Vec<u8>,
    },
    Cut {
        file: usize,
        length: usize,
    },
    Synced(usize),
    SyncedFolder(PathBuf),
    /// From here on each write to this file is synced when it returns.
    WritesSynced(usize),
    /// The number of steps acknowledged so far.
    Acknowledged(usize),
}

/// Parses the output of `strace -f -y -xx`.
#[derive(Default)]
struct Reader {
    calls: Vec<Call>,
    names: BTreeMap<PathBuf, usize>,
    /// Where the next plain `write` to each file goes.
    ends: Vec<usize>,
    line: usize,
}

fn unhex(text: &[u8]) -> Vec<u8> {
    let digit = |digit: u8| if digit <= b'9' { digit - b'0' } else { digit - b'a' + 10 };
    text.as_chunks::<4>().0.iter().map(|it| digit(it[2]) << 4 | digit(it[3])).collect()
}

/// The substrings between the delimiters, in order.
fn between(text: &[u8], open: u8, close: u8) -> Vec<&[u8]> {
    let mut found = Vec::new();
    let mut rest = text;
    while let Some(from) = rest.iter().position(|byte| *byte == open) {
        let Some(length) = rest[from + 1..].iter().position(|byte| *byte == close) else { break };
        found.push(&rest[from + 1..from + 1 + length]);
        rest = &rest[from + length + 2..];
    }
    found
}

fn path(hex: &[u8]) -> PathBuf {
    PathBuf::from(String::from_utf8(unhex(hex)).unwrap())
}

impl Reader {
    fn read(&mut self, trace: &[u8], dir: &Path) {
        let mut unfinished: BTreeMap<Vec<u8>, (usize, Vec<u8>)> = BTreeMap::new();
        for line in trace.split(|byte| *byte == b'\n') {
            self.line += 1;
            let Some(space) = line.iter().position(|byte| *byte == b' ') else { continue };
            let thread = &line[..space];
            let text = line[space..].trim_ascii_start();
            if let Some(begun) = text.strip_suffix(b" <unfinished ...>") {
                unfinished.insert(thread.to_vec(), (self.line, begun.to_vec()));
            } else if text.starts_with(b"<... ") {
                let Some((began, mut whole)) = unfinished.remove(thread) else { continue };
                let at = text.windows(8).position(|it| it == b"resumed>").unwrap();
                whole.extend_from_slice(&text[at + 8..]);
                self.call(began, &whole, dir);
            } else {
                self.call(self.line, text, dir);
            }
        }
        for (began, text) in unfinished.into_values() {
            self.call(began, &text, dir);
        }
    }

    fn call(&mut self, began: usize, text: &[u8], dir: &Path) {
        let Some(at) = text.iter().position(|byte| *byte == b'(') else { return };
        let name = std::str::from_utf8(&text[..at]).unwrap();
        let rest = &text[at + 1..];
        let failed = rest.windows(6).rev().take(200).any(|it| it == b") = -1");
        if failed && name != "ioctl" {
            return;
        }
        let texts = between(rest, b'"', b'"');
        let files = between(rest, b'<', b'>');
        let fd_path = |at: usize| Some(path(files.get(at)?)).filter(|path| path.starts_with(dir));
        let path_argument = |at: usize| Some(path(texts.get(at)?)).filter(|path| path.starts_with(dir));
        let number = |from_end: usize| -> usize {
            let end = rest.iter().rposition(|byte| *byte == b')').unwrap_or(rest.len());
            let number = rest[..end].rsplit(|byte| *byte == b',').nth(from_end).unwrap();
            std::str::from_utf8(number).unwrap().trim().parse().unwrap()
        };
        let effect = match name {
            "openat" => {
                // The opened path follows that of the `dirfd`.
                let [_, .., opened] = &files[..] else { return };
                let path = path(opened);
                if !path.starts_with(dir) || path.is_dir() {
                    return;
                }
                if let Some(file) = self.names.get(&path) {
                    self.ends[*file] = 0;
                    if !rest.windows(7).any(|it| it == b"O_TRUNC") {
                        return;
                    }
                    Effect::Cut { file: *file, length: 0 }
                } else {
                    self.names.insert(path.clone(), self.ends.len());
                    self.ends.push(0);
                    Effect::Created(path, self.ends.len() - 1)
                }
            }
            "mkdir" => match path_argument(0) {
                Some(path) => Effect::Folder(path),
                None => return,
            },
            "rename" => match (path_argument(0), path_argument(1)) {
                (Some(from), Some(to)) => {
                    let file = self.names.remove(&from).unwrap();
                    self.names.insert(to.clone(), file);
                    Effect::Renamed(from, to)
                }
                _ => return,
            },
            "unlink" => match path_argument(0) {
                Some(path) => {
                    self.names.remove(&path);
                    Effect::Removed(path)
                }
                None => return,
            },
            "pwrite64" | "write" | "ftruncate" | "fdatasync" | "fsync" | "ioctl" => {
                let Some(path) = fd_path(0) else { return };
                if path.ends_with("acks") && name == "write" {
                    let number = unhex(texts[0]).try_into().unwrap();
                    self.calls.push(Call {
                        began,
                        ended: self.line,
                        effect: Effect::Acknowledged(usize::from_le_bytes(number)),
                    });
                    return;
                }
                match (name, self.names.get(&path).copied()) {
                    ("pwrite64", Some(file)) => Effect::Written { file, at: number(0), bytes: unhex(texts[0]) },
                    ("write", Some(file)) => {
                        let bytes = unhex(texts[0]);
                        self.ends[file] += bytes.len();
                        Effect::Written { file, at: self.ends[file] - bytes.len(), bytes }
                    }
                    ("ftruncate", Some(file)) => Effect::Cut { file, length: number(0) },
                    ("fdatasync" | "fsync", Some(file)) => Effect::Synced(file),
                    ("fsync", None) => Effect::SyncedFolder(path),
                    ("ioctl", Some(file)) if rest.windows(10).any(|it| it == b"FS_SYNC_FL") => {
                        Effect::WritesSynced(file)
                    }
                    _ => return,
                }
            }
            _ => return,
        };
        self.calls.push(Call { began, ended: self.line, effect });
    }
}

/// How much unsynced data survives.
#[derive(Debug, Clone, Copy)]
enum Survival {
    /// Everything, as after a killed process.
    All,
    Nothing,
    /// Each page in one of its versions.
    Pages,
    /// Most pages in their last version.
    Most,
    /// Few pages.
    Few,
    /// Each write entirely or not at all.
    Writes,
}

impl Survival {
    fn draw(rng: &mut TestRng) -> Self {
        match rng.below(12) {
            0 => Self::All,
            1 => Self::Nothing,
            2..5 => Self::Pages,
            5..8 => Self::Most,
            8..10 => Self::Few,
            _ => Self::Writes,
        }
    }

    /// Draws whether a page, or a whole write, survives.
    fn survives(self, rng: &mut TestRng) -> bool {
        match self {
            Self::All => true,
            Self::Nothing => false,
            Self::Pages | Self::Writes => rng.below(2) == 0,
            Self::Most => rng.below(20) != 0,
            Self::Few => rng.below(10) == 0,
        }
    }
}

/// Builds a disk image for a power cut at this trace line.
fn build(calls: &[Call], line: usize, survival: Survival, rng: &mut TestRng, from: &Path, to: &Path) {
    // Per file: the line of its last sync, and the line from which its writes are synchronous.
    let mut synced: BTreeMap<usize, usize> = BTreeMap::new();
    let mut writes_synced: BTreeMap<usize, usize> = BTreeMap::new();
    let mut folders: BTreeMap<&Path, usize> = BTreeMap::new();
    for call in calls.iter().filter(|call| call.ended < line) {
        match &call.effect {
            Effect::Synced(file) => {
                let upto = synced.entry(*file).or_default();
                *upto = call.began.max(*upto);
            }
            Effect::SyncedFolder(path) => drop(folders.insert(path, call.began)),
            Effect::WritesSynced(file) => drop(writes_synced.entry(*file).or_insert(call.ended)),
            _ => {}
        }
    }
    let mut files: BTreeMap<usize, Vec<u8>> = BTreeMap::new();
    let mut names: Vec<&Call> = Vec::new();
    // Include calls that are still in progress.
    for call in calls.iter().filter(|call| call.began <= line) {
        let is_synced = |file: &usize| {
            synced.get(file).is_some_and(|upto| call.ended < *upto)
                || writes_synced.get(file).is_some_and(|since| *since < call.began && call.ended < line)
        };
        match &call.effect {
            Effect::Written { file, at, bytes } => {
                let content = files.entry(*file).or_default();
                let mut put = |at: usize, bytes: &[u8]| {
                    if content.len() < at + bytes.len() {
                        content.resize(at + bytes.len(), 0);
                    }
                    content[at..at + bytes.len()].copy_from_slice(bytes);
                };
                if is_synced(file) || matches!(survival, Survival::All) {
                    put(*at, bytes);
                } else if !matches!(survival, Survival::Writes) || survival.survives(rng) {
                    let mut done = 0;
                    while done < bytes.len() {
                        let end = bytes.len().min((at + done) / PAGE * PAGE + PAGE - at);
                        if matches!(survival, Survival::Writes) || survival.survives(rng) {
                            put(at + done, &bytes[done..end]);
                        }
                        done = end;
                    }
                }
            }
            Effect::Cut { file, length } if is_synced(file) || survival.survives(rng) => {
                files.entry(*file).or_default().resize(*length, 0);
            }
            Effect::Created(..) | Effect::Folder(_) | Effect::Renamed(..) | Effect::Removed(_) => names.push(call),
            _ => {}
        }
    }
    // Keep directory changes up to the last synced one, plus a random prefix of the rest.
    let is_kept = |call: &&Call| {
        let (Effect::Created(path, _) | Effect::Folder(path) | Effect::Renamed(_, path) | Effect::Removed(path)) =
            &call.effect
        else {
            return false;
        };
        folders.get(path.parent().unwrap()).is_some_and(|began| call.ended < *began)
    };
    let kept = names.iter().rposition(is_kept).map_or(0, |last| last + 1);
    let kept = match survival {
        Survival::All => names.len(),
        Survival::Nothing => kept,
        _ => kept + usize::try_from(rng.below((names.len() - kept + 1) as u64)).unwrap(),
    };
    let mut tree: BTreeMap<&Path, usize> = BTreeMap::new();
    let mut made = BTreeSet::new();
    for call in &names[..kept] {
        match &call.effect {
            Effect::Created(path, file) => drop(tree.insert(path, *file)),
            Effect::Folder(path) => drop(made.insert(path)),
            Effect::Renamed(from, to) => {
                let file = tree.remove(from.as_path()).unwrap();
                tree.insert(to, file);
            }
            Effect::Removed(path) => drop(tree.remove(path.as_path())),
            _ => {}
        }
    }
    let relocate = |path: &Path| to.join(path.strip_prefix(from).unwrap());
    fs::create_dir_all(to).unwrap();
    for folder in made {
        fs::create_dir_all(relocate(folder)).unwrap();
    }
    for (path, file) in tree.into_iter().filter(|(path, _)| !path.ends_with("acks")) {
        fs::write(relocate(path), files.get(&file).map_or(&[][..], Vec::as_slice)).unwrap();
    }
}

/// Opens the image and compares each group with its model.
async fn check(dir: &Path, before: &[Model], in_progress: &(usize, Step)) -> Result<(), String> {
    let store = Arc::new(Store::open(&config(dir)).map_err(|error| error.to_string())?);
    let mut errors = String::new();
    for (group, model) in before.iter().enumerate() {
        let step = if in_progress.0 == group { Some(&in_progress.1) } else { None };
        if let Err(why) = check_group(&store, GroupId(u32::try_from(group).unwrap()), model, step).await {
            write!(errors, "group {group}: {why}; ").unwrap();
        }
    }
    store.close();
    if errors.is_empty() { Ok(()) } else { Err(errors) }
}

async fn check_group(store: &Arc<Store>, group: GroupId, model: &Model, step: Option<&Step>) -> Result<(), String> {
    let mut log = GroupLog::open(store, group).map_err(|error| error.to_string())?;
    let (vote, purged, last) = log.summary();
    let found = log.try_get_log_entries(0..u64::MAX).await.map_err(|error| error.to_string())?;
    // The step in progress may be absent, complete, or (for an append) partial.
    let mut candidates = vec![model.clone()];
    match step {
        Some(Step::Append(entries)) => {
            for end in 1..=entries.len() {
                let mut more = model.clone();
                more.apply(&Step::Append(entries[..end].to_vec()));
                candidates.push(more);
            }
        }
        Some(step) => {
            let mut after = model.clone();
            after.apply(step);
            candidates.push(after);
        }
        None => {}
    }
    let fits = |model: &Model| {
        let unpurged =
            found.iter().filter(|entry| model.purged.is_none_or(|purged| entry.log_id.index() > purged.index()));
        vote == model.vote && purged <= model.purged && last == model.last() && unpurged.eq(model.entries.values())
    };
    if candidates.iter().any(fits) {
        return Ok(());
    }
    let span = found.first().map(|entry| entry.log_id.index())..found.last().map(|entry| entry.log_id.index());
    Err(format!(
        "vote {vote:?} expected {:?}, purged {purged:?} expected {:?}, last {last:?} expected {:?}, {} entries {span:?} expected {}",
        model.vote,
        model.purged,
        model.last(),
        found.len(),
        model.entries.len()
    ))
}

#[tokio::test]
async fn a_power_cut_at_any_moment_loses_nothing_that_was_acknowledged() {
    let number = |name: &str, usual: u64| std::env::var(name).map_or(usual, |text| text.parse().unwrap());
    let cuts = number("QUARRY_POWER_CUTS", 40);
    let seed = number("QUARRY_POWER_SEED", 5);
    let started = Instant::now();
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().canonicalize().unwrap();
    let mut reader = Reader::default();
    for run in 0..RESTARTS.len() - 1 {
        let trace = root.join("trace");
        let mut strace = Command::new("strace");
        strace.args(["-f", "-y", "-xx", "-s", "1000000", "-o"]).arg(&trace);
        strace.args(["-e", "trace=openat,mkdir,rename,unlink,pwrite64,write,ftruncate,fdatasync,fsync,ioctl"]);
        strace.arg(std::env::current_exe().unwrap());
        strace.args(["--exact", "store::tests::power::traced_child", "--ignored", "--nocapture"]);
        strace.env("QUARRY_POWER_DIR", &root).env("QUARRY_POWER_RUN", run.to_string());
        let output = strace.output().expect("strace is installed (tools/setup does it)");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        reader.read(&fs::read(&trace).unwrap(), &root);
        fs::remove_file(&trace).unwrap();
    }
    let calls = reader.calls;
    let lines = reader.line;
    let acks: Vec<(usize, usize)> = calls
        .iter()
        .filter_map(|call| match call.effect {
            Effect::Acknowledged(steps) => Some((call.ended, steps)),
            _ => None,
        })
        .collect();
    assert_eq!(acks.last().map(|(_, steps)| *steps), RESTARTS.last().copied(), "the trace is complete");
    let of_database: BTreeSet<usize> = calls
        .iter()
        .filter_map(|call| match &call.effect {
            Effect::Created(path, file) if path.ends_with("log/db") => Some(*file),
            _ => None,
        })
        .collect();
    let written = |by_database: bool| -> usize {
        let bytes = calls.iter().map(|call| match &call.effect {
            Effect::Written { file, bytes, .. } if of_database.contains(file) == by_database => bytes.len(),
            _ => 0,
        });
        bytes.sum()
    };
    let recorded = started.elapsed();

    // Prefer tmpfs, because each start syncs several times.
    let images = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
    let mut rng = TestRng(seed);
    let mut failed = Vec::new();
    for cut in 0..cuts {
        let line = usize::try_from(rng.below(lines as u64)).unwrap();
        let survival = Survival::draw(&mut rng);
        let acknowledged = acks.iter().take_while(|(at, _)| *at < line).last().map_or(0, |(_, steps)| *steps);
        let mut steps = Steps::new();
        for _ in 0..acknowledged {
            steps.next();
        }
        let before = steps.models.clone();
        let in_progress = steps.next();
        let image = images.path().join("image");
        build(&calls, line, survival, &mut rng, &root.join("node"), &image);
        let mut outcome = check(&image, &before, &in_progress).await;
        if outcome.is_ok() {
            // The first recovery may itself have damaged the data.
            outcome = check(&image, &before, &in_progress).await.map_err(|why| format!("started again: {why}"));
        }
        if let Err(why) = outcome {
            failed.push(format!("cut {cut} at line {line} of {lines}, {survival:?}, {acknowledged} steps: {why}"));
        }
        fs::remove_dir_all(&image).unwrap();
    }
    eprintln!(
        "{} calls, {} bytes by the database, {} by others, recorded in {recorded:.1?}; {cuts} cuts, seed {seed}, {:.1?} in all",
        calls.len(),
        written(true),
        written(false),
        started.elapsed()
    );
    assert!(failed.is_empty(), "{} of {cuts} cuts, seed {seed}:\n{}", failed.len(), failed.join("\n"));
}
