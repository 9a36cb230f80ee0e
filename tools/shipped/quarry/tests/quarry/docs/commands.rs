//! Generates `commands.md` from the help texts of `quarry` and `raft-admin`.

use super::{anchor, assert_current, row, table};
use std::{path::Path, process::Command};

const INTRODUCTION: &str = "\
# Commands

[`quarry`](#quarry) runs nodes and accesses values. [`raft-admin`](#raft-admin) administers a cluster. The options of a
tool also apply to its commands. [Command line](../use/command-line.md) has examples and explains keys, files and output.";

/// A heading of a help text, with its indented lines as name and description.
struct Section {
    heading: String,
    items: Vec<(String, String)>,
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
        if is_continuation && let Some((_, description)) = items.last_mut() {
            *description = format!("{description} {}", line.trim()).trim().to_owned();
        } else {
            let (name, description) = line.trim().split_once("  ").unwrap_or_else(|| (line.trim(), ""));
            items.push((name.to_owned(), description.trim().to_owned()));
        }
    }
    sections
}

/// Appends the paragraphs of `command` and its subcommands, without the options in `inherited`.
fn describe(command: &str, inherited: &[(String, String)], page: &mut Vec<String>) {
    let is_tool = !command.contains(' ');
    page.push(format!("{} {command}", if is_tool { "##" } else { "###" }));
    let mut subcommands = Vec::new();
    let mut shown = inherited.to_vec();
    for Section { heading, items } in sections(&help(command)) {
        if let Some(usage) = heading.strip_prefix("Usage: ") {
            page.push(format!("```text\n{usage}\n```"));
            continue;
        }
        // A sentence, or one that introduces an example.
        if items.iter().all(|(_, description)| description.is_empty()) && heading.contains(' ') {
            page.push(heading);
            page.extend(items.iter().map(|(example, _)| format!("```text\n{example}\n```")));
            continue;
        }
        let mut rows = Vec::new();
        for item in items.iter().filter(|item| !inherited.contains(item)) {
            let (name, description) = item;
            let description = description.replace('<', "&lt;").replace("=]", "]");
            if name == "help" || name == "-h, --help" {
                continue;
            }
            if heading == "Commands:" {
                let subcommand = format!("{command} {name}");
                rows.push(row(&[&format!("[`{name}`](#{})", anchor(&subcommand)), &description]));
                subcommands.push(subcommand);
            } else {
                rows.push(row(&[&format!("`{name}`"), &description]));
                shown.push(item.clone());
            }
        }
        if !rows.is_empty() {
            page.push(table(&[&heading.trim_end_matches(':').to_lowercase(), "meaning"], &rows));
        }
    }
    for subcommand in subcommands {
        describe(&subcommand, &shown, page);
    }
}

#[test]
fn the_page_of_commands_is_current() {
    let mut page = vec![INTRODUCTION.to_owned()];
    describe("quarry", &[], &mut page);
    describe("raft-admin", &[], &mut page);
    assert!(page.contains(&"### raft-admin member replace".to_owned()), "{page:#?}");
    assert_current("commands.md", &page);
}
