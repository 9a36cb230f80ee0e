//! Only commands that transfer values load libfabric. Without it they print an install hint, and the others still work.

use crate::{Up, code, quarry, text};
use std::{fs, process::Output};

#[tokio::test]
async fn only_commands_that_transfer_values_need_libfabric() {
    let dir = tempfile::tempdir().unwrap();
    let mut up = Up::start(dir.path());
    let cluster = up.ready().await;
    // An invalid file shadows the system's library.
    let broken = tempfile::tempdir().unwrap();
    fs::write(broken.path().join("libfabric.so.1"), "no library").unwrap();
    let run = |arguments: &[&str], has_library: bool| -> Output {
        let mut command = quarry();
        command.args(arguments).env("QUARRY_CLUSTER", &cluster).env("QUARRY_NAMESPACE", "kv");
        if !has_library {
            command.env("LD_LIBRARY_PATH", broken.path()).env("QUARRY_LIBFABRIC", "host");
        }
        command.output().unwrap()
    };
    let done = |arguments: &[&str], has_library| {
        let output = run(arguments, has_library);
        assert_eq!(code(&output), 0, "{arguments:?}: {}", text(&output.stderr));
        text(&output.stdout)
    };
    done(&["namespace", "create", "kv", "--copies", "1"], false);
    let value = dir.path().join("value");
    fs::write(&value, "bytes").unwrap();
    let value = value.to_str().unwrap();
    done(&["put", "k", value], true);
    assert!(done(&["ls"], false).contains('k'));
    assert!(done(&["stat", "k"], false).contains('k'));
    done(&["exists", "k"], false);
    for needing in [&["get", "k"][..], &["put", "other", value]] {
        let output = run(needing, false);
        let error = text(&output.stderr);
        assert_eq!(code(&output), 1, "{needing:?}: {error}");
        assert!(error.contains("libfabric cannot be loaded") && error.contains("apt install libfabric1"), "{error}");
    }
    done(&["rm", "k"], false);
    let output = run(&["doctor", "--data-dir", dir.path().to_str().unwrap()], false);
    let report = text(&output.stdout);
    assert!(code(&output) == 1 && report.contains("apt install libfabric1"), "{report}");
}
