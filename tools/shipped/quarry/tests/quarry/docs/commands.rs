//! Generates `commands.md` from the help texts of `quarry` and `raft-admin`.

use super::{anchor, assert_current, row, table};
use std::{path::Path, process::Command};

const INTRODUCTION: &str = "\
# Commands

[`quarry`](#quarry) runs nodes and accesses values. [`raft-admin`](#raft-admin) administers a cluster. The options of a
tool also apply to its commands, and those that several commands take are listed once, under
[shared options](#shared-options). [Command line](../use/command-line.md) has examples and explains keys, files and output.";

/// The options that the page prints once: a heading, a command that takes them, and their names.
const SHARED: &[(&str, &str, &str)] = &[
    (
        "Node options",
        "quarry meta",
        "--config --check-config --listen --advertise --admin-listen --data-dir --cluster --key --credentials --set",
    ),
    ("Client options", "quarry put", "--cluster --credentials --client-host --client-zone"),
    ("Client timeout", "quarry put", "--timeout"),
    ("Key options", "quarry put", "--namespace --key-hex"),
    (
        "Object options",
        "quarry put",
        "--upload --content-type --metadata --wait-origin --origin-timeout --if-absent --if-version",
    ),
    ("Copy options", "quarry cp", "--copies --ttl --timeout"),
    ("Progress options", "quarry put", "--no-progress --verbose"),
    ("Administrator options", "raft-admin status", "--cluster --credentials --timeout"),
    ("Master key options", "raft-admin recover", "--master-key-file --master-key-command"),
];

/// An indented line of a help text, such as an option or a subcommand.
#[derive(Clone, PartialEq)]
struct Item {
    name: String,
    description: String,
}

impl Item {
    fn meaning(&self) -> String {
        self.description.replace('<', "&lt;").replace("=]", "]")
    }

    fn row(&self) -> String {
        row(&[&format!("`{}`", self.name), &self.meaning()])
    }
}

/// A heading with its items.
struct Section {
    heading: String,
    items: Vec<Item>,
}

/// Runs `command -h`, where `command` is a tool and its subcommands.
fn help(command: &str) -> String {
    let mut words = command.split(' ');
    let tool = Path::new(env!("CARGO_BIN_EXE_quarry")).with_file_name(words.next().unwrap());
    // The help shows the values of variables.
    let output = Command::new(&tool).args(words).arg("-h").env_clear().output();
    let output = output.unwrap_or_else(|error| panic!("{}: {error}", tool.display()));
    assert!(output.status.success(), "{command}: {output:?}");
    crate::text(&output.stdout)
}

fn sections(help: &str) -> Vec<Section> {
    let mut sections: Vec<Section> = Vec::new();
    for line in help.lines().filter(|line| !line.trim().is_empty()) {
        if !line.starts_with(' ') {
            sections.push(Section { heading: line.to_owned(), items: Vec::new() });
            continue;
        }
        let items = &mut sections.last_mut().unwrap().items;
        let is_continuation = line.starts_with("       ");
        if is_continuation && let Some(Item { description, .. }) = items.last_mut() {
            *description = format!("{description} {}", line.trim()).trim().to_owned();
        } else {
            let (name, description) = line.trim().split_once("  ").unwrap_or_else(|| (line.trim(), ""));
            items.push(Item { name: name.to_owned(), description: description.trim().to_owned() });
        }
    }
    sections
}

/// Looks up the options of [`SHARED`] in the help texts.
fn shared_options() -> Vec<Section> {
    let mut groups = Vec::new();
    for &(heading, command, names) in SHARED {
        let offered: Vec<Item> = sections(&help(command)).into_iter().flat_map(|section| section.items).collect();
        let mut items = Vec::new();
        for name in names.split(' ') {
            let found = offered.iter().find(|item| item.name.split(' ').any(|word| word == name));
            items.push(found.unwrap_or_else(|| panic!("{command} has no option {name}")).clone());
        }
        groups.push(Section { heading: heading.to_owned(), items });
    }
    groups
}

/// Appends the paragraphs of `command` and its subcommands, without the options in `inherited` and `shared`.
fn describe(command: &str, inherited: &[Item], shared: &[Section], page: &mut Vec<String>) {
    let is_tool = !command.contains(' ');
    page.push(format!("{} {command}", if is_tool { "##" } else { "###" }));
    let sections = sections(&help(command));

    // The descriptions must match too, because `--timeout` and others differ between commands.
    let takes = |item: &Item| sections.iter().any(|section| section.items.contains(item));
    let mut shown = inherited.to_vec();
    let mut links = Vec::new();
    for Section { heading, items } in shared {
        if items.iter().all(takes) {
            shown.extend_from_slice(items);
            links.push(format!("[{}](#{})", heading.to_lowercase(), anchor(heading)));
        }
    }

    let mut subcommands = Vec::new();
    for Section { heading, items } in sections {
        if let Some(usage) = heading.strip_prefix("Usage: ") {
            page.push(format!("```text\n{usage}\n```"));
            if !links.is_empty() {
                page.push(format!("Shared: {}.", links.join(", ")));
            }
            continue;
        }
        // A sentence, or one that introduces an example.
        if items.iter().all(|item| item.description.is_empty()) && heading.contains(' ') {
            page.push(heading);
            page.extend(items.iter().map(|example| format!("```text\n{}\n```", example.name)));
            continue;
        }

        let mut rows = Vec::new();
        for item in items {
            if shown.contains(&item) || item.name == "help" || item.name == "-h, --help" {
                continue;
            }
            if heading == "Commands:" {
                let subcommand = format!("{command} {}", item.name);
                rows.push(row(&[&format!("[`{}`](#{})", item.name, anchor(&subcommand)), &item.meaning()]));
                subcommands.push(subcommand);
            } else {
                rows.push(item.row());
                shown.push(item);
            }
        }
        if !rows.is_empty() {
            page.push(table(&[&heading.trim_end_matches(':').to_lowercase(), "meaning"], &rows));
        }
    }

    for subcommand in subcommands {
        describe(&subcommand, &shown, shared, page);
    }
}

#[test]
fn the_page_of_commands_is_current() {
    let shared = shared_options();
    let mut page = vec![INTRODUCTION.to_owned()];
    describe("quarry", &[], &shared, &mut page);
    describe("raft-admin", &[], &shared, &mut page);

    page.push("## Shared options".to_owned());
    for Section { heading, items } in shared {
        let rows: Vec<String> = items.iter().map(Item::row).collect();
        page.push(format!("### {heading}"));
        page.push(table(&["options", "meaning"], &rows));
    }

    assert!(page.contains(&"### raft-admin member replace".to_owned()), "{page:#?}");
    assert_current("commands.md", &page);
}
