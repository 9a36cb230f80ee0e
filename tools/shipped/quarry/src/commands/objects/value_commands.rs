//! `put`, `get` and `cat` in a namespace of objects. Their rows are those of values, plus the fields of an object.

use crate::{
    cli::{GetArgs, PutArgs},
    commands::{
        objects::{
            input::{Source, Started},
            list_all,
            markers::{Markers, Place},
            parse_key, stat_json,
            transfer::{Copied, Job, Target, Transfers},
        },
        values::{
            progress::Progress,
            sources,
            sources::{name, row},
            tally::{Tally, error_field},
        },
    },
};
use quarry_client::{Client, Key, ObjectKey, ObjectOptions, Objects, Version};
use quarry_tools_common::exit::{Code, Failure, Format};
use std::{
    collections::BTreeMap,
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
};

/// Writes `sources`. `tally` has the failures so far. `started` has the pipes and devices that the command began to
/// read before it knew that the namespace holds objects.
pub(crate) async fn put(
    (client, objects): (Client, Objects),
    args: &PutArgs,
    sources: &[sources::Source],
    mut started: BTreeMap<PathBuf, Started>,
    tally: Tally,
    format: Format,
) -> Result<(), Failure> {
    if args.replace && !objects.overwrites() {
        let hint = "quarry namespace set NAME --overwrite lets puts replace them";
        return Err(Failure::usage(
            "--replace does not apply to this namespace's objects, which are never overwritten",
        )
        .hint(hint));
    }
    let single = args.key.is_some();
    let job = |source: &sources::Source| {
        let input = match started.remove(&source.file) {
            Some(started) => Source::Started(source.file.clone(), started),
            None => Source::File(source.file.clone()),
        };
        let key = source.key.clone().and_then(|key| parse_key(key.as_bytes()));
        Job { name: name(args, source), plan: key.map(|key| (input, Target::Object(objects.clone(), key))) }
    };
    let mut jobs: Vec<Job> = sources.iter().map(job).collect();
    let row = |index: usize, result: &Result<Copied, Failure>| {
        let source = &sources[index];
        let version = |copied: &Copied| copied.stat.version.unwrap_or_default();
        match (result, format) {
            (Ok(copied), Format::Json) => {
                let mut about = stat_json(&copied.stat);
                if !single {
                    about["already_there"] = copied.already.into();
                }
                Some(row(args, source, about))
            }
            (Ok(copied), Format::Text) if single => Some(version(copied).to_string()),
            (Ok(copied), Format::Text) => Some(format!("{}  {}", version(copied), name(args, source))),
            (Err(_), _) if single => None,
            (Err(failure), Format::Json) => Some(row(args, source, error_field(failure))),
            (Err(failure), Format::Text) => Some(format!("{}: {failure}", name(args, source))),
        }
    };
    let mut transfers = Transfers::with_put_options(args.copies, args.hold, &args.upload);
    transfers.skip_same = !single;
    let after = named(&objects, args).await?;
    if !single && after.is_empty() {
        // An unreadable folder has no key, so it may hold a part of any marker.
        let place = |source: &sources::Source| {
            let target = source.key.as_ref().map(|key| String::from_utf8_lossy(key.as_bytes()).into_owned());
            Place { target: target.unwrap_or_default(), listed: None, is_named: source.is_named }
        };
        transfers.markers = Markers::find(&mut jobs, &sources.iter().map(place).collect::<Vec<_>>(), format).await;
    }
    transfers.markers.format = format;
    transfers.options = transfers.options.after(after);
    transfers.run(client, jobs, Progress::new(&args.watch, format, sources.len()), tally, row).await
}

/// The objects that `--after` and `--after-prefix` name, in their current versions.
async fn named(objects: &Objects, args: &PutArgs) -> Result<BTreeMap<ObjectKey, Version>, Failure> {
    let objects = objects.with_options(ObjectOptions::new().cluster_only(true));
    let absent = |what: String| Failure::new(Code::NotFound, format!("the cluster has no object {what} to name"));
    let mut found = Vec::new();
    if let Some(prefix) = &args.after_prefix {
        found = list_all(&objects, prefix.as_bytes()).await?;
        let own = args.key.as_ref().map(|key| args.form.read_all(std::slice::from_ref(key))).transpose()?;
        found.retain(|stat| own.iter().flatten().all(|own| own.as_bytes() != stat.key.as_ref()));
        if found.is_empty() {
            return Err(absent(format!("with the prefix {}", prefix.display())));
        }
    }
    for key in args.form.read_all(&args.after)? {
        found.push(objects.stat(key.as_bytes()).await?.ok_or_else(|| absent(args.form.text(&key)))?);
    }
    let mut named = BTreeMap::new();
    for stat in found {
        let version = stat.version.ok_or_else(|| absent(stat.key.to_string()))?;
        named.insert(stat.key, version);
    }
    Ok(named)
}

/// Reads `keys` into the file or folder `target`.
pub(crate) async fn get(
    (client, objects): (Client, Objects),
    args: &GetArgs,
    keys: &[Key],
    target: &Path,
    is_folder: bool,
    format: Format,
) -> Result<(), Failure> {
    let job = |key: &Key| {
        let plan = parse_key(key.as_bytes()).map(|key| {
            let target = match is_folder {
                true => Target::InFolder(target.to_owned(), key.as_str().into()),
                false => Target::File(target.to_owned()),
            };
            (Source::Object(objects.clone(), key), target)
        });
        Job { name: args.form.text(key), plan }
    };
    let row = |index: usize, result: &Result<Copied, Failure>| {
        let key = &keys[index];
        match (result, format) {
            (Ok(Copied { stat, .. }), Format::Json) => {
                let file = if is_folder { target.join(stat.key.as_str()) } else { target.to_owned() };
                let mut about = stat_json(stat);
                about["file"] = file.to_string_lossy().into();
                Some(args.form.json(key, about).to_string())
            }
            (Err(failure), Format::Json) => Some(args.form.json(key, error_field(failure)).to_string()),
            (Err(failure), Format::Text) if keys.len() > 1 => Some(format!("{}: {failure}", args.form.text(key))),
            (Ok(_) | Err(_), Format::Text) => None,
        }
    };
    let progress = Progress::new(&args.watch, format, keys.len());
    Transfers::default().run(client, keys.iter().map(job).collect(), progress, Tally::default(), row).await
}

/// Concatenates the objects on standard output.
pub(crate) async fn to_stdout(
    (client, objects): (Client, Objects),
    keys: &[Key],
    names: &[String],
    progress: Progress,
) -> Result<(), Failure> {
    let job = |(key, name): (&Key, &String)| {
        let plan = parse_key(key.as_bytes()).map(|key| (Source::Object(objects.clone(), key), Target::Stdout));
        Job { name: name.clone(), plan }
    };
    let jobs = keys.iter().zip(names).map(job).collect();
    Transfers::default().run(client, jobs, progress, Tally::default(), |_, _| None).await
}
