//! Runs `quarry sync`. It lists both folders and copies the entries that differ. With `--delete` it then deletes the
//! *surplus*, the entries that only the destination has, unless a copy has failed.
//!
//! A surplus file may be *in the way* of a new folder of the same name, or the reverse. It is deleted after all other
//! copies, and before the copy that it blocks.

use super::{
    consent,
    exclude::Excludes,
    plan::{Plan, clashing, plan},
};
use crate::{
    cli::SyncArgs,
    commands::{
        objects::{
            copy::{Entry, Namespaces, check, count_keys, files_in, objects_in, open_all, row, target, transfers},
            delete::{DELETES_MAX, Deleter},
            location::{Location, path_of},
            markers::{Markers, Place, Removal},
            metadata::Row,
            output::prepare,
            printable,
            transfer::{Blocked, Copied, Job, ORIGIN_TIMEOUT, Rotation, SyncWait},
            watches::{Watches, replaceable, upload_wait},
        },
        values::{
            close,
            destination::{remove_abandoned, remove_empty_folders},
            progress::Progress,
            tally::{Tally, error_field},
        },
    },
};
use futures::{StreamExt as _, stream};
use quarry_client::{Client, ObjectKey, Objects, rules::ObjectLocation};
use quarry_tools_common::{
    exit::{Code, Failure, Format},
    stdout::line,
};
use serde_json::json;
use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    fs,
    io::ErrorKind,
    mem::take,
    path::PathBuf,
    slice,
};

pub(crate) async fn sync(args: SyncArgs, format: Format) -> Result<(), Failure> {
    let locations = [folder(&args.source)?, folder(&args.destination)?];
    let [source, destination] = &locations;
    check(&args.transfer, slice::from_ref(source), destination)?;
    let excludes = Excludes::parse(&args.exclude)?;
    let (client, namespaces) = open_all(&args.transfer, &locations).await?;
    let run = SyncCommand { args: &args, client: &client, namespaces: &namespaces, destination, format };
    let result = Box::pin(run.sync(source, &excludes)).await;
    close(client).await;
    result
}

/// Parses an argument that names a folder, however it is spelled.
fn folder(argument: &std::ffi::OsStr) -> Result<Location, Failure> {
    match Location::parse(argument)? {
        Location::Remote { namespace, path, .. } => Ok(Location::Remote { namespace, path, end: "/" }),
        Location::Local(path) if path.is_dir() || !path.exists() => Ok(Location::Local(path)),
        _ => Err(Failure::usage(format!("{} is not a folder", argument.display())).hint("quarry cp copies one file")),
    }
}

struct SyncCommand<'a> {
    args: &'a SyncArgs,
    client: &'a Client,
    namespaces: &'a Namespaces,
    destination: &'a Location,
    format: Format,
}

/// What only the destination has.
struct Surplus {
    entries: Vec<Entry>,
    removal: Removal,
    /// The indices of those that were in the way of a copy.
    deleted: RefCell<BTreeSet<usize>>,
}

impl Surplus {
    fn keys(&self) -> impl Iterator<Item = &ObjectKey> {
        self.entries.iter().filter_map(|entry| Some(&entry.stat.as_ref()?.key))
    }
}

impl SyncCommand<'_> {
    async fn sync(&self, source: &Location, excludes: &Excludes) -> Result<(), Failure> {
        let args = self.args;
        if let (Some(one), Some(other)) = (self.location(source), self.location(self.destination))
            && one.overlaps(&other)
        {
            return Err(Failure::usage(printable(&format!("the folders overlap: {one} and {other}"))));
        }
        // A mistyped source must not empty the destination.
        let Some(wanted) = self.list(source).await? else {
            return Err(Failure::new(Code::NotFound, format!("there is no folder {}", args.source.display())));
        };
        // Puts find existing objects themselves, and work while the origin is down.
        let needs_listing = args.delete || args.dry_run || matches!(self.destination, Location::Local(_));
        let present = if needs_listing { self.list(self.destination).await?.unwrap_or_default() } else { Vec::new() };
        let Plan { mut new, common, mut surplus, unlisted, leftovers } = plan(wanted, present, excludes, args.delete);

        let mut tally = Tally::default();
        for Entry { name, source, .. } in unlisted {
            self.report(&name, source.map(|_| Default::default()), &mut tally)?;
        }
        if !args.dry_run
            && let Location::Local(root) = self.destination
        {
            for Entry { name, relative, .. } in &leftovers {
                if let Err(error) = remove_abandoned(&root.join(path_of(relative))) {
                    self.report(name, Err(error.into()), &mut tally)?;
                }
            }
        }
        // Too many deletes do not stop the copies. The command deletes nothing, and fails at the end.
        let allowed = consent::check_limit(args, surplus.len());
        if allowed.is_err() && !args.dry_run {
            surplus.clear();
        }
        if new.is_empty() && common.is_empty() && !surplus.is_empty() {
            consent::confirm_emptying(args, surplus.len(), self.format).await?;
        }
        let removal = self
            .plan_removal(&surplus)
            .await
            .map_err(|failure| failure.about(|why| format!("nothing is changed: {why}")))?;
        let surplus = Surplus { entries: surplus, removal, deleted: RefCell::default() };
        let new_count = new.len();
        new.extend(common);
        let watches = Box::pin(self.copy(new, new_count, &surplus, &mut tally)).await?;
        let result = Box::pin(self.delete_rest(&surplus, tally)).await;
        watches.warn_after_copy(self.format).await;
        result.and(allowed)
    }

    /// Deletes the surplus that was in the way of no copy, unless `tally` has a failure.
    async fn delete_rest(&self, surplus: &Surplus, mut tally: Tally) -> Result<(), Failure> {
        let deleted = surplus.deleted.take();
        let what = if deleted.is_empty() { "nothing" } else { "nothing more" };
        let stopped = |failure: Failure| failure.about(|why| format!("{what} is deleted: {why}"));
        if self.args.delete && tally.has_failures() {
            return tally.end().map_err(stopped);
        }
        if !self.args.dry_run && deleted.len() < surplus.entries.len() {
            self.await_uploads(surplus).await.map_err(stopped)?;
        }
        self.delete_all(surplus, |index| !deleted.contains(&index), &mut tally).await?;
        tally.end()
    }

    /// Waits until the origin has what replaces the surplus, so that the deletes do not leave it without a checkpoint.
    async fn await_uploads(&self, surplus: &Surplus) -> Result<(), Failure> {
        let Some(wait) = self.wait() else { return Ok(()) };
        wait.before_deletes(&Vec::from_iter(surplus.keys().map(ToString::to_string))).await
    }

    /// `None` unless the sync deletes in a namespace.
    fn wait(&self) -> Option<SyncWait> {
        let SyncArgs { delete, no_wait, .. } = *self.args;
        let (Location::Remote { namespace, path, .. }, true) = (self.destination, delete) else { return None };
        let uploads = upload_wait(&self.namespaces[namespace], ORIGIN_TIMEOUT, no_wait, self.format);
        let folder = if path.is_empty() { String::new() } else { format!("{path}/") };
        Some(SyncWait { uploads, folder, no_wait, format: self.format })
    }

    fn target_namespace(&self) -> Option<&Objects> {
        let Location::Remote { namespace, .. } = self.destination else { return None };
        Some(&self.namespaces[namespace])
    }

    fn location(&self, folder: &Location) -> Option<ObjectLocation> {
        let Location::Remote { namespace, path, .. } = folder else { return None };
        Some(self.namespaces[namespace].location_of_path(path))
    }

    /// `None` if the folder does not exist.
    async fn list(&self, folder: &Location) -> Result<Option<Vec<Entry>>, Failure> {
        match folder {
            Location::Remote { namespace, path, .. } => {
                let entries = objects_in(&self.namespaces[namespace], folder, path, self.args.cluster_only).await?;
                Ok(Some(entries).filter(|entries| !entries.is_empty()))
            }
            Location::Local(path) if path.metadata().is_err_and(|error| error.kind() == ErrorKind::NotFound) => {
                Ok(None)
            }
            Location::Local(path) => Ok(Some(files_in(path))),
            Location::Standard => Ok(None),
        }
    }

    /// Copies `entries`, of which the destination's listing lacks the first `new`. Returns the watches of the runs
    /// that the sync changes.
    async fn copy(
        &self,
        entries: Vec<Entry>,
        new: usize,
        surplus: &Surplus,
        tally: &mut Tally,
    ) -> Result<Watches, Failure> {
        let SyncArgs { dry_run, transfer, .. } = self.args;
        let obstacles = clashing(&surplus.entries, &entries);
        let folders = self.folders_in_the_way(&entries[..new]);
        let blocked = clashing(&entries, &surplus.entries).into_iter().chain(folders.keys().copied()).collect();
        let mut jobs = Vec::new();
        let mut names = Vec::new();
        let mut places = Vec::new();
        for Entry { name, relative, source, stat } in entries {
            let (shown, target) = target(self.destination, &relative, self.namespaces);
            jobs.push(Job { name: printable(&name), plan: source.and_then(|source| Ok((source, target?))) });
            places.push(Place { target: shown.clone(), listed: stat, is_named: false });
            names.push((name, shown));
        }
        let mut transfers = transfers(transfer);
        transfers.hashes = true;
        transfers.expects_targets = true;
        let markers = Markers::find(&mut jobs, &places, self.format).await;
        drop(places);
        let mut watches = Watches::default();
        let mut progress = Progress::new(&transfer.watch, self.format, count_keys(&jobs));
        if *dry_run {
            transfers.dry_run = true;
            for (index, (job, name)) in take(&mut jobs).into_iter().zip(take(&mut names)).enumerate() {
                if index < new && job.plan.is_ok() {
                    line(self.would_copy(&name))?;
                    tally.record_success();
                    progress.add(0);
                } else {
                    jobs.push(job);
                    names.push(name);
                }
            }
        } else {
            transfers.markers = markers;
            transfers.markers.surplus = surplus.keys().cloned().collect();
            transfers.rotation =
                self.wait().map(|wait| Rotation::new(wait, &jobs, new, transfers.markers.surplus.clone()));
            if let Some(objects) = self.target_namespace() {
                watches = Watches::begin(replaceable(&jobs).chain(surplus.keys().map(|key| (objects, key)))).await;
            }
        }
        let has_failed = Cell::new(tally.has_failures() || jobs.iter().any(|job| job.plan.is_err()));
        let row = |index: usize, result: &Result<Copied, Failure>| {
            has_failed.set(has_failed.get() || result.is_err());
            match (result, self.format) {
                (Ok(Copied { already: false, .. }), _) if *dry_run => Some(self.would_copy(&names[index])),
                (Ok(Copied { already: false, .. }), Format::Text) => {
                    Some(printable(&format!("{}: copied", names[index].1)))
                }
                _ => row(&names[index], result, self.format, true),
            }
        };
        let clear = async {
            let cleared = match has_failed.get() {
                true => Err(Failure::new(Code::Conflict, "another copy has failed")),
                false => self.clear(surplus, obstacles, &folders).await,
            };
            cleared.map_err(|failure| failure.about(|why| format!("a file or folder stays in its way: {why}")))
        };
        let blocked = if *dry_run { None } else { Some(Blocked { jobs: blocked, clear: Box::pin(clear) }) };
        transfers.copy_all(self.client, jobs, blocked, progress, tally, row).await?;
        Ok(watches)
    }

    /// With `--delete`: the local folders in the place of `new` files, by index. No listing shows the empty ones.
    fn folders_in_the_way(&self, new: &[Entry]) -> BTreeMap<usize, PathBuf> {
        let (Location::Local(root), true) = (self.destination, self.args.delete) else { return BTreeMap::new() };
        let paths = new.iter().enumerate().filter(|(_, entry)| entry.source.is_ok());
        let paths =
            paths.filter_map(|(index, entry)| Some((index, prepare(root, path_of(&entry.relative), true).ok()?)));
        paths.filter(|(_, path)| path.is_dir()).collect()
    }

    /// Deletes the `obstacles` among the surplus, and then the empty `folders`.
    async fn clear(
        &self,
        surplus: &Surplus,
        obstacles: Vec<usize>,
        folders: &BTreeMap<usize, PathBuf>,
    ) -> Result<(), Failure> {
        self.await_uploads(surplus).await?;
        let obstacles: BTreeSet<usize> = surplus.removal.plan.with_markers(obstacles).into_iter().collect();
        surplus.deleted.replace(obstacles.clone());
        let mut tally = Tally::default();
        self.delete_all(surplus, |index| obstacles.contains(&index), &mut tally).await?;
        for folder in folders.values() {
            // The copy reports a folder that stays, because it has an excluded file.
            let _ = remove_empty_folders(folder);
        }
        tally.end()
    }

    async fn plan_removal(&self, surplus: &[Entry]) -> Result<Removal, Failure> {
        let path = |entry: &Entry| entry.stat.as_ref().map_or_else(|| entry.name.clone(), |stat| stat.key.to_string());
        let listed = |index: usize| match self.destination {
            Location::Remote { namespace, .. } => Some((&self.namespaces[namespace], surplus[index].stat.as_ref()?)),
            _ => None,
        };
        Removal::plan(surplus.iter().map(path).collect(), listed).await
    }

    /// Deletes the entries of `surplus` whose indices are `chosen`.
    async fn delete_all(
        &self,
        surplus: &Surplus,
        chosen: impl Fn(usize) -> bool,
        tally: &mut Tally,
    ) -> Result<(), Failure> {
        let Surplus { entries, removal, .. } = surplus;
        let delete = async |index: usize| {
            let entry = &entries[index];
            (entry, removal.run(index, self.delete(entry), |row| self.deleter().left(row)).await)
        };
        let order = removal.order().into_iter().filter(|index| chosen(*index));
        let mut rows = stream::iter(order).map(&delete).buffered(DELETES_MAX);
        while let Some((entry, row)) = rows.next().await {
            self.report(&entry.name, row, tally)?;
        }
        Ok(())
    }

    const fn deleter(&self) -> Deleter {
        Deleter { dry_run: self.args.dry_run, include_origin_only: self.args.include_origin_only, cluster_only: false }
    }

    fn would_copy(&self, (source, destination): &(String, String)) -> String {
        match self.format {
            Format::Json => json!({ "source": source, "destination": destination, "would_copy": true }).to_string(),
            Format::Text => printable(&format!("{destination}: would be copied")),
        }
    }

    async fn delete(&self, entry: &Entry) -> Row {
        match (self.destination, &entry.stat) {
            (Location::Remote { namespace, .. }, Some(stat)) => {
                self.deleter().delete_found(&self.namespaces[namespace], stat).await
            }
            _ if self.args.dry_run => Ok((json!({ "deletion": "dry_run" }), "would be deleted".to_owned())),
            (Location::Local(root), _) => {
                let relative = path_of(&entry.relative);
                fs::remove_file(root.join(relative))?;
                let mut folders = relative.ancestors().skip(1).filter(|folder| !folder.as_os_str().is_empty());
                // The first folder that is not empty ends this.
                let _ = folders.try_for_each(|folder| fs::remove_dir(root.join(folder)));
                Ok((json!({ "deletion": "done" }), "deleted".to_owned()))
            }
            _ => unreachable!("a listed object has its stat"),
        }
    }

    /// Prints and counts the result for a file or object of the destination.
    fn report(&self, name: &str, row: Row, tally: &mut Tally) -> Result<(), Failure> {
        let (mut fields, text) = row.clone().unwrap_or_else(|failure| (error_field(&failure), failure.to_string()));
        fields["destination"] = name.into();
        tally.record(printable(name), row.map(drop));
        Ok(line(match self.format {
            Format::Json => fields.to_string(),
            Format::Text => printable(&format!("{name}: {text}")),
        })?)
    }
}
