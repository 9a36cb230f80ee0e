//! The commands in a namespace with the option overwrite.

use crate::{objects::Saved, text};
use std::fs;

#[tokio::test]
async fn copies_replace_changed_objects_and_leave_the_others_alone() {
    let saved = Saved::new("").await;
    let version = |key: &str| {
        let row: serde_json::Value =
            serde_json::from_slice(&saved.run(&format!("stat {key} -o json"), 0).stdout).unwrap();
        row["version"].as_str().unwrap().to_owned()
    };
    let write = |name: &str, bytes: &str| fs::write(saved.path(name), bytes).unwrap();
    fs::create_dir(saved.path("run")).unwrap();
    write("run/same", "same");
    write("run/latest", "step-1");
    saved.run("sync run quarry://saved/run", 0);
    let (same, first) = (version("run/same"), version("run/latest"));
    write("run/latest", "step-2");
    saved.refuses("sync run quarry://saved/run", 4, "option overwrite");

    saved.run("namespace set saved --overwrite", 0);
    assert!(text(&saved.run("namespace list", 0).stdout).contains("overwrite"));
    let planned = text(&saved.run("sync run quarry://saved/run --dry-run", 0).stdout);
    assert_eq!(planned.trim(), "quarry://saved/run/latest: would be copied");
    saved.refuses("cp run/latest quarry://saved/run/latest --if-absent", 4, "other bytes");
    assert_eq!(version("run/latest"), first);
    saved.run("sync run quarry://saved/run --wait-origin", 0);
    assert_eq!(fs::read(saved.in_origin("run/latest")).unwrap(), b"step-2");
    assert_eq!(version("run/same"), same);

    saved.refuses(&format!("put run/latest run/same --if-version {first}"), 4, "expected version");
    saved.run(&format!("put run/latest run/same --if-version {}", version("run/latest")), 0);
    write("next", "step-3");
    saved.run("mv next quarry://saved/run/latest", 0);
    assert_eq!(saved.run("cat run/latest", 0).stdout, b"step-3");

    // The first copy would replace the source of the second.
    saved.run("cp run/same quarry://saved/run/sub/latest", 0);
    saved.refuses("cp -r quarry://saved/run quarry://saved/run/sub", 2, "both a source and a target");
    saved.run("cp run/same quarry://saved/tagged --metadata run=7", 0);
    saved.refuses("mv quarry://saved/tagged quarry://saved/run/same --if-absent", 4, "without the metadata");
    saved.run("mv quarry://saved/tagged quarry://saved/run/same", 0);
    assert!(text(&saved.run("stat run/same", 0).stdout).contains("run=7"));

    write("cluster/origin/saved/theirs", "theirs");
    saved.refuses("cp run/same quarry://saved/theirs", 4, "unless Quarry wrote it");
    saved.run("namespace set saved --overwrite false", 0);
    saved.refuses("put run/latest run/same", 4, "created once");
}
