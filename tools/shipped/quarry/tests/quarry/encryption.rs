//! `quarry keys master` and `quarry up --encrypt`.

use crate::{Up, code, eventually, quarry, text, values::Fixture};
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

    let check = |daemon: &str, config: &str| {
        quarry().args([daemon, "--check-config", "--config"]).arg(folder.join(config)).output().unwrap()
    };
    let configs = [("meta", "meta-1/config.toml"), ("datanode", "data-101/config.toml")];
    assert!(configs.iter().all(|(daemon, config)| code(&check(daemon, config)) == 0));
    fs::write(&key, "fb".repeat(32)).unwrap();
    for (daemon, config) in configs {
        let wrong = check(daemon, config);
        assert!(code(&wrong) == 1 && text(&wrong.stderr).contains("is needed, but only"), "{wrong:?}");
        let mut settings: toml::Table = fs::read_to_string(folder.join(config)).unwrap().parse().unwrap();
        settings.remove("encryption").unwrap();
        let without = config.replace("config", "without");
        fs::write(folder.join(&without), settings.to_string()).unwrap();
        let absent = check(daemon, &without);
        assert!(code(&absent) == 1 && text(&absent.stderr).contains("is encrypted: set"), "{absent:?}");
    }

    fs::remove_file(&key).unwrap();
    let up = quarry().args(["up", "--encrypt", "--dir"]).arg(&folder).output().unwrap();
    for output in [check("datanode", "data-101/config.toml"), up] {
        assert!(code(&output) != 0 && text(&output.stderr).contains("master.key: No such file"), "{output:?}");
        assert!(!text(&output.stderr).contains("node drains"), "the log of an earlier run is quoted: {output:?}");
    }
    assert!(!key.exists());
}

#[tokio::test]
async fn check_config_beside_a_running_node_says_whether_its_journal_has_room_for_encryption() {
    let fixture = Fixture::new().await;
    fixture.done("namespace create kept --class durable --copies 1");
    for key in ["a", "b", "c"] {
        fixture.done(&format!("put -n kept {key} {}", fixture.file("value", &vec![7; 512 << 10]).display()));
    }
    let (key, node) = (fixture.dir.path().join("master.key"), fixture.dir.path().join("cluster/data-101"));
    fixture.done(&format!("keys master --out {}", key.display()));
    let check = |size: &str| {
        let mut command = quarry();
        command.args(["datanode", "--check-config", "--config"]).arg(node.join("config.toml"));
        command.args(["--set", &format!("encryption.master_key_file={}", key.display())]);
        command.args(["--set", &format!("journal.size={size}")]).output().unwrap()
    };
    let (small, large) = (check("1MiB"), check("1GiB"));
    assert!(code(&small) == 1 && text(&small.stderr).contains("raise journal.size to at least"), "{small:?}");
    assert_eq!((code(&large), node.join("data/keys").exists()), (0, false), "{large:?}");
}
