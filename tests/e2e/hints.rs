//! Checks every command line suggested in messages, help texts and docs against the `-h` output of the tools.
//!
//! A suggestion may name a command or a flag alone. Once it gives an option a value, it must have all required options.

use quarry_tests::tools;
use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

/// Words that follow a tool or a command group in a sentence, a table heading or a list of files.
const PROSE: &[&str] = &["makes", "renews", "root", "is", "and", "command", "warm", "with", "of", "raft-admin"];
/// Required options that usually come from the environment.
const FROM_ENVIRONMENT: &[&str] = &["--cluster", "--namespace"];

/// The grammar of one command.
#[derive(Default)]
struct Syntax {
    has_subcommands: bool,
    /// Each option, and whether it takes a value.
    options: BTreeMap<String, bool>,
    required: Vec<String>,
    arguments_max: usize,
}

/// Returns the syntax of every command, keyed by its full name.
async fn grammar() -> BTreeMap<String, Syntax> {
    let (mut grammar, mut pending) = (BTreeMap::new(), vec!["quarry".to_owned(), "raft-admin".to_owned()]);
    while let Some(command) = pending.pop() {
        let words: Vec<&str> = command.split(' ').chain(["-h"]).collect();
        let help = tools::run(words[0], &words[1..]).await.stdout;
        let (mut syntax, mut section) = (Syntax::default(), "");
        for line in help.lines() {
            let item = line.trim_start().split("  ").next().unwrap();
            let indent = line.len() - line.trim_start().len();
            match (indent, section) {
                (0, _) if line.starts_with("Usage:") => {
                    let required =
                        line.split(' ').filter(|word| word.starts_with("--") && !FROM_ENVIRONMENT.contains(word));
                    syntax.required = required.map(str::to_owned).collect();
                }
                (0, _) => section = line,
                (2, "Commands:") if item != "help" => {
                    syntax.has_subcommands = true;
                    pending.push(format!("{command} {item}"));
                }
                (2, "Arguments:") if item.ends_with("...") => syntax.arguments_max = usize::MAX,
                (2, "Arguments:") => syntax.arguments_max += 1,
                (2 | 6, _) if item.starts_with('-') => {
                    let names = item.split([' ', ',', '.']).filter(|word| word.starts_with('-'));
                    syntax.options.extend(names.map(|name| (name.to_owned(), item.contains(" <"))));
                }
                _ => {}
            }
        }
        grammar.insert(command, syntax);
    }
    grammar
}

/// The command lines in `line`, each up to the punctuation that ends it.
fn suggestions(line: &str) -> Vec<&str> {
    let starts = line.match_indices("quarry ").chain(line.match_indices("raft-admin ")).map(|(start, _)| start);
    let is_command = |before: &str| {
        // `-n quarry` and `-u quarry` are options of other programs.
        let is_value = before.ends_with(' ')
            && before.split_whitespace().last().is_some_and(|it| it.len() == 2 && it.starts_with('-'));
        let is_bytes = before.ends_with("b\"");
        (before.is_empty() || before.ends_with([' ', '`', '"', '('])) && !is_value && !is_bytes
    };
    let ends = ["`", "\"", "; ", ", ", ": ", ". ", ")", " (", " |", " #", " &", " >", " <", "\\", "  "];
    starts
        .filter(|start| is_command(&line[..*start]))
        .map(|start| ends.iter().fold(&line[start..], |text, end| text.split(end).next().unwrap()))
        .collect()
}

fn check(grammar: &BTreeMap<String, Syntax>, suggestion: &str) -> Result<(), String> {
    let words = suggestion.split_whitespace().map(|word| word.trim_matches(['[', ']']));
    let mut words = words.map(|word| word.trim_end_matches([',', ';', ':', '.'])).peekable();
    let is_word =
        |word: &&str| word.starts_with(char::is_lowercase) && word.chars().all(|it| it.is_lowercase() || it == '-');
    let mut command = words.next().unwrap().to_owned();
    while grammar[&command].has_subcommands
        && let Some(word) = words.next_if(|word| !word.starts_with('-'))
    {
        command = format!("{command} {word}");
        if !grammar.contains_key(&command) {
            return if is_word(&word) && !PROSE.contains(&word) {
                Err(format!("no command {command}"))
            } else {
                Ok(())
            };
        }
    }
    let syntax = &grammar[&command];
    let (mut given, mut has_values, mut arguments) = (Vec::new(), false, 0);
    while let Some(word) = words.next() {
        if word.starts_with('-') && word != "-" {
            let takes_value = syntax.options.get(word).ok_or_else(|| format!("no option {word}"))?;
            if *takes_value {
                match words.next() {
                    Some(value) if !value.starts_with("--") => has_values = true,
                    None if !has_values => {}
                    _ => return Err(format!("{word} lacks its value")),
                }
            }
            given.push(word);
        } else if is_word(&word) && words.peek().is_none_or(|next| !next.starts_with('-')) {
            // The rest is prose.
            break;
        } else if !word.is_empty() && !is_word(&word) {
            arguments += 1;
        }
    }
    if arguments > syntax.arguments_max {
        return Err("too many arguments".to_owned());
    }
    match syntax.required.iter().find(|option| has_values && !given.contains(&option.as_str())) {
        Some(option) => Err(format!("{option} is missing")),
        None => Ok(()),
    }
}

/// Sources, documents and deployment files under `dir`.
fn files(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        // `commands.md` is generated from the help texts, and its usage lines are no suggestions.
        if name.starts_with('.') || name.starts_with("target") || ["tests", "xtask", "commands.md"].contains(&&*name) {
            continue;
        }
        if path.is_dir() {
            found.extend(files(&path));
        } else if [".rs", ".md", ".toml", ".yml", ".js", ".proto"].iter().any(|end| name.ends_with(end)) {
            found.push(path);
        }
    }
    found
}

#[tokio::test]
async fn every_suggested_command_is_valid() {
    let grammar = grammar().await;
    for (invalid, error) in [
        ("quarry keys node --new-key 104", "too many arguments"),
        ("quarry keys node --role datanode --id 104", "--root is missing"),
        ("quarry keys node --root FILE --role meta --id 1 --out ", "--out lacks its value"),
        ("raft-admin member swap", "no command raft-admin member swap"),
        ("raft-admin health --everything", "no option --everything"),
    ] {
        assert_eq!(check(&grammar, invalid), Err(error.to_owned()));
    }
    let (mut checked, mut errors) = (0, Vec::new());
    for file in files(Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()) {
        let text = fs::read_to_string(&file).unwrap();
        for (number, line) in (1..).zip(text.lines().take_while(|line| *line != "mod tests {")) {
            for suggestion in suggestions(line) {
                checked += 1;
                let error = check(&grammar, suggestion).err();
                errors.extend(error.map(|error| format!("{}:{number}: {suggestion}: {error}", file.display())));
            }
        }
    }
    assert!(checked > 100 && errors.is_empty(), "of {checked} suggestions:\n{}", errors.join("\n"));
}

#[tokio::test]
async fn missing_credentials_hint_works_with_a_relative_config_path() {
    let dir = tempfile::tempdir().unwrap();
    let quarry = async |line: &str| {
        let mut command = tokio::process::Command::new(quarry_local::built_binary().unwrap());
        command.args(line.split_whitespace()).current_dir(dir.path()).kill_on_drop(true);
        let output = tokio::time::timeout(quarry_tests::wait::TIMEOUT, command.output()).await.unwrap().unwrap();
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    };
    let root = quarry("keys root --out ROOT.KEY").await;
    let cluster = format!("version = 1\nmetas = [\"127.0.0.1:1\"]\n{}", root.split_once('\n').unwrap().1);
    fs::write(dir.path().join("cluster.toml"), cluster).unwrap();
    let config = "version = 1\n[node]\ncluster = \"cluster.toml\"\nkey = \"node.key\"\ndata_dir = \"data\"\nlisten = \"127.0.0.1:0\"\n[admin]\nlisten = \"127.0.0.1:0\"\n";
    fs::write(dir.path().join("config.toml"), config).unwrap();
    quarry("keys node --root ROOT.KEY --role meta --id 1 --out .").await;
    fs::remove_file(dir.path().join("tls.pem")).unwrap();

    let error = quarry("meta --config config.toml").await;
    let hint = error.split_once("hint: quarry ").and_then(|(_, hint)| hint.split_once(" makes them"));
    let output = quarry(hint.expect(&error).0).await;
    assert!(dir.path().join("tls.pem").exists(), "{error}\n{output}");
}
