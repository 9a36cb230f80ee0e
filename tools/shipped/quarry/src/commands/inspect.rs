//! `quarry inspect journal`: verifies and describes the journal of a stopped data node. It changes no file.
//!
//! A *checkpoint* here is the journal's saved index of pages, after which replay starts. A report is *blind* if the
//! journal is encrypted and no master key was given, so that the pages' keys are unknown.

use clap::Subcommand;
use quarry_datanode::{
    inspect_keys,
    journal::{self, PageReport, Report},
};
use quarry_encryption::KeyStore;
use quarry_keys::master_key::MasterKeyArgs;
use quarry_tools_common::{
    exit::{Code, Failure, Format},
    key_form::KeyForm,
    machine::size,
    output::{plural, table},
    stdout::line,
};
use quarry_wire::page::Page;
use serde_json::{Value, json};
use std::{
    fs,
    path::{Path, PathBuf},
};

#[derive(Subcommand, Debug)]
pub(crate) enum InspectCommand {
    /// Verify every page in the journal of a stopped data node; exits with code 1 if it is damaged.
    Journal {
        /// The node's data folder, or the journal folder in it.
        dir: PathBuf,
        /// Also list the pages.
        #[arg(long)]
        pages: bool,
        #[command(flatten)]
        form: KeyForm,
        #[command(flatten)]
        master_key: MasterKeyArgs,
        /// Decrypt the evidence of damage into this folder; needs the master key.
        #[arg(long, value_name = "DIR")]
        evidence_to: Option<PathBuf>,
    },
}

pub(crate) fn run(command: InspectCommand, format: Format) -> Result<(), Failure> {
    let InspectCommand::Journal { dir, pages, form, master_key, evidence_to } = command;
    fs::read_dir(&dir).map_err(|error| Failure::of_file(&dir, &error))?;
    let keys = master_key.source().map(|source| inspect_keys(&dir, source)).transpose().map_err(Failure::error)?;
    if let Some(target) = evidence_to {
        let missing = || Failure::usage("--evidence-to needs --master-key-file or --master-key-command");
        copy_evidence(&dir, keys.as_ref().ok_or_else(missing)?, &target)?;
    }
    let report = journal::inspect_with(&dir, keys.as_ref())
        .map_err(|error| Failure::error(format!("{}: {error}", dir.display())))?;
    let is_damaged = !report.damage.is_empty() || report.pages.iter().any(|it| it.damaged);
    if report.segments.is_empty() && report.checkpoint.is_none() && report.spare_files == 0 && !is_damaged {
        let hint = "name the node.data_dir of a data node; its journal appears with its first durable value";
        return Err(Failure::new(Code::NotFound, format!("there is no journal in {}", dir.display())).hint(hint));
    }
    let listed = report.pages.iter().filter(|it| pages || it.damaged);
    match format {
        Format::Json => line(as_json(&report, listed.map(|it| page_json(it, &form, report.is_blind)).collect()))?,
        Format::Text => {
            line(as_text(&report))?;
            for page in listed {
                line(page_text(page, &form))?;
            }
        }
    }
    if is_damaged {
        let hint = "if the node is running, stop it and repeat the check; otherwise test the disk, then start the node: repair replaces damaged pages that have another copy";
        return Err(Failure::error(format!("the journal in {} is damaged", dir.display())).hint(hint));
    }
    Ok(())
}

fn copy_evidence(dir: &Path, keys: &KeyStore, target: &Path) -> Result<(), Failure> {
    quarry_crashsafe::create_dir_all(target).map_err(|error| Failure::of_file(target, &error))?;
    for (file, bytes) in journal::read_evidence(dir, keys).map_err(Failure::error)? {
        let path = target.join(file);
        quarry_crashsafe::create(&path, 0o600, bytes).map_err(|error| Failure::of_file(&path, &error))?;
    }
    Ok(())
}

fn as_json(report: &Report, pages: Vec<Value>) -> Value {
    json!({
        "page_count": report.pages.len(),
        "live_bytes": report.live_bytes,
        "dead_bytes": report.dead_bytes,
        "segments": report.segments,
        "spare_files": report.spare_files,
        "checkpoint": report.checkpoint,
        "torn_tail": report.torn_tail,
        "damage": report.damage,
        "keys_hidden": report.is_blind,
        "pages": Value::Array(pages),
    })
}

fn page_json(report: &PageReport, form: &KeyForm, is_blind: bool) -> Value {
    let Page { name, content } = &report.page;
    let fields = json!({
        "namespace_id": name.namespace.0,
        "version": name.version.to_string(),
        "number": name.number,
        "grant": name.grant.to_string(),
        "slot": name.slot.0,
        "bytes": content.payload_bytes,
        "crc32c": if is_blind { None } else { Some(format!("{:08x}", content.payload_crc)) },
        "file": report.file,
        "offset": report.offset,
        "payload_offset": report.payload_offset,
        "damaged": report.damaged,
    });
    if is_blind { fields } else { form.json(&name.key, fields) }
}

fn as_text(report: &Report) -> String {
    let mut segments = table(&["segment", "size", "live", "dead", "pages"]);
    for it in &report.segments {
        segments.add_row([
            it.file.clone(),
            size(it.file_bytes),
            size(it.live_bytes),
            size(it.dead_bytes),
            it.pages.to_string(),
        ]);
    }
    let totals = format!(
        "{}, {} live, {} dead, {}",
        plural(report.pages.len(), "page"),
        size(report.live_bytes),
        size(report.dead_bytes),
        plural(report.spare_files, "spare file")
    );
    let checkpoint = match &report.checkpoint {
        Some(it) => format!("checkpoint: {}; replay starts at {}:{}", plural(it.pages, "page"), it.file, it.offset),
        None => "checkpoint: none; replay reads all segments".to_owned(),
    };
    let mut lines = vec![segments.to_string(), totals, checkpoint];
    if report.is_blind {
        lines.push(
            "encrypted: verified by checksums; give the master key to authenticate it and to see keys".to_owned(),
        );
    }
    lines.extend(report.torn_tail.iter().map(|it| format!("torn tail, expected after a crash: {it}")));
    lines.extend(report.damage.iter().map(|it| format!("damage: {it}")));
    lines.join("\n")
}

/// Formats a page as one line. The key comes last, because it may contain spaces.
fn page_text(report: &PageReport, form: &KeyForm) -> String {
    let PageReport { page: Page { name, content }, file, offset, damaged, .. } = report;
    let state = if *damaged { "damaged" } else { "intact" };
    let bytes = content.payload_bytes;
    let key = form.text(&name.key);
    format!("{state:<7}  {file}:{offset:<10} {bytes:>10}  {}  {}  {key}", name.version, name.namespace)
}
