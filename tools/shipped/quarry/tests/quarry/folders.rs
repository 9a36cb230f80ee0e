//! The commands on folders: `sync`, `mv`, `rm -r` and `ls` with a URL.

use crate::{
    code,
    objects::{Saved, tree},
    text,
};
use std::{
    fs,
    io::Write as _,
    os::unix::fs::symlink,
    process::{Command, Stdio},
};

/// The lines of a command's output, with single spaces and `TIME` for a time.
#[track_caller]
fn lines(saved: &Saved, line: &str, expected: i32) -> Vec<String> {
    let output = text(&saved.run(&format!("{line} --timeout 100s"), expected).stdout);
    let is_time = |word: &str| humantime::parse_rfc3339(word).is_ok();
    output
        .lines()
        .map(|line| {
            line.split_whitespace().map(|word| if is_time(word) { "TIME" } else { word }).collect::<Vec<_>>().join(" ")
        })
        .collect()
}

#[tokio::test]
async fn sync_completes_a_folder_and_deletes_only_after_everything_else_has_succeeded() {
    let saved = Saved::new("").await;
    let run = |line: &str, expected| lines(&saved, line, expected);
    for name in ["run/a", "run/old", "run/sub/b", "run/x.log", "run/twin", "cluster/origin/saved/r/twin"] {
        saved.0.file(name, b"bytes");
    }
    let up = "sync run quarry://saved/r --exclude *.log --wait-origin";
    let planned = ["a", "old", "sub/b"].map(|name| format!("quarry://saved/r/{name}: would be copied"));
    assert_eq!(run(&format!("{up} --dry-run"), 0), planned);
    let summary = text(&saved.run(&format!("{up} --dry-run --verbose --timeout 100s"), 0).stderr);
    assert!(summary.contains("4 of 4 keys (1 there already)"), "{summary}");
    assert_eq!(run(up, 0).len(), 3);
    let listed = ["5 TIME r/a", "5 TIME r/old", "folder r/sub/", "5 TIME r/twin", "15 bytes in 3 keys, and 1 folder"];
    assert_eq!(run("ls quarry://saved/r/", 0), listed);

    fs::remove_file(saved.path("run/old")).unwrap();
    fs::remove_file(saved.path("run/twin")).unwrap();
    saved.0.file("run/a", b"other");
    let prune = format!("{up} --delete");
    assert_eq!(run(&prune, 4), ["run/a: the object r/a exists with other bytes"]);
    saved.0.file("run/a", b"bytes");
    symlink("nowhere", saved.path("run/link")).unwrap();
    run(&prune, 1);
    run("sync mistyped quarry://saved/r --delete", 3);
    assert_eq!(run("ls quarry://saved/r/", 0), listed);
    fs::remove_file(saved.path("run/link")).unwrap();
    let pruned = run(&prune, 1);
    assert!(pruned[0].ends_with("r/old: deleted") && pruned[1].contains("r/twin is only in the origin"), "{pruned:?}");
    assert_eq!(run(&format!("{prune} --include-origin-only"), 0), ["quarry://saved/r/twin: deleted"]);
    assert!(!saved.in_origin("r/twin").exists());

    // What a killed download leaves, and files of the destination's own.
    for name in ["out/a", "out/sub/.quarry-get-1-0.partial", "out/gone/c", "out/x.log"] {
        saved.0.file(name, b"bytes");
    }
    let down = "sync quarry://saved/r out --delete --exclude *.log";
    assert_eq!(run(&format!("{down} --dry-run"), 0), ["out/sub/b: would be copied", "out/gone/c: would be deleted"]);
    assert_eq!(run(down, 0), ["out/sub/b: copied", "out/gone/c: deleted"]);
    assert!(tree(&saved.path("out")) == tree(&saved.path("run")) && !saved.path("out/gone").exists());
    saved.refuses("cp -r quarry://saved/r out", 0, "seems to hold an earlier copy");

    fs::rename(saved.path("cluster/origin"), saved.path("unmounted")).unwrap();
    saved.refuses(down, 6, "nothing is deleted");
    saved.refuses("rm -r quarry://saved/r", 6, "nothing is deleted");
    assert_eq!(run("ls -r --cluster-only quarry://saved", 0), ["5 TIME r/a", "5 TIME r/sub/b", "10 bytes in 2 keys"]);
    assert!(saved.path("out/r/a").exists());
}

#[tokio::test]
async fn sync_swaps_files_and_folders_and_guards_against_an_empty_source() {
    let saved = Saved::new("").await;
    let run = |line: &str, expected| lines(&saved, line, expected);
    let up = "sync run quarry://saved/r --delete --wait-origin --origin-timeout 100s";
    let down = "sync quarry://saved/r out --delete";
    for name in ["run/folder/sub/a", "run/file"] {
        saved.0.file(name, b"old");
    }
    run(up, 0);
    run(down, 0);
    fs::remove_dir_all(saved.path("run")).unwrap();
    for name in ["run/folder", "run/file/b", "run/hollow"] {
        saved.0.file(name, b"new");
    }
    for name in ["out/folder/empty", "out/hollow/empty"] {
        fs::create_dir_all(saved.path(name)).unwrap();
    }
    run(up, 0);
    run("sync quarry://saved/r out", 4);
    run(&format!("{down} --max-delete 1"), 4);
    assert_eq!(tree(&saved.path("out")).into_values().collect::<Vec<_>>(), [b"old"; 2]);
    run(&format!("{down} --max-delete 2"), 0);
    let files = tree(&saved.path("run"));
    assert!(tree(&saved.in_origin("r")) == files && tree(&saved.path("out")) == files);

    fs::create_dir(saved.path("unmounted")).unwrap();
    let empty = "sync unmounted quarry://saved/r --delete";
    saved.refuses(&format!("{empty} --max-delete 2"), 1, "the source lacks 3 files");
    // `script` gives the command a terminal.
    let mut asking = Command::new("script");
    asking.args(["--quiet", "--return", "--command", &format!("\"$QUARRY\" {empty}"), "/dev/null"]);
    asking.env("QUARRY", env!("CARGO_BIN_EXE_quarry")).env("QUARRY_CLUSTER", &saved.0.cluster).env("SHELL", "/bin/sh");
    let mut asking = asking.current_dir(saved.path("")).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    asking.stdin.as_mut().unwrap().write_all(b"n\n").unwrap();
    let asked = asking.wait_with_output().unwrap();
    assert!(code(&asked) == 1 && text(&asked.stdout).contains("[y/N]"), "{}", text(&asked.stdout));
    for limit in ["", " --max-delete 3"] {
        saved.refuses(&format!("{empty}{limit}"), 2, "nothing is deleted without --yes: unmounted has nothing to copy");
    }
    assert!(run("ls", 0).len() == 3 && tree(&saved.in_origin("r")) == files);
    saved.refuses(&format!("{empty} --yes"), 0, "warning: unmounted has nothing to copy, so --delete removes 3 files");
    assert!(run("ls", 0).is_empty());
}

#[tokio::test]
async fn mv_and_rm_delete_only_what_is_copied_or_named() {
    let saved = Saved::new("").await;
    let run = |line: &str, expected| lines(&saved, line, expected);
    for name in ["run/1/a", "run/1/b/c", "run/10/a"] {
        saved.0.file(name, name.as_bytes());
    }
    symlink("../10/a", saved.path("run/10/link")).unwrap();
    run("mv -r run quarry://saved/ --wait-origin", 0);
    run("rm run/10/link", 0);
    assert!(!saved.path("run").exists());
    run("mv quarry://saved/run/10/a quarry://saved/run/10/b", 0);
    assert_eq!(tree(&saved.in_origin("run/10")), [("b".into(), b"run/10/a".into())].into());
    for (line, expected) in [
        ("mv quarry://saved/run/10/b quarry://saved/run/1/a", 4),
        ("mv quarry://saved/run/10/b quarry://saved/run/10/", 2),
        ("mv quarry://saved/run/10/b cluster/origin/saved/run/10/b", 2),
        ("mv quarry://saved/run/10/b /dev/null", 2),
        ("mv quarry://saved/run/10/b quarry://saved/scratch --upload never", 1),
        ("rm -r quarry://saved/", 2),
    ] {
        run(line, expected);
    }
    assert_eq!(
        run("rm -r --dry-run quarry://saved/run/1", 0),
        ["run/1/a: would be deleted", "run/1/b/c: would be deleted"]
    );
    assert_eq!(run("rm -r quarry://saved/run/1", 0), ["run/1/a: deleted", "run/1/b/c: deleted"]);
    run("mv quarry://saved/run/10/b kept", 0);
    assert_eq!(fs::read(saved.path("kept")).unwrap(), b"run/10/a");
    run("rm -r quarry://saved/run", 3);

    run("put --files quarry://kv/a/1=kept quarry://kv/a/2=kept quarry://kv/a1=kept", 0);
    assert_eq!(run("ls quarry://kv", 0), ["folder a/", "8 TIME a1", "8 bytes in 1 key, and 1 folder"]);
    assert_eq!(run("rm -r quarry://kv/a", 0).len(), 2);
    assert_eq!(run("cat quarry://kv/a1", 0), ["run/10/a"]);
    run("get -n kv quarry://kv/a1", 3);
}
