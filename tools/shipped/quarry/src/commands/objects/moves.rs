//! `mv`: copies like `cp`, and then deletes each source whose copy is safe and which has not changed meanwhile.
//!
//! A local copy is safe once it is synced. For an object, the client's `secure_copy` decides: if an origin has the
//! source, an origin must have the copy too. A marker is deleted before its *parts*, the objects that it names.

use crate::{
    cli::{CopyArgs, MoveArgs},
    commands::{
        objects::{
            clash_failure,
            copy::{Namespaces, Plan, plan, row, transfers},
            delete::Deleter,
            input::Source,
            location::Location,
            markers::{Left, Removal},
            metadata::CALLS_MAX,
            printable,
            transfer::{Copied, Job, ORIGIN_TIMEOUT, Target},
            warn,
            watches::{Watches, replaceable},
        },
        values::{
            close,
            destination::{folder_of, remove_empty_folders},
            tally::Tally,
        },
    },
};
use futures::{FutureExt as _, StreamExt as _, stream};
use quarry_client::{
    ObjectError, ObjectKey, ObjectStat, Objects, OriginFailureKind, OriginKind,
    rules::{ObjectLocation, check_overlap, secure_copy},
};
use quarry_tools_common::{
    exit::{Code, Failure, Format},
    stdout::line,
};
use quarry_wire::limits::KEY_BYTES_MAX;
use std::{
    cell::OnceCell,
    collections::BTreeMap,
    fs::{self, File, Metadata},
    io::{self, ErrorKind},
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    time::Duration,
};
use tokio::{task::spawn_blocking, time::sleep};

/// The time until a wait for uploads is announced, and between its checks of the origin.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const OUTAGE_HINT: &str = "repeat the command once the origin answers; --wait-origin waits through an outage";

/// The source or the target of a move.
enum End {
    /// With its metadata before the copy, if it existed.
    File(PathBuf, Option<Box<Metadata>>),
    Object(Objects, ObjectKey),
}

pub(crate) async fn mv(args: MoveArgs, format: Format) -> Result<(), Failure> {
    let MoveArgs { paths, recursive, no_target_directory, include_origin_only, transfer } = args;
    let locations = paths.iter().map(|path| Location::parse(path)).collect::<Result<Vec<_>, _>>()?;
    if locations.contains(&Location::Standard) {
        return Err(Failure::usage("mv takes no standard input or output").hint("quarry cp does"));
    }
    let args = CopyArgs { paths, recursive, cluster_only: false, no_target_directory, range: None, transfer };
    let Plan { client, namespaces, mut jobs, names, markers, progress, .. } = plan(&args, format).await?;
    let ends: Vec<Option<(End, End)>> = jobs.iter_mut().map(ends_of).collect();
    let sources = ends.iter().flatten().map(|(source, _)| source);
    let targets = ends.iter().flatten().map(|(_, target)| target);
    check_overlap(sources.clone().map(End::location), targets.map(End::location)).map_err(clash_failure)?;
    let source_watches = Watches::begin(sources.filter_map(End::object)).await;
    let target_watches = Watches::begin(replaceable(&jobs)).await;

    let removal = Removal::new(markers.plan.clone(), jobs.iter().map(|job| job.name.clone()).collect());
    let mut transfers = transfers(&args.transfer);
    transfers.is_move = true;
    transfers.markers = markers;
    let mut results = BTreeMap::new();
    let keep = |index, result: &Result<Copied, Failure>| {
        results.insert(index, result.clone());
        None
    };
    transfers.copy_all(&client, jobs, None, progress, &mut Tally::default(), keep).await?;

    let stays = |failure: Failure| failure.about(|why| format!("it is copied, but not deleted: {why}"));
    let destination = ends.iter().flatten().find_map(|(_, target)| target.object());
    let outage = Box::pin(watch_origin(destination, format)).shared();
    let ends = |index: usize| ends[index].as_ref().expect("a job that ran has its ends");
    let timeout = args.transfer.upload.origin_timeout.unwrap_or(ORIGIN_TIMEOUT);
    let first_warning = OnceCell::new();
    let secure = async |(index, result): (usize, Result<Copied, Failure>)| {
        let mut copied = result?;
        let secured = tokio::select! {
            biased;
            secured = secure(&ends(index).0, &ends(index).1, &mut copied, timeout) => secured,
            failure = outage.clone() => Err(failure),
        };
        if let Some(warning) = secured.map_err(stays)? {
            first_warning.get_or_init(|| warning);
        }
        Ok(copied)
    };
    let mut results: Vec<Result<Copied, Failure>> =
        stream::iter(results).map(&secure).buffered(CALLS_MAX).collect().await;
    // The source keeps a whole checkpoint unless all of its copy is safe.
    for index in removal.plan.copy_order(0..results.len()) {
        let mut parts = removal.plan.parts(index).iter();
        let failed = parts.find_map(|part| Some((&names[*part].0, results[*part].as_ref().err()?.code)));
        if results[index].is_ok()
            && let Some((part, code)) = failed
        {
            results[index] = Err(stays(Failure::new(code, printable(&format!("its file {part} stays")))));
        }
    }

    let deleter = Deleter { dry_run: false, include_origin_only, cluster_only: false };
    let finish = async |index: usize| {
        let copied = results[index].as_ref().map_err(Failure::clone);
        let remove = async {
            let copied = copied.clone()?;
            remove(&ends(index).0, copied, deleter).await
        };
        let removed = removal.run(index, remove, |left| *left.as_ref().unwrap_or(&Left::All)).await;
        (index, copied.clone().and_then(|copied| removed.map(|_| copied.clone()).map_err(stays)))
    };
    let mut finished = stream::iter(removal.order()).map(&finish).buffered(CALLS_MAX);
    let mut tally = Tally::default();
    while let Some((index, result)) = finished.next().await {
        row(&names[index], &result, format, names.len() > 1).map_or(Ok(()), line)?;
        tally.record(printable(&names[index].0), result.map(drop));
    }
    transfers.markers.remove_replaced_files().await;
    if let Some(warning) = first_warning.get() {
        warn(warning, format);
    }
    source_watches.warn_after_removal(format).await;
    target_watches.warn_after_copy(format).await;
    let mut result = tally.end();
    for source in locations.iter().rev().skip(1) {
        if recursive && result.is_ok() {
            result = remove_folders(source, &namespaces, format).await;
        }
    }
    close(client).await;
    result
}

/// Announces the wait for the uploads of the copies, and ends once their origin has not answered for the timeout. A slow
/// upload may take much longer. `target` is any of the copies, unless they are files.
async fn watch_origin(target: Option<(&Objects, &ObjectKey)>, format: Format) -> Failure {
    let Some((objects, key)) = target else { return std::future::pending().await };
    sleep(CHECK_INTERVAL).await;
    warn("waiting: the sources stay until the origin has their copies", format);
    loop {
        if let Err(ObjectError::Origin(failure)) = objects.list(key, None, 1).await
            && failure.kind == OriginFailureKind::Unavailable
        {
            return Failure::from(ObjectError::Origin(failure)).hint(OUTAGE_HINT);
        }
        sleep(CHECK_INTERVAL).await;
    }
}

/// Removes the folders that a move has emptied: local ones, or the objects by which S3 tools mark them.
async fn remove_folders(source: &Location, namespaces: &Namespaces, format: Format) -> Result<(), Failure> {
    match source {
        Location::Local(folder) if folder.is_dir() => {
            // `FOLDER/.` stays, and is empty.
            let stays = remove_empty_folders(folder).is_err();
            if stays && folder.read_dir().is_ok_and(|mut it| it.next().is_some()) {
                warn(&format!("{} is not empty after the move: it may have new files", folder.display()), format);
            }
        }
        Location::Remote { namespace, path, .. } if path.len() < KEY_BYTES_MAX => {
            let prefix = if path.is_empty() { String::new() } else { format!("{path}/") };
            namespaces[namespace].delete_folders(prefix).await?;
        }
        _ => {}
    }
    Ok(())
}

/// Returns the source and the target of a job, or `None` if it has failed already. Fails the job if either is not a
/// regular file or an object.
fn ends_of(job: &mut Job) -> Option<(End, End)> {
    let file = |path: PathBuf| End::File(path.clone(), path.metadata().ok().map(Box::new));
    let (source, target) = job.plan.as_ref().ok()?;
    let source = match source {
        Source::File(path) | Source::Started(path, _) => file(path.clone()),
        Source::Object(objects, key) => End::Object(objects.clone(), key.clone()),
    };
    let target = match target {
        Target::Object(objects, key) => End::Object(objects.clone(), key.clone()),
        Target::File(path) => file(path.clone()),
        Target::InFolder(root, relative) => file(root.join(relative)),
        Target::Stdout => unreachable!("mv refuses standard output"),
    };
    for end in [&source, &target] {
        if let End::File(path, Some(about)) = end
            && !about.is_file()
        {
            job.plan = Err(Failure::usage(printable(&format!("{} is not a regular file", path.display()))));
        }
    }
    Some((source, target))
}

impl End {
    fn location(&self) -> ObjectLocation {
        match self {
            Self::File(path, _) => ObjectLocation::of_file(path),
            Self::Object(objects, key) => objects.location(key),
        }
    }

    const fn object(&self) -> Option<(&Objects, &ObjectKey)> {
        match self {
            Self::File(..) => None,
            Self::Object(objects, key) => Some((objects, key)),
        }
    }
}

/// Waits until the copy is safe. Returns a warning if it will expire, unlike its source.
async fn secure(source: &End, target: &End, copied: &mut Copied, timeout: Duration) -> Result<Option<String>, Failure> {
    let same_file = || Failure::usage("the file is the object itself, in the origin's folder");
    match target {
        End::File(path, before) => {
            if let (End::Object(objects, _), Some(before)) = (source, before)
                && is_origins_file(objects, &copied.stat, before)
            {
                return Err(same_file());
            }
            let own = path.clone();
            let synced = spawn_blocking(move || sync_with_folders(&own)).await.map_err(Failure::error)?;
            synced.map_err(|error| Failure::of_file(path, &error))?;
            Ok(None)
        }
        End::Object(objects, _) => {
            let secured = secure_copy(copied.source.as_ref(), objects, copied.stat.clone(), timeout).await?;
            if secured.leaves_origin {
                return Err(ObjectError::NotUploaded { stat: Box::new(secured.stat) }.into());
            }
            let warning = secured.warning();
            copied.stat = secured.stat;
            match source {
                End::File(_, Some(before)) if is_origins_file(objects, &copied.stat, before) => Err(same_file()),
                _ => Ok(warning),
            }
        }
    }
}

/// Whether `file` is the very file in which a folder origin stores the object, so that deleting the source would delete
/// the copy. The ETag of such an object begins with its inode and time of modification.
fn is_origins_file(objects: &Objects, stat: &ObjectStat, file: &Metadata) -> bool {
    let start = format!("{:x}-{:x}.{:x}-", file.ino(), file.mtime(), file.mtime_nsec());
    objects.policy().origin.as_ref().is_some_and(|origin| origin.kind() == OriginKind::Folder)
        && stat.etag.as_ref().is_some_and(|etag| etag.starts_with(&start))
}

/// Makes a file and its name survive a power cut. Any folder above it may be new.
fn sync_with_folders(path: &Path) -> io::Result<()> {
    let path = path.canonicalize()?;
    let file = File::open(&path)?;
    file.sync_all()?;
    let device = file.metadata()?.dev();
    // The copy has created no folder that it cannot open, or that is on another device.
    let folders = folder_of(&path).ancestors().map_while(|folder| File::open(folder).ok());
    folders.take_while(|it| it.metadata().is_ok_and(|it| it.dev() == device)).try_for_each(|it| it.sync_all())
}

async fn remove(source: &End, copied: &Copied, deleter: Deleter) -> Result<Left, Failure> {
    match source {
        End::File(path, before) => {
            match path.metadata() {
                Ok(now) if before.as_ref().is_some_and(|before| is_unchanged(before, &now)) => {}
                Ok(_) => return Err(Failure::new(Code::Conflict, "it has changed meanwhile")),
                // The link leads to another source, which is moved by now.
                Err(error) if error.kind() == ErrorKind::NotFound && path.is_symlink() => {}
                Err(error) => return Err(Failure::of_file(path, &error)),
            }
            fs::remove_file(path).map(|()| Left::Nothing).map_err(|error| Failure::of_file(path, &error))
        }
        End::Object(objects, _) => {
            let read = copied.source.as_ref().expect("the copy of an object has its source");
            let row = deleter.delete_unchanged(objects, read).await?;
            Ok(deleter.left(&Ok(row)))
        }
    }
}

/// Whether a source file is still the one that was copied. A writer can restore the mtime, so the ctime is compared
/// too, unless the number of hard links has changed, which also moves the ctime.
fn is_unchanged(before: &Metadata, now: &Metadata) -> bool {
    let identity = |it: &Metadata| (it.dev(), it.ino(), it.len(), it.mtime(), it.mtime_nsec());
    let changed = |it: &Metadata| (it.ctime(), it.ctime_nsec());
    identity(before) == identity(now) && (changed(before) == changed(now) || before.nlink() != now.nlink())
}
