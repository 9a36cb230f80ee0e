//! The rows of `ls quarry://NAMESPACE/PREFIX`: keys with their sizes and times, subfolders, and a total.

use crate::cli::ListArgs;
use quarry_client::Key;
use quarry_tools_common::{
    exit::{Failure, Format},
    output::plural,
    stdout,
};
use serde_json::json;
use std::time::SystemTime;

pub(crate) enum Row {
    Folder(Key),
    /// `row` is what `ls` prints without a URL.
    Key {
        key: Key,
        bytes: u64,
        modified: Option<SystemTime>,
        row: String,
    },
}

impl Row {
    fn name(&self) -> &[u8] {
        let (Self::Folder(key) | Self::Key { key, .. }) = self;
        key.as_bytes()
    }
}

/// Prints the pages of a listing and counts them. Without a URL it prints the rows unchanged, and no total.
pub(crate) struct Printer<'a> {
    args: &'a ListArgs,
    format: Format,
    /// The rows that `--limit` still allows.
    pub(crate) left: usize,
    keys: usize,
    folders: usize,
    bytes: u64,
}

impl<'a> Printer<'a> {
    pub(crate) fn new(args: &'a ListArgs, format: Format) -> Self {
        Self { args, format, left: args.limit.unwrap_or(usize::MAX), keys: 0, folders: 0, bytes: 0 }
    }

    pub(crate) const fn is_by_folder(&self) -> bool {
        self.args.is_url && !self.args.recursive
    }

    /// Prints one page in byte order. Returns `false` if the reader has closed the pipe.
    pub(crate) fn page(&mut self, mut rows: Vec<Row>) -> Result<bool, Failure> {
        rows.sort_by(|one, other| one.name().cmp(other.name()));
        rows.truncate(self.left);
        self.left -= rows.len();
        let text: String = rows.into_iter().map(|row| self.text(row) + "\n").collect();
        Ok(stdout::part(text.as_bytes())?)
    }

    fn text(&mut self, row: Row) -> String {
        let ListArgs { form, is_url, long, .. } = self.args;
        match row {
            Row::Folder(key) => {
                self.folders += 1;
                match self.format {
                    Format::Json => form.json(&key, json!({ "folder": true })).to_string(),
                    Format::Text => format!("{:>13}  {:20}  {}", "folder", "", form.text(&key)),
                }
            }
            Row::Key { bytes, modified, row, .. } => {
                self.keys += 1;
                self.bytes += bytes;
                if !is_url || *long || self.format != Format::Text {
                    return row;
                }
                let time =
                    modified.map_or_else(|| "-".to_owned(), |it| humantime::format_rfc3339_seconds(it).to_string());
                format!("{bytes:>13}  {time:20}  {row}")
            }
        }
    }

    /// Prints the total of a complete listing. It leaves out the contents of subfolders.
    pub(crate) fn total(&self) -> Result<(), Failure> {
        let Self { keys, folders, bytes, .. } = *self;
        if !self.args.is_url || self.left == 0 {
            return Ok(());
        }
        let beside = if folders > 0 { format!(", and {}", plural(folders, "folder")) } else { String::new() };
        Ok(stdout::line(match self.format {
            Format::Json => json!({ "total": { "keys": keys, "bytes": bytes, "folders": folders } }).to_string(),
            Format::Text => format!("{bytes:>13}  bytes in {}{beside}", plural(keys, "key")),
        })?)
    }
}
