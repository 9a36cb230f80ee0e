//! Guards the deletes of a sync against a source that is not what the user thinks, such as a missing mount.

use crate::{
    cli::SyncArgs,
    commands::objects::{printable, warn},
};
use quarry_tools_common::{
    exit::{Failure, Format},
    output::plural,
    stderr,
};
use std::io::{self, IsTerminal as _};

/// Fails if `count` deletes are more than `--max-delete` allows.
pub(super) fn check_limit(args: &SyncArgs, count: usize) -> Result<(), Failure> {
    let Some(limit) = args.max_delete.filter(|limit| count > *limit) else { return Ok(()) };
    let message =
        format!("nothing is deleted: the source lacks {}, and --max-delete is {limit}", plural(count, "file"));
    Err(Failure::error(message).hint("check the source; --dry-run lists the files"))
}

/// Fails unless the user agrees that an empty source empties the destination, by `--yes` or on a terminal.
pub(super) async fn confirm_emptying(args: &SyncArgs, count: usize, format: Format) -> Result<(), Failure> {
    let SyncArgs { source, destination, yes, dry_run, .. } = args;
    let text = format!(
        "{} has nothing to copy, so --delete removes {} from {}",
        source.display(),
        plural(count, "file"),
        destination.display()
    );
    if *yes || *dry_run {
        warn(&text, format);
        return Ok(());
    }
    if !io::stdin().is_terminal() || !io::stderr().is_terminal() {
        let message = printable(&format!("nothing is deleted without --yes: {text}"));
        return Err(Failure::usage(message).hint("check the source: a disk that is not mounted looks empty"));
    }
    stderr::line(printable(&format!("{text}. Go on? [y/N]")));
    let answer = tokio::task::spawn_blocking(|| io::stdin().lines().next().transpose()).await;
    match answer.map_err(Failure::error)??.unwrap_or_default().trim().to_ascii_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(Failure::error("the answer is not yes; nothing was changed")),
    }
}
