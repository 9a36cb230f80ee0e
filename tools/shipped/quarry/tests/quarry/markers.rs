//! Copies write a marker after its parts, and deletes remove it before them.

use crate::{
    objects::{Saved, tree},
    text,
};
use quarry_client::{Client, Cluster, Options};
use std::{fs, os::unix::fs::symlink};

/// A pickle of the names of two shards, like the `.metadata` of PyTorch.
const METADATA: &[u8] = b"\x80\x04](\x8c\x0c__0_0.distcp\x8c\x0c__1_0.distcp\x65.";

/// Writes a checkpoint into a local folder.
fn save(saved: &Saved, folder: &str, shards: [&[u8]; 2]) {
    for (name, bytes) in [("__0_0.distcp", shards[0]), ("__1_0.distcp", shards[1]), (".metadata", METADATA)] {
        saved.0.file(&format!("{folder}/{name}"), bytes);
    }
}

/// The keys that a marker names. Asserts that each has the named version.
async fn named(client: &Client, namespace: &str, marker: &str) -> Vec<String> {
    let objects = client.objects(namespace).await.unwrap();
    let mut keys = Vec::new();
    for (key, version) in objects.named_by(marker).await.unwrap().unwrap() {
        assert_eq!(objects.stat(&key).await.unwrap().unwrap().version, Some(version), "{key}");
        keys.push(key.to_string());
    }
    keys
}

async fn connect(saved: &Saved) -> Client {
    Client::connect(Cluster::from_file(&saved.0.cluster).unwrap(), Options::default()).await.unwrap()
}

/// What each line of the output is about.
#[track_caller]
fn subjects(saved: &Saved, line: &str, expected: i32) -> Vec<String> {
    let output = text(&saved.run(line, expected).stdout);
    output.lines().map(|row| row.split(": ").next().unwrap().trim_start_matches("quarry://").to_owned()).collect()
}

#[tokio::test]
async fn a_copy_gets_its_marker_last_and_only_if_it_is_whole() {
    let saved = Saved::new("--upload manual").await;
    let client = connect(&saved).await;
    let shards = |folder: &str| ["__0_0.distcp", "__1_0.distcp"].map(|name| format!("{folder}/{name}"));
    save(&saved, "run/1", [b"a", b"b"]);
    save(&saved, "run/2", [b"c", &vec![7; 6 << 20]]);

    // The quota has room for the first checkpoint alone, and a repeated sync completes the second.
    saved.run("namespace create small --class objects --origin none --copies 1 --quota 5MiB", 0);
    saved.refuses("sync run quarry://small/run", 5, "2 of 6 keys failed");
    assert_eq!(named(&client, "small", "run/1/.metadata").await, shards("run/1"));
    saved.run("stat quarry://small/run/2/.metadata", 3);
    saved.run("namespace set small --quota none", 0);
    assert_eq!(
        subjects(&saved, "sync run quarry://small/run", 0),
        ["small/run/2/__1_0.distcp", "small/run/2/.metadata"]
    );
    assert_eq!(named(&client, "small", "run/2/.metadata").await, shards("run/2"));

    // A file beside the shards is no part: it may fail, change or go.
    save(&saved, "logged/1", [b"a", b"b"]);
    saved.0.file("logged/1/eval.json", b"{}");
    symlink("nowhere", saved.path("logged/1/link")).unwrap();
    saved.run("namespace create tight --class objects --origin none --copies 1 --quota 5MiB --overwrite", 0);
    saved.refuses("sync logged quarry://tight/logged", 1, "link");
    fs::remove_file(saved.path("logged/1/link")).unwrap();
    saved.0.file("logged/1/eval.json", &vec![7; 6 << 20]);
    saved.refuses("sync logged quarry://tight/logged", 5, "eval.json");
    saved.run("rm quarry://tight/logged/1/eval.json", 0);
    saved.run("checkpoint ls quarry://tight/logged --latest", 0);
    assert_eq!(named(&client, "tight", "logged/1/.metadata").await, shards("logged/1"));

    // A `.metadata` of unknown format is a plain file, except in the folder of a step.
    for name in ["pm/.metadata", "pm/b", "pm/step-1/.metadata", "pm/step-1/b"] {
        saved.0.file(name, b"hi");
    }
    saved.run("cp -r pm quarry://saved/pm", 0);
    assert_eq!(named(&client, "saved", "pm/step-1/.metadata").await, ["pm/step-1/b"]);
    saved.run("rm pm/b", 0);
    saved.run("cp -r quarry://saved/pm plain", 0);
    assert_eq!(fs::read(saved.path("plain/.metadata")).unwrap(), b"hi");

    // A marker of another name follows the one that it names, and a persist of it uploads everything.
    saved.run("put -n small run/1/!done run/1/__0_0.distcp --after run/1/.metadata", 0);
    saved.run("mv -r quarry://small/run/1 quarry://saved/1", 0);
    assert_eq!(named(&client, "saved", "1/!done").await, ["1/.metadata"]);
    saved.run("persist 1/!done", 0);
    let down = subjects(&saved, "sync quarry://saved/1 out", 0);
    assert_eq!(down, ["out/__0_0.distcp", "out/__1_0.distcp", "out/.metadata", "out/!done"]);
    assert!(tree(&saved.in_origin("1")) == tree(&saved.path("out")));

    // Each command names the parts, also those that an earlier one has copied.
    saved.run("put --prefix put/ --files run/1", 0);
    saved.run("cp run/1/__0_0.distcp run/1/__1_0.distcp quarry://saved/each/", 0);
    saved.run("cp run/1/.metadata quarry://saved/each/", 0);
    for folder in ["put", "each"] {
        assert_eq!(named(&client, "saved", &format!("{folder}/.metadata")).await, shards(folder));
    }
    // The copy has the time of the save, not that of the copy.
    let time = |name: &str| saved.path(name).metadata().unwrap().modified().unwrap();
    assert!(time("run/1/.metadata").duration_since(time("out/.metadata")).unwrap().as_millis() < 1);

    // A replaced part breaks an object's checkpoint, and a missing one that of a folder.
    saved.run("rm put/__0_0.distcp", 0);
    saved.run("cp run/1/__1_0.distcp quarry://saved/put/__0_0.distcp", 0);
    fs::remove_file(saved.path("run/2/__1_0.distcp")).unwrap();
    for (line, cause) in [
        ("cp -r quarry://saved/put quarry://saved/copy/1", "was replaced"),
        ("mv -r quarry://saved/put copy", "was replaced"),
        ("mv -r run/2 quarry://saved/copy/2", "is missing"),
        ("sync run/1 quarry://saved/copy/3 --exclude __1_*", "is missing"),
    ] {
        saved.refuses(line, 1, cause);
    }
    assert!(!text(&saved.run("ls copy/", 0).stdout).contains(".metadata") && !saved.path("copy/.metadata").exists());
    assert_eq!((tree(&saved.path("run/2")).len(), subjects(&saved, "ls put/", 0).len()), (2, 3), "mv keeps the source");
    saved.run("cp quarry://saved/put/.metadata inspected", 0);

    // Orbax's commit file shares the fate of its folder.
    saved.0.file("orbax/commit_success.txt", b"");
    symlink("nowhere", saved.path("orbax/weights")).unwrap();
    saved.refuses("mv -r orbax quarry://saved/orbax", 1, "2 of 2 keys failed");
    saved.run("stat orbax/commit_success.txt", 3);

    // A broken source leaves a whole destination alone.
    let whole = tree(&saved.path("out"));
    saved.run("sync quarry://saved/put out", 4);
    assert!(tree(&saved.path("out")) == whole);
    client.close().await.unwrap();
}

#[tokio::test]
async fn a_marker_is_not_copied_beside_the_shards_of_another_save() {
    let saved = Saved::new("--upload manual").await;
    save(&saved, "new", [b"a", b"b"]);
    saved.run("sync new quarry://saved/new", 0);
    for (folder, shard) in [("same", b"b"), ("other", b"c")] {
        saved.0.file(&format!("{folder}/__1_0.distcp"), shard);
        saved.run(&format!("sync {folder} quarry://saved/{folder}"), 0);
    }
    for (source, place) in
        [("new", "quarry://saved/"), ("quarry://saved/new", "quarry://saved/"), ("quarry://saved/new", "")]
    {
        saved.refuses(&format!("sync {source} {place}other --exclude __1_*"), 1, "has other bytes");
        saved.run(&format!("sync {source} {place}same --exclude __1_*"), 0);
    }
    saved.run("stat quarry://saved/other/.metadata", 3);
    assert!(saved.path("same/.metadata").exists() && !saved.path("other/.metadata").exists());
}

#[tokio::test]
async fn a_marker_goes_before_its_parts_are_replaced_or_deleted() {
    let saved = Saved::new("--overwrite").await;
    let client = connect(&saved).await;
    let up = "sync run quarry://saved/run --delete --wait-origin";
    save(&saved, "run", [b"a", b"b"]);
    saved.0.file("run/!note", b"note");
    saved.run(up, 0);
    saved.run("sync quarry://saved/run out", 0);

    // `.metadata` keeps its bytes when a part changes or goes.
    saved.0.file("run/__1_0.distcp", b"c");
    assert_eq!(subjects(&saved, up, 0), ["saved/run/__1_0.distcp", "saved/run/.metadata"]);
    saved.0.file("run/!note", b"no part");
    assert_eq!(subjects(&saved, up, 0), ["saved/run/!note"]);
    // It is one if the destination's marker names it.
    saved.run("put run/.metadata run/.metadata --after run/!note --after run/__0_0.distcp", 0);
    saved.0.file("run/!note", b"part");
    assert_eq!(subjects(&saved, up, 0), ["saved/run/!note", "saved/run/.metadata"]);
    fs::remove_file(saved.path("run/!note")).unwrap();
    assert_eq!(subjects(&saved, up, 0), ["saved/run/.metadata", "saved/run/!note"]);
    assert_eq!(named(&client, "saved", "run/.metadata").await, ["run/__0_0.distcp", "run/__1_0.distcp"]);
    assert!(tree(&saved.in_origin("run")) == tree(&saved.path("run")) && subjects(&saved, up, 0).is_empty());

    // One part is replaced and the other fails, so the mixed folder must not have a marker.
    fs::remove_file(saved.path("out/__0_0.distcp")).unwrap();
    symlink("nowhere", saved.path("out/__0_0.distcp")).unwrap();
    saved.run("cp -r -T quarry://saved/run out", 4);
    assert!(fs::read(saved.path("out/__1_0.distcp")).unwrap() == b"c" && !saved.path("out/.metadata").exists());

    // A part that sorts before its marker still goes after it, or stays with it.
    saved.0.file("run/!note", b"note");
    for folder in ["a", "b"] {
        saved.run(&format!("cp -r run quarry://saved/old/{folder}"), 0);
    }
    assert_eq!(subjects(&saved, "rm -r quarry://saved/old/a", 0)[..2], ["old/a/.metadata", "old/a/!note"]);
    fs::create_dir(saved.path("empty")).unwrap();
    let deleted = subjects(&saved, "sync empty quarry://saved/old --delete --yes", 0);
    assert_eq!(deleted[..2], ["saved/old/b/.metadata", "saved/old/b/!note"]);
    saved.0.file("cluster/origin/saved/theirs/.metadata", METADATA);
    saved.run("cp run/__0_0.distcp run/__1_0.distcp quarry://saved/theirs/", 0);
    for line in ["rm -r quarry://saved/theirs", "mv -r quarry://saved/theirs moved"] {
        saved.refuses(line, 1, "3 of 3 keys failed");
    }
    assert_eq!(subjects(&saved, "ls theirs/", 0).len(), 3);

    // The origin keeps the marker, so it must keep the parts.
    fs::rename(saved.path("cluster/origin"), saved.path("unmounted")).unwrap();
    saved.refuses("rm run/__0_0.distcp run/.metadata --timeout 60s", 1, "2 of 2 keys failed");
    saved.run("stat run/__0_0.distcp", 0);
    client.close().await.unwrap();
}
