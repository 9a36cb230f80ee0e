//! `cp`: expands its sources and gives each file or object its target. `mv` and `sync` use the same steps.
//!
//! A *job* is the copy of one file or object. `Transfers` runs the jobs, and `Markers` orders them so that a marker
//! follows the objects that it names.

use crate::{
    cli::{CopyArgs, TransferArgs, UploadArgs},
    commands::{
        objects::{
            clash_failure,
            input::Source,
            listing::{Listing, left_out_failure},
            location::{Location, join, path_of, url},
            markers::{Markers, Place},
            parse_key, printable, stat_json,
            transfer::{Copied, Job, Target, Transfers},
            warn,
        },
        values::{
            DeadlineScope, connect,
            destination::is_temporary,
            progress::Progress,
            sources::walk,
            tally::{Tally, error_field},
        },
    },
};
use quarry_client::{Client, ObjectOptions, ObjectStat, Objects, UploadState, rules};
use quarry_tools_common::exit::{Failure, Format};
use std::{
    collections::{BTreeMap, BTreeSet},
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
};

const RECURSIVE_HINT: &str = "-r copies a folder, or all objects under a prefix";

/// One file or object of a source.
pub(super) struct Entry {
    pub(super) name: String,
    /// Its path in the source; empty if it is the source itself.
    pub(super) relative: Vec<u8>,
    pub(super) source: Result<Source, Failure>,
    /// What a listing says about the object.
    pub(super) stat: Option<ObjectStat>,
}

/// The open namespaces by name.
pub(super) type Namespaces = BTreeMap<String, Objects>;

/// The transfers of a `cp` or `mv`.
pub(super) struct Plan {
    pub(super) client: Client,
    pub(super) namespaces: Namespaces,
    pub(super) jobs: Vec<Job>,
    /// The source and the target of each job, as shown.
    pub(super) names: Vec<(String, String)>,
    pub(super) markers: Markers,
    pub(super) progress: Progress,
    /// Whether results are printed. They are not if standard output gets the bytes.
    has_rows: bool,
}

pub(crate) async fn cp(args: CopyArgs, format: Format) -> Result<(), Failure> {
    let Plan { client, jobs, names, markers, progress, has_rows, .. } = plan(&args, format).await?;
    let mut transfers = transfers(&args.transfer);
    transfers.range = args.range;
    transfers.markers = markers;
    let row =
        |index: usize, result: &_| if has_rows { row(&names[index], result, format, names.len() > 1) } else { None };
    transfers.run(client, jobs, progress, Tally::default(), row).await
}

pub(super) fn transfers(args: &TransferArgs) -> Transfers {
    let mut transfers = Transfers::with_put_options(args.copies, args.hold, &args.upload);
    transfers.skip_same = true;
    transfers
}

/// Checks the arguments, connects, and makes one job for each file or object of the sources. It copies nothing yet. A
/// source that cannot be read becomes a failed job, so that the others still run.
pub(super) async fn plan(args: &CopyArgs, format: Format) -> Result<Plan, Failure> {
    let locations = args.paths.iter().map(|path| Location::parse(path)).collect::<Result<Vec<_>, _>>()?;
    let (destination, sources) = locations.split_last().expect("the parser requires a path");
    // As with Unix `cp`, copying `a` to the folder `b` makes `b/a`. With `-T` (`no_target_directory`), `b` itself
    // becomes the copy.
    let into_folder = !args.no_target_directory && (sources.len() > 1 || destination.is_folder());
    check(&args.transfer, sources, destination)?;
    if sources.len() > 1 && (args.range.is_some() || args.no_target_directory) {
        return Err(Failure::usage("--range and -T take one source"));
    }
    if into_folder && sources.contains(&Location::Standard) {
        return Err(Failure::usage("standard input has no name: the destination must be a whole key"));
    }
    let (client, namespaces) = open_all(&args.transfer, &locations).await?;
    let mut jobs = Vec::new();
    let mut names = Vec::new();
    // For each job, what `Markers::find` needs to match the markers with their parts.
    let mut places = Vec::new();
    for source in sources {
        let above = if into_folder { source.name() } else { b"" };
        let mut entries = expand(source, args, &namespaces).await;
        if matches!(destination, Location::Local(_)) {
            refuse_file_named_like_folder(&mut entries);
        }
        if let Location::Local(root) = destination
            && sources.len() == 1
            && !above.is_empty()
            && has_earlier_copy(root, &entries)
        {
            warn_of_nesting(root, above, format);
        }
        for Entry { name, relative, source, stat } in entries {
            let (shown, target) = target(destination, &join(above, &relative), &namespaces);
            let plan = source.and_then(|source| Ok((source, target?)));
            jobs.push(Job { name: printable(&name), plan });
            let is_on_command_line = relative.is_empty();
            places.push(Place { target: shown.clone(), listed: stat, is_named: is_on_command_line });
            names.push((name, shown));
        }
    }
    check_clashes(&jobs).map_err(clash_failure)?;
    let is_whole = args.range.is_none();
    let mut markers = if is_whole { Markers::find(&mut jobs, &places, format).await } else { Markers::default() };
    markers.replaced_timeout = Some(args.transfer.connect.timeout);
    let mut progress = Progress::new(&args.transfer.watch, format, count_keys(&jobs));
    if matches!(destination, Location::Local(_)) && args.recursive && !into_folder && !args.no_target_directory {
        progress.rerun_hint = "run the same command with -T to finish, because the folder exists now";
    }
    Ok(Plan { client, namespaces, jobs, names, markers, progress, has_rows: *destination != Location::Standard })
}

/// Fails the object `m` beside `m/x`, because a disk cannot hold both.
fn refuse_file_named_like_folder(entries: &mut [Entry]) {
    if entries.iter().all(|entry| entry.relative.is_empty()) {
        return;
    }
    for entry in entries.iter_mut().filter(|entry| entry.relative.is_empty() && entry.source.is_ok()) {
        let failure = Failure::error("it is not copied, because a folder has the same name");
        entry.source = Err(failure.hint("copy it without -r; a slash after the source selects only the folder"));
    }
}

/// Counts the jobs that are about one file or object. The others only report a failed listing.
pub(super) fn count_keys(jobs: &[Job]) -> usize {
    jobs.iter().filter(|job| !job.plan.as_ref().is_err_and(Failure::is_of_listing)).count()
}

/// Whether `root` itself looks like a whole or partial copy of the folder that has `entries`.
fn has_earlier_copy(root: &Path, entries: &[Entry]) -> bool {
    let tops = entries.iter().filter_map(|entry| entry.relative.split(|byte| *byte == b'/').next());
    let tops: BTreeSet<&[u8]> = tops.filter(|top| !top.is_empty()).collect();
    let is_copied =
        |path: PathBuf| is_temporary(&path) || path.file_name().is_some_and(|it| tops.contains(it.as_bytes()));
    !tops.is_empty() && root.read_dir().is_ok_and(|found| found.flatten().map(|it| it.path()).any(is_copied))
}

fn warn_of_nesting(root: &Path, name: &[u8], format: Format) {
    let warning = format!(
        "{} seems to hold an earlier copy, and this one goes into {}; -T or quarry sync completes the earlier one",
        root.display(),
        root.join(path_of(name)).display()
    );
    warn(&warning, format);
}

/// Refuses a copy that would replace another one, or one of the sources, perhaps before that is read.
fn check_clashes(jobs: &[Job]) -> Result<(), rules::Clash> {
    let mut copies = Vec::new();
    let mut sources = Vec::new();
    let mut replaced = Vec::new();
    for job in jobs {
        let Ok((source, target)) = &job.plan else { continue };
        let Some(location) = target.location() else { continue };
        // Copying an object onto itself is no clash. The transfer finds the same bytes there, and counts it as copied.
        if let (Source::Object(from, key), Target::Object(to, _)) = (source, target)
            && from.location(key) != location
        {
            sources.push(from.location(key));
            if to.overwrites() {
                replaced.push(location.clone());
            }
        }
        copies.push((job.name.clone(), location));
    }
    rules::check_targets(copies)?;
    rules::check_overlap(sources, replaced)
}

/// Refuses the combinations that make no sense, before any connection.
pub(super) fn check(args: &TransferArgs, sources: &[Location], destination: &Location) -> Result<(), Failure> {
    let is_remote = |location: &Location| matches!(location, Location::Remote { .. });
    let has_put_options = args.copies.is_some() || args.hold.is_some() || args.upload != UploadArgs::default();
    let problem = if sources.is_empty() {
        "the destination is missing"
    } else if !is_remote(destination) && !sources.iter().all(is_remote) {
        "either all sources or the destination must be quarry://NAMESPACE/KEY"
    } else if has_put_options && !is_remote(destination) {
        "--copies, --ttl, --upload, --content-type, --if-absent, --if-version and --wait-origin need a destination in a namespace"
    } else {
        return Ok(());
    };
    Err(Failure::usage(problem))
}

/// Connects, and opens the namespaces of `locations`.
pub(super) async fn open_all(args: &TransferArgs, locations: &[Location]) -> Result<(Client, Namespaces), Failure> {
    let client = connect(&args.connect, DeadlineScope::Series).await?;
    let mut namespaces = Namespaces::new();
    for location in locations {
        if let Location::Remote { namespace, .. } = location
            && !namespaces.contains_key(namespace)
        {
            namespaces.insert(namespace.clone(), open(&client, namespace).await?);
        }
    }
    Ok((client, namespaces))
}

async fn open(client: &Client, namespace: &str) -> Result<Objects, Failure> {
    client.objects(namespace).await.map_err(|error| match error {
        quarry_client::ObjectError::NotObjects { .. } => Failure::from(error).hint("use put and get for values"),
        other => other.into(),
    })
}

/// Lists the files or objects that one source argument stands for. A failure becomes an entry too.
async fn expand(source: &Location, args: &CopyArgs, namespaces: &Namespaces) -> Vec<Entry> {
    let recursive = args.recursive;
    let (name, source) = match source {
        Location::Standard => ("-".to_owned(), Ok(Source::File("-".into()))),
        Location::Local(folder) if folder.is_dir() && recursive => return files_in(folder),
        Location::Local(path) => {
            let source = if path.is_dir() { Err(is_a_folder(path.display())) } else { Ok(Source::File(path.clone())) };
            (path.display().to_string(), source)
        }
        Location::Remote { namespace, path, .. } => {
            let objects = &namespaces[namespace];
            let name = url(namespace, path.as_bytes());
            let found =
                if recursive { objects_in(objects, source, path, args.cluster_only).await } else { Ok(Vec::new()) };
            let source = match found {
                Ok(entries) if !entries.is_empty() => return entries,
                Err(failure) => Err(failure),
                Ok(_) if !source.is_folder() => {
                    let objects = objects.with_options(ObjectOptions::new().cluster_only(args.cluster_only));
                    parse_key(path).map(|key| Source::Object(objects, key))
                }
                Ok(_) if recursive => {
                    Err(Failure::new(quarry_tools_common::exit::Code::NotFound, format!("{name} has no objects")))
                }
                Ok(_) => Err(is_a_folder(&name)),
            };
            (name, source)
        }
    };
    vec![Entry { name, relative: Vec::new(), source, stat: None }]
}

fn is_a_folder(name: impl std::fmt::Display) -> Failure {
    Failure::usage(format!("{name} is a folder")).hint(RECURSIVE_HINT)
}

/// The files under `folder`. Any other entry is a failure, so that exit code 0 means a complete copy.
pub(super) fn files_in(folder: &Path) -> Vec<Entry> {
    let mut found = Vec::new();
    walk(folder, b"", &mut found, &|_, why| Some(Failure::error(format!("it is {why}, and is not copied"))));
    let entry = |(relative, path): (Result<Vec<u8>, Failure>, PathBuf)| {
        let name = path.display().to_string();
        match relative {
            Ok(relative) => Entry { name, relative, source: Ok(Source::File(path)), stat: None },
            Err(failure) => {
                let relative = path.strip_prefix(folder).map(|it| it.as_os_str().as_bytes()).unwrap_or_default().into();
                Entry { name, relative, source: Err(failure), stat: None }
            }
        }
    };
    found.into_iter().map(entry).collect()
}

/// The objects under `folder`. A failed listing of the origin and each object that it leaves out are failures, so that
/// exit code 0 means a complete copy.
pub(super) async fn objects_in(
    objects: &Objects,
    source: &Location,
    folder: &str,
    cluster_only: bool,
) -> Result<Vec<Entry>, Failure> {
    let prefix = if folder.is_empty() { String::new() } else { format!("{folder}/") };
    let name = |key: &str| url(&objects.info().name, key.as_bytes());
    let relative = |key: &str| Vec::from(key.strip_prefix(&prefix).unwrap_or_default());
    let failed =
        |key: &str, failure| Entry { name: name(key), relative: relative(key), source: Err(failure), stat: None };
    let mut listing = Listing::new(objects, prefix.as_bytes(), None, cluster_only);
    let mut stats = Vec::new();
    let mut entries = Vec::new();
    while let Some(page) = listing.next(usize::MAX).await? {
        stats.extend(page.entries);
        entries.extend(page.left_out.iter().map(|it| failed(&it.name, left_out_failure(it))));
    }
    if let Some(failure) = &listing.origin_failure {
        // The first failure sets the exit code.
        entries.insert(0, failed(&prefix, failure.clone().of_listing()));
    }
    // The source `m` means both the objects under `m/` and an object `m`, which the listing omits. The source `m/`
    // means only the former, and `is_folder` tests for such a spelling. If the listing is complete and empty, `expand`
    // treats `m` as a single object, so it needs no `stat` here.
    let has_entries = !stats.is_empty() || !entries.is_empty();
    if has_entries && !source.is_folder() {
        match listing.objects.stat(folder).await {
            Ok(stat) => stats.extend(stat),
            Err(_) if listing.origin_failure.is_some() => {}
            Err(error) => entries.push(failed(folder, error.into())),
        }
    }
    for stat in stats {
        let key = stat.key.as_str();
        let name = name(key);
        let relative = relative(key);
        // The state is `None` if only the origin knows the object.
        let needs_origin = !stat.cached && matches!(stat.state, None | Some(UploadState::Uploaded));
        let source = match &listing.origin_failure {
            // The origin has just failed, and each attempt to read from it would take a whole timeout.
            Some(failure) if needs_origin => Err(failure.clone().about(|_| "only the origin has its bytes".to_owned())),
            _ => Ok(Source::Object(objects.clone(), stat.key.clone())),
        };
        entries.push(Entry { name, relative, source, stat: Some(stat) });
    }
    Ok(entries)
}

/// The target at `relative` in the destination, with its name.
pub(super) fn target(
    destination: &Location,
    relative: &[u8],
    namespaces: &Namespaces,
) -> (String, Result<Target, Failure>) {
    match destination {
        Location::Standard => ("-".to_owned(), Ok(Target::Stdout)),
        Location::Local(path) if relative.is_empty() => (path.display().to_string(), Ok(Target::File(path.clone()))),
        Location::Local(root) => {
            let relative = path_of(relative);
            (root.join(relative).display().to_string(), Ok(Target::InFolder(root.clone(), relative.to_owned())))
        }
        Location::Remote { namespace, path, .. } => {
            let key = join(path.as_bytes(), relative);
            (url(namespace, &key), parse_key(&key).map(|key| Target::Object(namespaces[namespace].clone(), key)))
        }
    }
}

/// Formats the result of one job, whose source and target are `names`. The text format shows only failures, and only
/// with `lists_failures`.
pub(super) fn row(
    names: &(String, String),
    result: &Result<Copied, Failure>,
    format: Format,
    lists_failures: bool,
) -> Option<String> {
    let mut row = match (result, format) {
        (Err(failure), Format::Text) if lists_failures => return Some(printable(&format!("{}: {failure}", names.0))),
        (_, Format::Text) => return None,
        (Err(failure), Format::Json) => error_field(failure),
        (Ok(Copied { stat, bytes, already, .. }), Format::Json) => {
            let mut row = stat_json(stat);
            (row["bytes"], row["already_there"]) = ((*bytes).into(), (*already).into());
            row
        }
    };
    (row["source"], row["destination"]) = (names.0.as_str().into(), names.1.as_str().into());
    Some(row.to_string())
}
