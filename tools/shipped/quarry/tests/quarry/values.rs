//! Writing, reading and inspecting values from the command line.

use crate::{Up, code, quarry, text};
use crc32c::crc32c;
use serde_json::Value;
use std::{
    ffi::{OsStr, OsString},
    fs,
    io::{Read as _, Write as _},
    os::unix::ffi::OsStringExt as _,
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
};

/// A running cluster with the namespace `kv`.
pub(crate) struct Fixture {
    _up: Up,
    pub(crate) dir: tempfile::TempDir,
    pub(crate) cluster: PathBuf,
}

impl Fixture {
    pub(crate) async fn new() -> Self {
        Self::with_region("16MiB").await
    }

    pub(crate) async fn with_region(region: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut up = Up::with_region(dir.path(), region);
        let cluster = up.ready().await;
        let fixture = Self { _up: up, dir, cluster };
        fixture.done("namespace create kv --copies 1");
        fixture
    }

    pub(crate) fn command<S: AsRef<OsStr>>(&self, arguments: impl IntoIterator<Item = S>) -> Command {
        let mut command = quarry();
        command.env("QUARRY_CLUSTER", &self.cluster).env("QUARRY_NAMESPACE", "kv").args(arguments);
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    pub(crate) fn on(&self, line: &str) -> Output {
        self.command(line.split(' ')).output().unwrap()
    }

    /// Runs a command that must succeed and returns its standard output.
    pub(crate) fn done(&self, line: &str) -> Vec<u8> {
        let output = self.on(line);
        assert_eq!(code(&output), 0, "{line}: {}", text(&output.stderr));
        output.stdout
    }

    pub(crate) fn lines(&self, line: &str) -> Vec<String> {
        text(&self.done(line)).lines().map(str::to_owned).collect()
    }

    pub(crate) fn file(&self, name: &str, bytes: &[u8]) -> PathBuf {
        let path = self.dir.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, bytes).unwrap();
        path
    }

    pub(crate) fn path(&self, name: &str) -> String {
        self.dir.path().join(name).display().to_string()
    }
}

pub(crate) fn rows(bytes: &[u8]) -> Vec<Value> {
    text(bytes).lines().map(|row| serde_json::from_str(row).unwrap_or_else(|_| panic!("no JSON: {row}"))).collect()
}

#[tokio::test]
async fn files_and_folders_round_trip() {
    let fixture = Fixture::new().await;
    let bytes: Vec<u8> = (0..100_000_u32).flat_map(u32::to_le_bytes).collect();
    fixture.file("tree/a.bin", &bytes);
    fixture.file("tree/deep/b", b"\x00\xff\n");
    fixture.file("tree/deep/empty", b"");
    fixture.file("single.txt", b"single");

    let put = format!("put -v --prefix run/ --files {} x=y={}", fixture.path("tree"), fixture.path("single.txt"));
    let failed = fixture.on(&put);
    assert_eq!(code(&failed), 3, "there is no file y=..");
    assert!(text(&failed.stdout).lines().any(|row| row.starts_with("run/x: y=")), "{}", text(&failed.stdout));
    let stderr = text(&failed.stderr);
    assert!(
        stderr.contains("3 of 4 keys, ") && stderr.contains(" MiB/s") && stderr.contains("1 of 4 keys failed"),
        "{stderr}"
    );

    fixture.done(&format!("put --files {0} named={0}", fixture.path("single.txt")));
    assert_eq!(fixture.lines("ls"), ["named", "run/a.bin", "run/deep/b", "run/deep/empty", "single.txt"]);
    assert_eq!(fixture.done("cat single.txt run/deep/b run/deep/empty named"), b"single\x00\xff\nsingle");

    let out = fixture.path("out");
    let got = rows(&fixture.done(&format!("get -o json -O {out} run/a.bin run/deep/b run/deep/empty")));
    assert_eq!((&got[0]["key"], &got[0]["bytes"]), (&"run/a.bin".into(), &400_000.into()));
    for name in ["a.bin", "deep/b", "deep/empty"] {
        let read = |root: &Path| fs::read(root.join(name)).unwrap();
        assert!(read(&fixture.dir.path().join("out/run")) == read(&fixture.dir.path().join("tree")), "{name}");
    }
    fixture.done(&format!("get named -O {out}/"));
    assert_eq!(fs::read(fixture.dir.path().join("out/named")).unwrap(), b"single");

    let some = fixture.on("cat named none single.txt");
    assert_eq!((code(&some), &some.stdout[..]), (3, &b"singlesingle"[..]), "the other values are still written");
    assert!(text(&some.stderr).contains("none"), "{}", text(&some.stderr));
    assert_eq!(code(&fixture.on("get named single.txt")), 2, "two values need a folder");

    let mut put = fixture.command(["put", "--files", "piped=-"]).stdin(Stdio::piped()).spawn().unwrap();
    put.stdin.take().unwrap().write_all(b"from a pipe").unwrap();
    assert!(put.wait().unwrap().success());
    assert_eq!(fixture.done("get piped"), b"from a pipe");
    let escaping = fixture.on("put ../escape /dev/null");
    assert_eq!(code(&escaping), 0, "a key may be anything: {}", text(&escaping.stderr));
    assert_eq!(code(&fixture.on(&format!("get -O {out}/ ../escape"))), 2, "a key cannot escape the folder");
    assert!(!fixture.dir.path().join("escape").exists());
}

#[tokio::test]
async fn stat_ls_and_exists_report_metadata_for_any_key() {
    let fixture = Fixture::new().await;
    for number in 0..5 {
        fixture.file(&format!("tree/{number}"), &vec![number; 1000 + usize::from(number)]);
    }
    let written = rows(&fixture.done(&format!("put -o json --prefix block/ --files {}", fixture.path("tree"))));

    let stat = rows(&fixture.done("stat -o json block/3 block/0"));
    assert_eq!((&stat[0]["key"], &stat[0]["bytes"]), (&"block/3".into(), &1003.into()));
    assert_eq!(stat[0]["version"], written[3]["version"]);
    assert_eq!(stat[0]["crc32c"], format!("{:08x}", crc32c(&[3; 1003])));
    let copies = stat[0]["copies"].as_array().unwrap();
    assert_eq!((copies.len(), &copies[0]["node"], &copies[0]["region"]), (1, &101.into(), &0.into()));
    let shown = text(&fixture.done("stat block/3"));
    assert!(shown.contains("bytes    1003") && shown.contains("region 0"), "{shown}");
    let some = fixture.on("stat -o json block/1 none");
    assert_eq!(code(&some), 3);
    assert_eq!(rows(&some.stdout)[1]["error"]["code"], "not_found");

    assert_eq!(fixture.lines("ls block/ --limit 2"), ["block/0", "block/1"]);
    assert_eq!(fixture.lines("ls block/ --after block/2"), ["block/3", "block/4"]);
    assert!(fixture.lines("ls other/").is_empty());
    let long = fixture.lines("ls -l block/4");
    assert!(long[0].contains("1004") && long[0].ends_with("block/4"), "{long:?}");
    assert_eq!(rows(&fixture.done("ls -o json --limit 1"))[0]["bytes"], 1000);

    assert_eq!(fixture.lines("exists block/0 block/1"), ["2"]);
    let run = fixture.on("exists -o json block/0 none block/1");
    assert_eq!(code(&run), 3);
    let row = &rows(&run.stdout)[0];
    assert_eq!((&row["run"], &row["of"], &row["first_missing"]["key"]), (&1.into(), &3.into(), &"none".into()));

    let binary = OsString::from_vec(b"z\xff\n\\".to_vec());
    for key in [OsStr::new("zürich/鍵"), &binary] {
        let put = fixture.command([OsStr::new("put"), key, OsStr::new("/dev/null")]).output().unwrap();
        assert_eq!(code(&put), 0, "{}", text(&put.stderr));
    }
    assert_eq!(fixture.lines("ls z"), ["zürich/鍵", "z\\xff\\x0a\\\\"]);
    let listed = rows(&fixture.done("ls -o json z"));
    assert_eq!((&listed[1]["key"], &listed[1]["key_hex"]), (&Value::Null, &"7aff0a5c".into()));
    assert_eq!(fixture.lines("ls --key-hex 7aff"), ["7aff0a5c"]);
    fixture.done("rm --key-hex 7aff0a5c");
    assert!(fixture.lines("ls --key-hex 7aff").is_empty());
}

#[tokio::test]
async fn a_closed_pipe_is_not_an_error() {
    let fixture = Fixture::new().await;
    fixture.file("value", &[7; 300_000]);
    let name = fixture.path("value");
    fixture.done(&format!("put --files 0={name} 1={name} 2={name} 3={name}"));
    for line in ["cat 0 1 2 3", "ls", "stat 0 1 2 3"] {
        let mut child = fixture.command(line.split(' ')).spawn().unwrap();
        child.stdout.take().unwrap().read_exact(&mut [0; 1]).unwrap();
        let ended = child.wait_with_output().unwrap();
        assert_eq!((code(&ended), text(&ended.stderr)), (0, String::new()), "{line}");
    }
}

#[tokio::test]
async fn put_options_need_a_durable_namespace_and_show_in_stat() {
    let fixture = Fixture::new().await;
    fixture.done("namespace create kept --class durable");
    let put = format!("put k {} --copies 1 --ttl 1h --bulk", fixture.file("value", b"bytes").display());
    assert_eq!(code(&fixture.on(&put)), 2);
    fixture.done(&format!("{put} -n kept"));

    let stat = rows(&fixture.on("stat -n kept -o json k none").stdout);
    assert_eq!((&stat[0]["state"], &stat[1]["state"]), (&"present".into(), &"not_found".into()));
    assert_eq!((&stat[0]["copies_wanted"], &stat[0]["journaled"][0]["available"]), (&1.into(), &true.into()));
    assert!(stat[0]["copies"].as_array().unwrap().is_empty(), "a bulk value is not in memory");
    assert!((1..=3_600_000).contains(&stat[0]["hold_left_ms"].as_u64().unwrap()));
    assert!(fixture.lines("stat -n kept k").contains(&"  holders  1 of 1 wanted".to_owned()));
    assert_eq!(fixture.done("get -n kept k"), b"bytes");

    // The same bytes count as written only if they are kept as requested.
    let repeat = format!("--files k={}", fixture.file("value", b"bytes").display());
    for (options, expected) in [("--copies 1 --ttl 1h", 0), ("--copies 1", 4)] {
        assert_eq!(code(&fixture.on(&format!("put -n kept {options} {repeat}"))), expected, "{options}");
    }
}
