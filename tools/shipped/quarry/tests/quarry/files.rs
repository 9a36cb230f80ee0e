//! `put --files` and `get -O` continue after a failed key, report it, and never lose a file.

use crate::{
    code, text,
    values::{Fixture, rows},
};
use std::{
    fs::{self, File},
    io::{BufRead as _, BufReader, Read as _},
    os::unix::{ffi::OsStrExt as _, process::ExitStatusExt as _},
    path::Path,
    process::{Child, Command, Output},
};

/// Builds a command that runs in the test's working directory.
fn within(fixture: &Fixture, line: &str) -> Command {
    let mut command = fixture.command(line.split(' '));
    command.current_dir(fixture.dir.path().join("here"));
    command
}

fn run_expecting(fixture: &Fixture, line: &str, expected: i32) -> Output {
    let output = within(fixture, line).output().unwrap();
    assert_eq!(code(&output), expected, "{line}: {}{}", text(&output.stdout), text(&output.stderr));
    output
}

fn interrupt(child: &Child) {
    let pid = rustix::process::Pid::from_raw(i32::try_from(child.id()).unwrap()).unwrap();
    rustix::process::kill_process(pid, rustix::process::Signal::INT).unwrap();
}

/// Asserts that SIGINT ended the child and returns its standard error.
fn ended_by_interrupt(mut child: Child) -> String {
    let mut stderr = String::new();
    child.stderr.take().unwrap().read_to_string(&mut stderr).unwrap();
    assert_eq!(child.wait().unwrap().signal(), Some(rustix::process::Signal::INT.as_raw()), "{stderr}");
    stderr
}

fn pipe(path: &Path) {
    let made = Command::new("mkfifo").arg(path).status().unwrap();
    assert!(made.success());
}

#[tokio::test]
async fn put_uses_file_names_as_keys_and_resumes_when_repeated() {
    let fixture = Fixture::new().await;
    for (name, bytes) in [("x=y", "A"), ("y", "B"), ("date=2025-01-01/part", "C")] {
        fixture.file(&format!("here/{name}"), bytes.as_bytes());
    }
    run_expecting(&fixture, "put --files date=2025-01-01 x=y y", 0);
    assert_eq!(fixture.lines("ls"), ["part", "x=y", "y"]);
    assert_eq!(fixture.done("cat x=y y part"), b"ABC");

    // Repeat with a new file, a path too long for a key, and then a changed file.
    let long = ["a", "b", "c"].map(|letter| letter.repeat(200)).join("/");
    fixture.file(&format!("here/sub/{long}"), b"");
    fixture.file("here/sub/new", b"D");
    let again = run_expecting(&fixture, "put --files x=y y sub", 2);
    let (rows_of_text, stderr) = (text(&again.stdout), text(&again.stderr));
    assert!(rows_of_text.lines().any(|row| row.contains("c: a key has 1 to 512 bytes, found 602")), "{rows_of_text}");
    assert!(
        stderr.contains("2 of 4 keys already had the same bytes") && stderr.contains("1 of 4 keys failed"),
        "{stderr}"
    );
    assert_eq!(fixture.done("get new"), b"D");
    let all = run_expecting(&fixture, "put -o json -v --files x=y y date=2025-01-01", 0);
    assert!(rows(&all.stdout).iter().all(|row| row["already_there"] == true && row["bytes"] == 1));
    assert_eq!(rows(&all.stderr)[0]["summary"]["already_there"], 3);
    fixture.file("here/y", b"E");
    let changed = run_expecting(&fixture, "put -o json --files x=y y", 4);
    assert_eq!(rows(&changed.stdout)[1]["error"]["code"], "conflict");
    assert_eq!(fixture.done("get y"), b"B");
    run_expecting(&fixture, "put x=y x=y", 4);

    // The first batch completes, and the second blocks on a pipe.
    for number in 0..512 {
        fixture.file(&format!("here/many/{number:03}"), number.to_string().as_bytes());
    }
    pipe(&fixture.dir.path().join("here/pipe"));
    let mut put = within(&fixture, "put --prefix many/ --files many pipe").spawn().unwrap();
    let written = BufReader::new(put.stdout.take().unwrap()).lines().take(512).map(Result::unwrap);
    assert_eq!(written.count(), 512);
    interrupt(&put);
    let stderr = ended_by_interrupt(put);
    assert!(stderr.contains("interrupted: 512 of 513 keys, ") && stderr.contains("the same command again"), "{stderr}");
    fs::remove_file(fixture.dir.path().join("here/pipe")).unwrap();
    fixture.file("here/pipe", b"");
    let rest = run_expecting(&fixture, "put -v --prefix many/ --files many pipe", 0);
    assert!(text(&rest.stderr).contains("513 of 513 keys (512 there already)"), "{}", text(&rest.stderr));
}

#[tokio::test]
async fn get_preserves_files_on_failure_and_reports_each_error() {
    let fixture = Fixture::new().await;
    let here = fixture.dir.path().join("here");
    let old = fixture.file("here/old", b"old bytes");
    let value = fixture.file("value", &[7; 300_000]).display().to_string();
    fixture.done(&format!(
        "put --files {}",
        ["big", "run", "run/log", "dir/", "b"].map(|key| format!("{key}={value}")).join(" ")
    ));

    // A file size limit simulates a full disk.
    let mut small = Command::new("sh");
    let line = "trap '' XFSZ; ulimit -f 100; exec \"$0\" get big -O old";
    small.args(["-c", line, env!("CARGO_BIN_EXE_quarry")]).current_dir(&here);
    let output = small.env("QUARRY_CLUSTER", &fixture.cluster).env("QUARRY_NAMESPACE", "kv").output().unwrap();
    assert!(code(&output) == 1 && text(&output.stderr).contains("old: File too large"), "{}", text(&output.stderr));
    assert_eq!(fs::read(&old).unwrap(), b"old bytes");
    assert_eq!(fs::read_dir(&here).unwrap().count(), 1, "nothing is left over");
    run_expecting(&fixture, "get big -O old", 0);
    assert!(fs::read(&old).unwrap() == [7; 300_000]);

    let mut command = within(&fixture, "get big -o json");
    let full = command.stdout(File::options().write(true).open("/dev/full").unwrap()).output().unwrap();
    let error = &rows(&full.stderr)[0]["error"];
    assert_eq!((code(&full), &error["code"]), (5, &"no_space".into()));
    assert!(error["message"].as_str().unwrap().starts_with("standard output: "), "{error}");
    assert!(error["hint"].as_str().unwrap().contains("not the cluster"), "{error}");
    assert_eq!(run_expecting(&fixture, "get big -O /dev/stdout", 0).stdout.len(), 300_000);

    let some = run_expecting(&fixture, "get -o json run dir/ run/log none b ../b -O out", 2);
    let results = rows(&some.stdout);
    let codes: Vec<_> = results.iter().map(|row| row["error"]["code"].as_str().unwrap_or("done")).collect();
    assert_eq!(codes, ["done", "usage", "conflict", "not_found", "done", "usage"]);
    assert!(results[2]["error"]["message"].as_str().unwrap().starts_with("out/run is in the way"), "{}", results[2]);
    assert!(here.join("out/b").is_file() && !here.join("b").exists());

    // The first value is written, and the second blocks on a pipe.
    pipe(&here.join("out/big"));
    let mut get = within(&fixture, "get b big -o json -O out").spawn().unwrap();
    assert_eq!(BufReader::new(get.stdout.take().unwrap()).lines().take(1).count(), 1);
    interrupt(&get);
    let stderr = ended_by_interrupt(get);
    let summary = &rows(stderr.as_bytes())[0]["summary"];
    assert_eq!((&summary["keys"], &summary["interrupted"]), (&1.into(), &true.into()), "{stderr}");
    let names = fs::read_dir(here.join("out")).unwrap().map(|it| it.unwrap().file_name());
    assert!(names.into_iter().all(|name| !name.as_bytes().starts_with(b".quarry")));
}
