//! The commands on objects, against a local cluster and its folder origin.

use crate::{DEADLINE, code, eventually, signal, text, values::Fixture};
use quarry_admin as admin;
use quarry_admin::{ObjectCounts, scrape::get};
use quarry_client::{Cluster, Options};
use quarry_proto::v1::StatusReply;
use quarry_trust::Trust;
use rustix::process::Signal;
use serde_json::Value;
use std::{
    collections::BTreeMap,
    ffi::OsStr,
    fs,
    io::{Read as _, Write as _},
    os::unix::{
        ffi::OsStrExt as _,
        fs::{MetadataExt as _, PermissionsExt as _, chown, symlink},
        process::ExitStatusExt as _,
    },
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
};
use tokio::time::Instant;

/// A cluster with the namespace of objects `saved`. Commands run in the fixture's folder.
pub(crate) struct Saved(pub(crate) Fixture);

impl Saved {
    pub(crate) async fn new(options: &str) -> Self {
        let saved = Self(Fixture::with_region("256MiB").await);
        saved.run(&format!("namespace create saved --class objects --copies 1 {options}"), 0);
        saved
    }

    fn command(&self, line: &str) -> Command {
        let mut command = self.0.command(line.split_whitespace());
        command.env("QUARRY_NAMESPACE", "saved").current_dir(self.0.dir.path());
        command
    }

    #[track_caller]
    pub(crate) fn run(&self, line: &str, expected: i32) -> Output {
        let output = self.command(line).output().unwrap();
        let shown = text(&output.stdout[..output.stdout.len().min(2000)]);
        assert_eq!(code(&output), expected, "{line}: {shown} {}", text(&output.stderr));
        output
    }

    #[track_caller]
    pub(crate) fn refuses(&self, line: &str, expected: i32, cause: &str) {
        let error = text(&self.run(line, expected).stderr);
        assert!(error.contains(cause), "{line}: {error}");
    }

    #[track_caller]
    fn rows(&self, line: &str, expected: i32) -> Vec<Value> {
        let output = text(&self.run(&format!("{line} -o json"), expected).stdout);
        output.lines().map(|row| serde_json::from_str(row).unwrap()).collect()
    }

    fn pipe(&self, line: &str, input: &[u8]) -> Output {
        let mut child = self.command(line).stdin(Stdio::piped()).spawn().unwrap();
        let written = child.stdin.take().unwrap().write_all(input);
        let output = child.wait_with_output().unwrap();
        assert!(written.is_ok(), "{line}: {}", text(&output.stderr));
        output
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.0.dir.path().join(name)
    }

    pub(crate) fn in_origin(&self, key: &str) -> PathBuf {
        self.path("cluster/origin/saved").join(key)
    }

    fn state(&self, key: &str) -> String {
        self.rows(&format!("stat {key}"), 0)[0]["state"].as_str().unwrap().to_owned()
    }

    /// The meta node's credentials, address and status.
    async fn meta(&self) -> (Trust, String, StatusReply) {
        let cluster = Cluster::from_file(&self.0.cluster).unwrap();
        let (trust, address) = (cluster.trust().unwrap(), cluster.metas[0].clone());
        let status = admin::status(&trust, &address, DEADLINE).await.unwrap();
        (trust, address, status)
    }

    async fn status_page_shows(&self, part: &str) {
        let (admin_port, until) = (self.meta().await.2.admin_address, Instant::now() + DEADLINE);
        loop {
            let page = get(&admin_port, "/cluster.json", DEADLINE).await.unwrap().body;
            if page.contains(part) {
                return;
            }
            assert!(Instant::now() < until, "{page}");
        }
    }

    async fn open_puts(&self) -> u64 {
        let (trust, address, status) = self.meta().await;
        let shards = ObjectCounts::fetch(&trust, [(&address, &status)], DEADLINE).await.unwrap().json();
        shards.as_array().unwrap().iter().map(|shard| shard["sessions"].as_u64().unwrap()).sum()
    }

    /// Repeats a command with short timeouts of its own until its output has all `parts`.
    async fn shows(&self, line: &str, parts: [&str; 2]) {
        let output = || text(&self.command(line).output().unwrap().stdout);
        let what = format!("{line} to show {parts:?}");
        eventually(&what, || Some(output()).filter(|output| parts.iter().all(|part| output.contains(part)))).await;
    }
}

/// Bytes that differ from page to page.
fn pattern(length: usize) -> Vec<u8> {
    let mut bytes = (0..251).collect::<Vec<u8>>().repeat(length / 251 + 1);
    bytes.truncate(length);
    bytes
}

/// All files under `folder`, by relative path.
pub(crate) fn tree(folder: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(folder).unwrap().map(Result::unwrap) {
        let name = PathBuf::from(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            files.extend(tree(&entry.path()).into_iter().map(|(below, bytes)| (name.join(below), bytes)));
        } else {
            files.insert(name, fs::read(entry.path()).unwrap());
        }
    }
    files
}

#[tokio::test]
async fn a_folder_reaches_the_origin_and_comes_back_and_a_rerun_copies_only_the_rest() {
    let saved = Saved::new("").await;
    for name in ["a b", "größe/%2F?#=&+", "-", ".hidden", "{tag}/x:y", "deep/er/\"quoted\" <b>"] {
        saved.0.file(&format!("run/{name}"), name.as_bytes());
    }
    saved.0.file("run/empty", b"");
    saved.0.file("run/large", &pattern(9 << 20));
    (0..80).for_each(|number| drop(saved.0.file(&format!("run/small/{number}"), &pattern(number))));
    let files = tree(&saved.path("run"));

    let rows = saved.rows("cp -r run quarry://saved/one --wait-origin", 0);
    assert!(rows.len() == 88 && rows.iter().all(|row| row["state"] == "uploaded"), "{rows:?}");
    assert!(tree(&saved.in_origin("one")) == files);
    saved.run("cp -r quarry://saved/one out", 0);
    assert!(tree(&saved.path("out")) == files);
    saved.run("namespace create other --origin none --copies 1", 0);
    saved.run("cp -r quarry://saved/one/deep quarry://saved/one/large quarry://other/two", 0);
    saved.run("cp -r quarry://other/two/. again/", 0);
    assert!(tree(&saved.path("again/deep")) == tree(&saved.path("run/deep")));
    assert!(fs::read(saved.path("again/large")).unwrap() == files[Path::new("large")]);

    let changed = |rows: Vec<Value>| {
        let rows = rows.into_iter().filter(|row| row["already_there"] != true);
        let row = |row: Value| format!("{} {}", row["destination"].as_str().unwrap(), row["error"]["exit_code"]);
        rows.map(row).collect::<Vec<_>>()
    };
    saved.0.file("run/new", b"new");
    saved.0.file("run/a b", b"a c");
    let rows = changed(saved.rows("cp -r run quarry://saved/one", 4));
    assert_eq!(rows, ["quarry://saved/one/a b 4", "quarry://saved/one/new null"]);
    saved.0.file("out/a b", b"a d");
    assert_eq!(changed(saved.rows("cp -r -T quarry://saved/one out", 0)), ["out/a b null", "out/new null"]);
    assert_eq!(fs::read(saved.path("out/a b")).unwrap(), b"a b");
}

#[tokio::test]
async fn a_namespace_is_changed_cleared_and_deleted_only_with_consent_and_its_origin_stays() {
    let saved = Saved::new("--ttl 1d").await;
    fs::write(saved.path("file"), "bytes").unwrap();
    saved.run("cp file quarry://saved/uploaded --wait-origin", 0);
    saved.refuses("namespace set saved", 2, "--quota");
    saved.refuses("namespace set saved --quota 1", 1, "at least");
    let changed = &saved.rows("namespace set saved --upload manual --ttl none --quota 64MiB", 0)[0];
    assert!(changed["upload"] == "manual" && changed["hold_ms"].is_null() && changed["quota_bytes"] == 64 << 20);
    saved.run("cp file quarry://saved/manual", 0);
    for verb in ["clear", "delete"] {
        saved.refuses(&format!("namespace {verb} saved"), 2, "--yes");
        saved.refuses(&format!("namespace {verb} saved --yes"), 4, "--drop-unuploaded");
        saved.refuses(&format!("namespace {verb} other --yes"), 3, "no such namespace");
    }
    assert_eq!([saved.state("uploaded"), saved.state("manual")], ["uploaded", "manual"]);
    assert_eq!(saved.rows("namespace clear saved --yes --drop-unuploaded", 0)[0]["dropped"], 2);
    saved.run("stat manual", 3);
    saved.run("namespace delete saved --yes", 0);
    let create = "namespace create saved --class objects --copies 1";
    // The chart's job takes exit code 4 for a namespace that exists.
    saved.refuses(create, 1, "--origin folder://saved");
    saved.run(&format!("{create} --origin folder://saved"), 0);
    saved.refuses(create, 4, "exists already");
    assert_eq!(saved.run("cat uploaded", 0).stdout, b"bytes");
}

#[tokio::test]
async fn bad_names_links_and_arguments_are_refused_with_their_cause() {
    let saved = Saved::new("").await;
    for name in ["line\nbreak", "good", "sub/file"] {
        saved.0.file(&format!("run/{name}"), b"bytes");
    }
    fs::write(saved.path("run").join(OsStr::from_bytes(b"latin-\xe9")), b"bytes").unwrap();
    symlink("loop", saved.path("run/loop")).unwrap();
    symlink("..", saved.path("run/sub/up")).unwrap();
    let failures = text(&saved.run("cp -r run quarry://saved/", 2).stdout);
    let causes = ["UTF-8", "line\\nbreak", "levels of symbolic", "link to a folder"];
    assert!(
        failures.lines().count() == 4 && failures.lines().zip(causes).all(|(it, cause)| it.contains(cause)),
        "{failures}"
    );
    assert_eq!(text(&saved.run("ls", 0).stdout), "run/good\nrun/sub/file\n");

    // Links in the destination lead no download out of it.
    let outside = saved.0.file("outside/good", b"untouched");
    fs::create_dir(saved.path("out")).unwrap();
    symlink(&outside, saved.path("out/good")).unwrap();
    symlink(saved.path("outside"), saved.path("out/sub")).unwrap();
    saved.refuses("cp -r quarry://saved/run/. out", 4, "2 of 2 keys failed");
    assert_eq!(tree(&saved.path("outside")), BTreeMap::from([("good".into(), b"untouched".to_vec())]));

    for (line, expected, cause) in [
        ("cp run quarry://saved/x", 2, "-r copies a folder"),
        ("cp run/good copy", 2, "must be quarry://NAMESPACE/KEY"),
        ("cp quarry://saved/run/good", 2, "destination is missing"),
        ("cp - quarry://saved/x/", 2, "standard input has no name"),
        ("cp run/good outside/good quarry://saved/x/", 2, "two sources"),
        ("cp run/good quarry://127.0.0.1:1?uuid=1", 2, "URL of a cluster"),
        ("cp quarry://saved/run/good copy --ttl 1h", 2, "need a destination in a namespace"),
        ("cp run/good quarry://saved/x --upload never --wait-origin", 2, "auto"),
        ("ls --cluster quarry://saved/run", 1, "names an object"),
        ("cp none quarry://saved/x", 3, "none: No such file"),
        ("cp quarry://saved/none copy", 3, "no key none"),
        ("cp -r quarry://saved/none/ copy", 3, "has no objects"),
        ("cp run/good quarry://none/x", 3, "namespace"),
        ("cp quarry://saved/run/good /dev/full", 5, "No space left"),
        ("put run/good run/good", 4, "created once"),
        ("put --replace run/good run/good", 2, "never overwritten"),
        ("put -n kv x run/good --wait-origin", 2, "need a namespace of objects"),
        ("persist --prefix none", 3, "no object's key"),
        ("namespace create x --class durable --ttl 1h", 2, "need --class objects"),
        ("namespace create x --origin gs://bucket", 2, "scheme is unknown"),
    ] {
        saved.refuses(line, expected, cause);
    }
    assert!(text(&saved.0.on("cp - quarry://kv/x").stderr).contains("holds values"));
    assert!(!saved.path("copy").exists());
}

#[tokio::test]
async fn streams_and_ranges_carry_more_than_a_value_can_hold() {
    let saved = Saved::new("--origin none").await;
    let bytes = pattern((64 << 20) + 12_345);
    let put = saved.pipe("put large --content-type application/x-test", &bytes);
    assert_eq!(code(&put), 0, "{}", text(&put.stderr));
    let stat = saved.rows("stat large", 0).remove(0);
    assert_eq!(stat["crc32c"], format!("{:08x}", crc32c::crc32c(&bytes)));
    assert_eq!((&stat["state"], &stat["content_type"]), (&"never".into(), &"application/x-test".into()));

    // The reader holds the transfer up for the whole default timeout, which therefore must be for each step.
    let mut slow = saved.command("get large").spawn().unwrap();
    let mut read = vec![0];
    slow.stdout.as_mut().unwrap().read_exact(&mut read).unwrap();
    tokio::time::sleep(Options::default().timeout).await;
    let slow = slow.wait_with_output().unwrap();
    assert!(code(&slow) == 0 && [read, slow.stdout].concat() == bytes, "{}", text(&slow.stderr));

    let end = bytes.len();
    for (range, expected) in
        [("4190000-8400000", 4_190_000..8_400_001), ("64MiB-", 64 << 20..end), ("-7", end - 7..end)]
    {
        assert!(
            saved.run(&format!("cp --range {range} quarry://saved/large -"), 0).stdout == bytes[expected],
            "{range}"
        );
    }
    saved.refuses("cp --range 1GiB- quarry://saved/large -", 2, "past the end");
    saved.run("cp quarry://saved/large direct", 0);
    assert!(fs::read(saved.path("direct")).unwrap() == bytes);
    saved.0.file("digits", b"0123456789");
    saved.run("cp --range 2-4 digits quarry://saved/window", 0);
    saved.run("cp --range 1-2 quarry://saved/large quarry://saved/piece", 0);
    assert_eq!(saved.rows("stat piece", 0)[0]["content_type"], "application/x-test");
    assert_eq!([b"ab", b"ab", b"ac"].map(|it| code(&saved.pipe("cp - quarry://saved/piped", it))), [0, 0, 4]);
    assert_eq!(saved.run("cat window piece none piped", 3).stdout, b"234\x01\x02ab");
    saved.run("get window piped -O got", 0);
    assert_eq!(tree(&saved.path("got")).into_values().collect::<Vec<_>>(), [&b"ab"[..], b"234"]);

    let mut closed = saved.command("cat large large").spawn().unwrap();
    closed.stdout.take().unwrap().read_exact(&mut [0; 5]).unwrap();
    let closed = closed.wait_with_output().unwrap();
    assert_eq!((code(&closed), text(&closed.stderr)), (0, String::new()), "a closed pipe is not an error");
}

#[tokio::test]
async fn ctrl_c_aborts_the_put_and_leaves_no_object() {
    let saved = Saved::new("").await;
    let mut child = saved.command("cp - quarry://saved/cut").stdin(Stdio::piped()).spawn().unwrap();
    let mut input = child.stdin.take().unwrap();
    input.write_all(&pattern(6 << 20)).unwrap();
    assert_eq!(saved.open_puts().await, 1);
    signal(child.id(), Signal::INT);
    let output = child.wait_with_output().unwrap();
    assert_eq!(output.status.signal(), Some(Signal::INT.as_raw()), "{}", text(&output.stderr));
    assert!(text(&output.stderr).contains("interrupted: 0 of 1 key"), "{}", text(&output.stderr));
    assert_eq!(saved.open_puts().await, 0, "the session does not wait for its expiry");
    saved.run("stat cut", 3);
}

#[tokio::test]
async fn every_command_shows_the_states_of_objects() {
    let saved = Saved::new("--upload manual --revalidate 0s").await;
    let listed = saved.rows("namespace list", 0).remove(0);
    assert_eq!((&listed[0]["class"], &listed[1]["class"]), (&"cache".into(), &"objects".into()));
    assert_eq!((&listed[1]["origin"], &listed[1]["upload"]), (&"folder://saved".into(), &"manual".into()));
    let check = saved.rows("origin check", 0).remove(0);
    assert_eq!((&check["nodes"][0]["ok"], &check["nodes"][0]["steps"][0]["name"]), (&true.into(), &"list".into()));

    saved.0.file("file", b"ours");
    saved.run("put --files run/a=file run/b=file taken=file", 0);
    saved.run("put scratch file --upload never", 0);
    saved.run("put late file --ttl 1ms", 0);
    assert_eq!(["run/a", "scratch"].map(|key| saved.state(key)), ["manual", "never"]);
    assert!(!saved.in_origin("run/a").exists());
    assert_eq!(text(&saved.run("persist --prefix run/", 0).stdout), "run/a: uploaded\nrun/b: uploaded\n");
    assert_eq!(fs::read(saved.in_origin("run/a")).unwrap(), b"ours");

    for key in ["taken", "foreign"] {
        fs::write(saved.in_origin(key), b"theirs").unwrap();
    }
    let rows = saved.rows("persist taken none run/a", 4);
    assert_eq!((&rows[1]["error"]["exit_code"], &rows[2]["state"]), (&3.into(), &"uploaded".into()));
    eventually("the hold to end", || (saved.state("late") == "expired").then_some(())).await;
    let rows = saved.rows("ls", 0);
    let states: Vec<_> = rows.iter().map(|row| row["state"].as_str().unwrap()).collect();
    assert_eq!(states, ["origin", "expired", "uploaded", "uploaded", "never", "conflict"]);
    assert!(text(&saved.run("stat taken", 0).stdout).contains("state    conflict"));
    assert_eq!(saved.run("cat foreign taken", 0).stdout, b"theirsours");
    assert_eq!(text(&saved.run("exists run/a foreign none run/b", 3).stdout), "2\n");
    saved.refuses("cp file quarry://saved/late", 4, "in state expired");

    let states = "objects: 5, uploaded: 2, conflict: 1, never: 1, expired: 1,";
    saved.shows("top --once", [states, "upload backlog: 0 bytes"]).await;
    saved.shows("doctor", ["1 object in state conflict", "1 object in state expired"]).await;
    saved.status_page_shows("1 object in state conflict").await;

    let removed = saved.rows("rm run/a taken late", 0);
    assert!(removed.iter().map(|row| row["foreign_object_stays"] == true).eq([false, true, false]), "{removed:?}");
    eventually("the origin's copy to go", || (!saved.in_origin("run/a").exists()).then_some(())).await;
    assert_eq!(fs::read(saved.in_origin("taken")).unwrap(), b"theirs");
    saved.run("get run/a", 3);

    fs::rename(saved.path("cluster/origin"), saved.path("unmounted")).unwrap();
    let check = saved.command("origin check folder://saved -o json").output().unwrap();
    assert!(code(&check) != 0 && text(&check.stdout).contains("no_container"), "{}", text(&check.stdout));
    fs::create_dir(saved.path("cluster/origin")).unwrap();
    saved.shows("doctor", ["folder://saved is not verified", "is not the origin's folder"]).await;
}

#[tokio::test]
async fn a_repeated_copy_with_stronger_options_is_a_conflict() {
    let saved = Saved::new("").await;
    saved.0.file("file", b"ours");
    for (index, (first, second, cause)) in [
        ("--upload never", "", "is never uploaded"),
        ("--upload manual", "", "waits for a persist"),
        ("--upload never --ttl 1h", "--upload never", "another TTL"),
        ("--upload never", "--upload never --copies 2", "fewer copies"),
        ("--content-type a/b", "--content-type a/c", "another content type"),
    ]
    .into_iter()
    .enumerate()
    {
        let copy = |options| format!("cp file quarry://saved/{index} {options}");
        saved.run(&copy(first), 0);
        saved.refuses(&copy(second), 4, cause);
        assert_eq!(saved.rows(&copy(first), 0)[0]["already_there"], true);
    }
    saved.refuses("cp file quarry://saved/4 --content-type a/c", 4, "also deletes it from the origin");
    saved.refuses("ls -n saved quarry://saved/", 2, "not a URL");
}

#[tokio::test]
async fn an_uploaded_object_that_another_program_removed_is_stored_again_and_a_replaced_one_is_left_alone() {
    let saved = Saved::new("--upload manual --revalidate 1h").await;
    saved.0.file("file", b"ours");
    saved.run("cp file quarry://saved/cached --wait-origin", 0);
    for line in ["persist cached", "cp file quarry://saved/cached --wait-origin"] {
        fs::remove_file(saved.in_origin("cached")).unwrap();
        saved.run(line, 0);
        assert_eq!(fs::read(saved.in_origin("cached")).unwrap(), b"ours", "{line}");
    }
    fs::write(saved.in_origin("cached"), b"theirs").unwrap();
    saved.refuses("persist cached", 4, "replaced or removed");
    saved.refuses("cp file quarry://saved/cached --wait-origin", 4, "replaced or removed");
    assert_eq!(saved.run("get cached", 0).stdout, b"ours");

    // The quota holds one object of this size, so each put evicts the pages of the previous one.
    saved.run("namespace create small --class objects --copies 1 --quota 5MiB --revalidate 0s", 0);
    saved.0.file("large", &pattern(3 << 20));
    for key in ["replaced", "removed", "last"] {
        saved.run(&format!("cp large quarry://small/{key} --wait-origin"), 0);
    }
    let origin = saved.path("cluster/origin/small");
    fs::write(origin.join("replaced"), b"theirs").unwrap();
    fs::remove_file(origin.join("removed")).unwrap();
    assert_eq!(saved.run("get -n small replaced", 0).stdout, b"theirs");
    assert!(text(&saved.run("stat -n small removed", 0).stdout).contains("has removed it from the origin"));
    saved.refuses("get -n small removed", 4, "replaced or removed");
    assert_eq!(saved.rows("cp large quarry://small/removed", 0)[0]["already_there"], false);
    assert!(saved.run("get -n small removed", 0).stdout == pattern(3 << 20));
}

#[tokio::test]
async fn a_delete_that_the_origin_refuses_fails_with_the_cause_and_degrades_the_cluster() {
    let saved = Saved::new("").await;
    saved.0.file("file", b"ours");
    saved.run("cp file quarry://saved/key --wait-origin", 0);
    fs::rename(saved.path("cluster/origin"), saved.path("moved")).unwrap();
    saved.refuses("rm key --timeout 60s", 1, "not in the origin: the origin's bucket, container or folder does not");
    saved.shows("doctor", ["the origin refused 1 delete", "cluster/origin"]).await;
    // The cause can name a key, and anyone can read the page.
    saved.status_page_shows("the cluster keeps trying: raft-admin health shows the cause\"").await;

    fs::rename(saved.path("moved"), saved.path("cluster/origin")).unwrap();
    let rm = || saved.command("rm key").output().unwrap();
    eventually("the delete to end", || (code(&rm()) == 3).then_some(())).await;
    assert!(!saved.in_origin("key").exists());
}

#[tokio::test]
async fn a_download_into_a_file_starts_over_if_the_origins_object_was_replaced() {
    let saved = Saved::new("--revalidate 1h").await;
    let (object, new) = (saved.in_origin("theirs"), pattern(5 << 20));
    fs::create_dir_all(object.parent().unwrap()).unwrap();
    fs::write(&object, vec![0; 6 << 20]).unwrap();
    assert_eq!(saved.run("cp --range 0-1 quarry://saved/theirs -", 0).stdout, [0; 2]);
    fs::write(&object, &new).unwrap();
    saved.run("cp quarry://saved/theirs copy", 0);
    assert!(fs::read(saved.path("copy")).unwrap() == new);
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_download_replaces_another_users_file_and_widens_no_access() {
    assert!(rustix::process::getuid().is_root(), "only root can create another user's file");
    let saved = Saved::new("").await;
    saved.pipe("put weights", b"new");
    let file = saved.path("weights");
    // Without CAP_CHOWN, root may change a file's group like any user, and may not give the file away.
    for (limits, expected) in [
        ("--clear-groups", (4001, 4002, 0o664)),
        ("--bounding-set=-chown --inh-caps=-chown --groups=4002", (0, 4002, 0o664)),
        ("--bounding-set=-chown --inh-caps=-chown --clear-groups", (0, 0, 0o644)),
    ] {
        fs::write(&file, b"old bytes").unwrap();
        chown(&file, Some(4001), Some(4002)).unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(0o664)).unwrap();
        let mut command = Command::new("setpriv");
        command.args(limits.split(' ')).args([env!("CARGO_BIN_EXE_quarry"), "cp", "quarry://saved/weights"]).arg(&file);
        let output = command.env("QUARRY_CLUSTER", &saved.0.cluster).output().unwrap();
        assert_eq!(code(&output), 0, "{limits}: {}", text(&output.stderr));
        assert_eq!(fs::read(&file).unwrap(), b"new");
        let found = file.metadata().unwrap();
        assert_eq!((found.uid(), found.gid(), found.mode() & 0o777), expected, "{limits}");
    }
}

#[tokio::test]
async fn ls_and_cp_serve_what_they_can_and_name_what_is_missing() {
    let saved = Saved::new("").await;
    saved.0.file("file", b"ours");
    saved.run("cp file quarry://saved/run/ours --wait-origin", 0);
    let long = format!("{0}/{0}/{0}", "l".repeat(200));
    for name in ["notes.", "a\\b", "dots../x", "line\nbreak", "tab\t/x", &long] {
        saved.0.file(&format!("cluster/origin/saved/run/{name}"), b"theirs");
    }
    fs::write(saved.in_origin("run").join(OsStr::from_bytes(b"latin-\xe9")), b"theirs").unwrap();
    symlink(saved.path("file"), saved.in_origin("run/link")).unwrap();
    let left_out = ["run/latin-\\xe9", "run/line\\nbreak", "run/link", &format!("run/{long}"), "run/tab\\t/"];
    let names_all = |output: &[u8]| {
        let output = text(output);
        assert!(left_out.iter().all(|name| output.contains(&format!("{name}: left out"))), "{output}");
    };

    let listed = saved.run("ls", 1);
    assert_eq!(text(&listed.stdout), "run/a\\\\b\nrun/dots../x\nrun/notes.\nrun/ours\n");
    names_all(&listed.stderr);
    let copied = saved.run("cp -r quarry://saved/run out", 1);
    names_all(&copied.stdout);
    assert!(text(&copied.stderr).contains("5 of 9 keys failed"), "{}", text(&copied.stderr));
    let files = [("a\\b", "theirs"), ("dots../x", "theirs"), ("notes.", "theirs"), ("ours", "ours")];
    assert_eq!(tree(&saved.path("out")), files.map(|(name, bytes)| (name.into(), bytes.into())).into());
    assert_eq!(saved.run("cp quarry://saved/run/notes. -", 0).stdout, b"theirs");
    saved.run("persist --prefix run/", 0);
    saved.refuses("cp file quarry://saved/run/notes.", 4, "exists");
    assert_eq!(text(&saved.run("ls --cluster-only", 0).stdout), "run/ours\n");

    fs::rename(saved.path("cluster/origin"), saved.path("unmounted")).unwrap();
    let listed = saved.run("ls", 6);
    assert_eq!(text(&listed.stdout), "run/ours\n");
    assert!(text(&listed.stderr).contains("--cluster-only"), "{}", text(&listed.stderr));
    for (line, folder, code) in [("", "partial", 6), ("--cluster-only", "wanted", 0)] {
        let copied = saved.run(&format!("cp -r quarry://saved/run {folder} {line}"), code);
        assert_eq!(text(&copied.stderr).contains("1 listing failed"), code == 6, "{}", text(&copied.stderr));
        assert_eq!(tree(&saved.path(folder)), [("ours".into(), b"ours".into())].into());
    }
}

#[tokio::test]
async fn markers_make_checkpoints_that_are_listed_pruned_and_rewound() {
    let saved = Saved::new("--upload manual").await;
    fs::write(saved.path("file"), "bytes").unwrap();
    saved.run("checkpoint ls quarry://saved/run --latest", 3);
    saved.refuses("checkpoint ls quarry://svaed/run --latest", 2, "svaed");
    saved.refuses("put run/1/.metadata file --after run/1/a", 3, "run/1/a");
    for (step, option) in [(1, "--after quarry://saved/run/1/a"), (2, "--after-prefix run/2/ --wait-origin")] {
        saved.run(&format!("put run/{step}/a file"), 0);
        saved.run(&format!("put run/{step}/.metadata file {option}"), 0);
    }
    assert_eq!(saved.state("run/2/a"), "uploaded");
    let column =
        |line: &str, name: &str| Value::from_iter(saved.rows(line, 0).into_iter().map(|row| row[name].clone()));
    assert_eq!(column("checkpoint ls quarry://saved/run/", "in_origin"), serde_json::json!([false, true]));
    assert_eq!(text(&saved.run("checkpoint ls quarry://saved/run --latest", 0).stdout), "quarry://saved/run/2\n");
    let prune = "checkpoint prune quarry://saved/run --keep 1";
    assert_eq!(column(&format!("{prune} --dry-run"), "action"), serde_json::json!(["dry_run", "kept"]));
    assert_eq!(column(prune, "action"), serde_json::json!(["deleted", "kept"]));
    saved.run("stat run/1/a", 3);

    for (step, upload) in [(20, "manual"), (30, "manual"), (3, "never")] {
        saved.run(&format!("put run/{step}/a file --upload {upload}"), 0);
        saved.run(&format!("put run/{step}/.metadata file --after run/{step}/a --upload {upload}"), 0);
    }
    let kept = saved.run(&format!("{prune} --keep-every 10"), 0);
    assert!(!text(&kept.stdout).contains("deleted") && text(&kept.stderr).contains("rewind it to step 3"));
    saved.refuses("checkpoint rewind quarry://saved/run 4", 2, "the nearest is 3");
    assert_eq!(column("checkpoint rewind quarry://saved/run 3", "step"), serde_json::json!([20, 30]));
    assert_eq!(column("checkpoint persist quarry://saved/run 3", "in_origin"), serde_json::json!([true]));
    saved.run("put run/step_02/a file", 0);
    saved.refuses("checkpoint rm quarry://saved/run 2", 2, "run/2 and run/step_02");
    saved.run("rm -r quarry://saved/run/step_02", 0);
    saved.run("checkpoint rm quarry://saved/run 2", 0);
    saved.run("checkpoint rm quarry://saved/run 2", 3);
    assert_eq!(text(&saved.run("checkpoint ls quarry://saved/run --latest", 0).stdout), "quarry://saved/run/3\n");
    saved.run("rm run/3/a", 0);
    saved.refuses("checkpoint ls quarry://saved/run --latest", 1, "run/3 is broken");
    saved.refuses("checkpoint rewind quarry://saved/run 3", 2, "3, which is broken (run/3/a is missing)");

    saved.run("put part file", 0);
    saved.run("put marker file --after part", 0);
    saved.run("rm part", 0);
    saved.refuses("persist marker", 1, "put the marker again");
}
