//! Checks that the manual's links, and the tests that it names, exist.

use super::{anchor, files, read, root};
use std::{collections::BTreeSet, path::Path};

/// The lines of a page outside its code blocks.
fn prose(page: &Path) -> Vec<String> {
    read(page).split("\n```").step_by(2).flat_map(str::lines).map(str::to_owned).collect()
}

fn resolves(page: &Path, link: &str) -> bool {
    let (path, fragment) = link.split_once('#').unwrap_or((link, ""));
    let target = if path.is_empty() { page.to_owned() } else { page.with_file_name(path) };
    let is_heading = |line: &String| line.starts_with('#') && anchor(line.trim_start_matches('#')) == fragment;
    target.exists() && (fragment.is_empty() || prose(&target).iter().any(is_heading))
}

#[test]
fn every_relative_link_resolves() {
    let readme = root().join("README.md");
    assert!(resolves(&readme, "README.md#quarry") && !resolves(&readme, "#absent") && !resolves(&readme, "absent.md"));
    let mut checked = 0;
    let mut broken = Vec::new();
    for page in files(&root().join("docs"), "md").into_iter().chain([readme, root().join("CONTRIBUTING.md")]) {
        let text = prose(&page).join("\n");
        let links = text.split("](").skip(1).map(|rest| rest.split(')').next().unwrap());
        for link in links.filter(|link| !link.contains("://")) {
            checked += 1;
            if !resolves(&page, link) {
                broken.push(format!("{}: {link}", page.display()));
            }
        }
    }
    assert!(checked > 100 && broken.is_empty(), "of {checked} links: {broken:#?}");
}

#[test]
fn every_test_that_the_invariants_name_exists() {
    let is_name = |letter: char| letter.is_ascii_alphanumeric() || letter == '_';
    let rust = files(&root(), "rs").into_iter().map(|path| read(&path));
    let python = files(&root().join("client/python/tests"), "py").into_iter();
    let sources: String = rust.chain(python.map(|path| read(&path).replace("def ", "fn "))).collect();
    let functions: BTreeSet<&str> =
        sources.split("fn ").filter_map(|rest| rest.split(|letter| !is_name(letter)).next()).collect();
    let page = read(&root().join("docs/internals/invariants.md"));
    // A test's name is a sentence.
    let quoted = page.split('`').filter(|text| text.chars().all(is_name) && text.matches('_').count() > 2);
    let named: BTreeSet<&str> = quoted.collect();
    let missing: Vec<_> = named.difference(&functions).collect();
    assert!(named.len() > 100 && missing.is_empty(), "of {} tests: {missing:#?}", named.len());
}
