//! `quarry keys master` and `quarry up --encrypt`.

use crate::{Up, code, eventually, quarry, text};
use rustix::process::Signal;
use std::fs;

#[tokio::test]
async fn a_folder_stays_encrypted_and_a_missing_key_is_never_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let (folder, key) = (dir.path().join("cluster"), dir.path().join("cluster/master.key"));
    for options in [&["--encrypt"][..], &[]] {
        let mut up = Up::with_options(dir.path(), &[options, &["--region", "16MiB"]].concat());
        up.ready().await;
        assert!(["meta-1", "data-101"].iter().all(|member| folder.join(member).join("data/keys").exists()));
        up.signal(Signal::INT);
        assert!(eventually("quarry up to end", || up.child.try_wait().unwrap()).await.success());
    }
    let log = fs::read_to_string(dir.path().join("up.log")).unwrap();
    assert_eq!(log.matches("The nodes encrypt their files").count(), 2, "{log}");

    let before = fs::read(&key).unwrap();
    let again = quarry().args(["keys", "master", "--out"]).arg(&key).output().unwrap();
    assert_eq!((code(&again), fs::read(&key).unwrap()), (4, before));

    fs::remove_file(&key).unwrap();
    let mut check = quarry();
    check.args(["datanode", "--check-config", "--config"]).arg(folder.join("data-101/config.toml"));
    for output in [check.output(), quarry().args(["up", "--encrypt", "--dir"]).arg(&folder).output()] {
        let output = output.unwrap();
        assert!(code(&output) != 0 && text(&output.stderr).contains("master.key: No such file"), "{output:?}");
    }
    assert!(!key.exists());
}
