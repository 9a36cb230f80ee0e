//! `sync`: lists both folders, copies like `cp`, and deletes only if everything before has succeeded.

mod exclude;
mod plan;

use super::{
    super::{
        close,
        destination::remove_abandoned,
        progress::Progress,
        tally::{Tally, error_field},
    },
    copy::{Entry, Namespaces, check, count_keys, files_in, objects_in, open_all, row, target, transfers},
    delete::{DELETES_MAX, Deleter},
    location::{Location, address, path_of},
    metadata::Row,
    printable,
    transfer::{Copied, Job},
};
use crate::{
    cli::SyncArgs,
    exit::{Code, Failure, Format},
};
use exclude::Excludes;
use futures::{StreamExt as _, stream};
use plan::{Plan, plan};
use quarry::stdout::line;
use quarry_client::Client;
use serde_json::json;
use std::{fs, io::ErrorKind, slice};

pub(crate) async fn sync(args: SyncArgs, format: Format) -> Result<(), Failure> {
    let locations = [folder(&args.source)?, folder(&args.destination)?];
    let [source, destination] = &locations;
    check(&args.transfer, slice::from_ref(source), destination)?;
    let excludes = Excludes::parse(&args.exclude)?;
    let (client, namespaces) = open_all(&args.transfer, &locations).await?;
    let run = Run { args: &args, client: &client, namespaces: &namespaces, destination, format };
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

struct Run<'a> {
    args: &'a SyncArgs,
    client: &'a Client,
    namespaces: &'a Namespaces,
    destination: &'a Location,
    format: Format,
}

impl Run<'_> {
    async fn sync(&self, source: &Location, excludes: &Excludes) -> Result<(), Failure> {
        let args = self.args;
        if let (Some(one), Some(other)) = (self.address(source), self.address(self.destination))
            && (one.starts_with(&other) || other.starts_with(&one))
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
        let Plan { new, common, surplus, unlisted, leftovers } = plan(wanted, present, excludes, args.delete);

        let mut tally = Tally::default();
        for Entry { name, source, .. } in unlisted {
            self.report(&name, source.map(|_| Default::default()), &mut tally)?;
        }
        for Entry { name, relative, .. } in leftovers.iter().filter(|_| !args.dry_run) {
            if let Location::Local(root) = self.destination
                && let Err(error) = remove_abandoned(&root.join(path_of(relative)))
            {
                self.report(name, Err(error.into()), &mut tally)?;
            }
        }
        self.copy(new, common, &mut tally).await?;
        if args.delete && tally.has_failures() {
            return tally.end().map_err(|failure| failure.about(|why| format!("nothing is deleted: {why}")));
        }
        let delete = async |entry: &Entry| self.delete(entry).await;
        let mut rows = stream::iter(&surplus).zip(stream::iter(&surplus).map(&delete).buffered(DELETES_MAX));
        while let Some((entry, row)) = rows.next().await {
            self.report(&entry.name, row, &mut tally)?;
        }
        tally.end()
    }

    fn address(&self, folder: &Location) -> Option<String> {
        let Location::Remote { namespace, path, .. } = folder else { return None };
        Some(format!("{}/", address(&self.namespaces[namespace], path).trim_end_matches('/')))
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

    async fn copy(&self, new: Vec<Entry>, common: Vec<Entry>, tally: &mut Tally) -> Result<(), Failure> {
        let SyncArgs { dry_run, transfer, .. } = self.args;
        let mut jobs = Vec::new();
        let mut names = Vec::new();
        let entries = new.into_iter().map(|it| (it, true)).chain(common.into_iter().map(|it| (it, false)));
        for (Entry { name, relative, source, .. }, is_new) in entries {
            let (shown, target) = target(self.destination, &relative, self.namespaces);
            let plan = source.and_then(|source| Ok((source, target?)));
            if *dry_run && is_new && plan.is_ok() {
                line(self.would_copy(&(name, shown)))?;
                tally.record_success();
                continue;
            }
            jobs.push(Job { name: printable(&name), plan });
            names.push((name, shown));
        }
        let row = |index: usize, result: &Result<Copied, Failure>| match (result, self.format) {
            (Ok(Copied { already: false, .. }), _) if *dry_run => Some(self.would_copy(&names[index])),
            (Ok(Copied { already: false, .. }), Format::Text) => {
                Some(printable(&format!("{}: copied", names[index].1)))
            }
            _ => row(&names[index], result, self.format, usize::MAX),
        };
        let progress = Progress::new(&transfer.watch, self.format, count_keys(&jobs));
        let mut transfers = transfers(transfer);
        transfers.dry_run = *dry_run;
        transfers.copy_all(self.client, jobs, progress, tally, row).await
    }

    fn would_copy(&self, (source, destination): &(String, String)) -> String {
        match self.format {
            Format::Json => json!({ "source": source, "destination": destination, "would_copy": true }).to_string(),
            Format::Text => printable(&format!("{destination}: would be copied")),
        }
    }

    async fn delete(&self, entry: &Entry) -> Row {
        let SyncArgs { dry_run, include_origin_only, .. } = *self.args;
        match (self.destination, &entry.stat) {
            (Location::Remote { namespace, .. }, Some(stat)) => {
                Deleter { dry_run, include_origin_only, cluster_only: false }
                    .delete_found(&self.namespaces[namespace], stat)
                    .await
            }
            _ if dry_run => Ok((json!({ "deletion": "dry_run" }), "would be deleted".to_owned())),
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
