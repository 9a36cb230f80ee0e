//! The gateway of `quarry up`, through its socket. The tests with S3 clients are in `client/python/tests/gateway`.

use crate::{DEADLINE, Up, code, quarry, text};
use std::{fs, process::Command};

/// Sends a request, asserts the status of the reply, and returns its body.
fn request(up: &Up, method: &str, path: &str, options: &[&str], status: &str) -> String {
    let mut curl = Command::new("curl");
    curl.args(["--disable", "--silent", "--show-error", "--noproxy", "*", "--write-out", "%{stderr}%{http_code}"]);
    curl.arg("--max-time").arg(DEADLINE.as_secs().to_string()).arg("--unix-socket").arg(up.dir.join("gateway.sock"));
    let output = curl.args(["--request", method]).args(options).arg(format!("http://quarry{path}")).output().unwrap();
    assert_eq!(text(&output.stderr), status, "{method} {path}: {}", text(&output.stdout));
    text(&output.stdout)
}

#[tokio::test]
async fn an_object_is_stored_read_listed_uploaded_and_deleted_over_s3() {
    let dir = tempfile::tempdir().unwrap();
    let mut up = Up::with_options(dir.path(), &["--region", "256MiB", "--gateway"]);
    let cluster = up.ready().await;
    request(&up, "PUT", "/saved", &[], "200");
    request(&up, "PUT", "/saved/note", &["--data-binary", "hello", "--header", "Content-Type: text/plain"], "200");

    assert_eq!(request(&up, "GET", "/saved/note", &[], "200"), "hello");
    assert_eq!(request(&up, "GET", "/saved/note", &["--range", "1-3"], "206"), "ell");
    assert!(request(&up, "GET", "/saved?list-type=2", &[], "200").contains("<Key>note</Key>"));
    let read = quarry().args(["get", "--namespace", "saved", "note", "--cluster"]).arg(cluster).output().unwrap();
    assert_eq!((code(&read), text(&read.stdout).as_str()), (0, "hello"), "{read:?}");

    request(&up, "POST", "/saved/note?persist", &[], "200");
    assert_eq!(fs::read(up.dir.join("origin/saved/note")).unwrap(), b"hello");

    request(&up, "DELETE", "/saved/note", &[], "204");
    assert!(request(&up, "GET", "/saved/note", &[], "404").contains("NoSuchKey"));
}
