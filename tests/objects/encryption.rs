//! Encryption at rest as an operator meets it. One cluster goes through all steps, from plain folders to a restore.

use crate::{
    rig::{FIRST, Rig, SECOND, Setup},
    site::{PATIENCE, Site, content},
    store::Backend,
};
use bytes::Bytes;
use futures::future::join_all;
use quarry_client::{Metadata, Namespace, NamespaceSpec, ObjectOptions, PutMode, UploadMode};
use quarry_tests::{Member, Signal, calls, cluster::fresh_name, eventually, limited, tools};
use serde_json::Value;
use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
    fs,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
};

const META: Member = Member::Meta(1);
/// The texts that a plain cluster keeps on its disks, each after [`MARK`]. A cache value is only in memory.
const ON_DISK: [&str; 9] = [
    "cache-key",
    "deleted-key",
    "deleted-value",
    "durable-key",
    "durable-value",
    "metadata",
    "object-key",
    "object-value",
    "origin-value",
];
const MARK: &str = "SECRET-";
/// Eight times as much is an object of two pages.
const BYTES: usize = 600_001;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_cluster_is_encrypted_rotated_repaired_and_restored() {
    let mut cluster = Box::pin(Cluster::start()).await;
    Box::pin(cluster.turn_encryption_on()).await;
    let encrypted_backup = cluster.save("encrypted").await;
    assert_eq!(marked(std::slice::from_ref(&encrypted_backup)).await, BTreeMap::new());
    Box::pin(cluster.rotate_both_keys_under_a_writer()).await;
    Box::pin(cluster.miss_the_key()).await;
    Box::pin(cluster.alter_ciphertext()).await;
    Box::pin(cluster.read_with_one_holder_dead()).await;
    Box::pin(cluster.restore(&encrypted_backup)).await;
    cluster.assert_nothing_in_plain().await;
    Box::pin(cluster.refuse_new_plain_nodes()).await;

    let logs = cluster.rig.logs();
    let keys = fs::read_to_string(cluster.rig.cluster.master_key_file()).unwrap();
    assert_eq!(keys.lines().map(|line| logs.contains(&line[..16])).collect::<Vec<_>>(), [false, false]);
}

struct Cluster {
    rig: Rig,
    site: Site,
    cache: Namespace,
    durable: Namespace,
}

impl Cluster {
    async fn start() -> Self {
        let config = &[("journal.size", "256MiB"), ("journal.scrub_rate", "128MiB/s")];
        let rig = Setup { metas: 3, config, ..Setup::default() }.start().await;
        let site = rig.site(Backend::Folder).await;
        let cache = limited::create_namespace(&site.client, NamespaceSpec::cache(fresh_name("cache"))).await.unwrap();
        let durable = limited::create_namespace(&site.client, NamespaceSpec::durable(fresh_name("durable")))
            .await
            .unwrap()
            .fresh();
        Self { rig, site, cache, durable }
    }

    async fn turn_encryption_on(&mut self) {
        Box::pin(self.write("before")).await;
        eventually(PATIENCE, "the search finds every kind of text in the plain folders", async || {
            let found: BTreeSet<String> = marked(&self.folders()).await.into_values().flatten().collect();
            ON_DISK.iter().all(|text| found.contains(*text)).then_some(())
        })
        .await;
        assert!(!marked(&[self.save("plain").await]).await.is_empty());
        let refusal = self.admin(&["rotate-data-key", "101"]).await.expect_failure();
        assert!(refusal.contains("data node 101 is not encrypted"), "{refusal}");

        self.rig.cluster.encrypt().unwrap();
        for member in [FIRST].into_iter().chain(self.rig.cluster.metas()).chain([SECOND]) {
            if member == META {
                let path = self.rig.cluster.dir().join("partly");
                let saved = self.rig.cluster.raft_admin(&["snapshot", "save", path.to_str().unwrap()]).await;
                let warning = "the backup is plain, and shows keys and metadata that are encrypted on data node 101;";
                assert!(saved.succeeded() && saved.stderr.contains(warning), "{saved:?}");
            }
            if member == SECOND {
                eventually(PATIENCE, "health names the plain node", async || {
                    let warnings = self.rig.cluster.raft_admin(&["health"]).await.json()["warnings"].to_string();
                    warnings.contains("only partly encrypted: data node 102").then_some(())
                })
                .await;
            }
            self.rig.cluster.kill(member, Signal::TERM).await.unwrap();
            self.rig.revive().await;
        }
        self.admin(&["status", "--wait", "80s"]).await.expect_success();
        self.assert_nothing_in_plain().await;
        Box::pin(self.write("after")).await;
        self.assert_nothing_in_plain().await;
        self.assert_all_readable().await;
    }

    async fn refuse_new_plain_nodes(&mut self) {
        let cluster = &mut self.rig.cluster;
        let (meta, address) = cluster.add_meta().unwrap();
        for member in [meta, SECOND] {
            cluster.kill(member, Signal::KILL).await.unwrap();
            // The new meta node may not have created it yet.
            drop(fs::remove_dir_all(cluster.member_dir(member).join("data")));
            let file = cluster.member_dir(member).join("config.toml");
            fs::write(&file, fs::read_to_string(&file).unwrap().replace("master_key_file", "# ")).unwrap();
            cluster.restart(member).unwrap();
        }

        let cause = "encrypted, as the cluster is";
        eventually(PATIENCE, "both are refused", async || {
            let added = cluster.raft_admin(&["member", "add", &meta.node().0.to_string(), &address.to_string()]).await;
            assert!(!added.succeeded());
            let log = fs::read_to_string(cluster.log_file(SECOND)).unwrap();
            (added.stderr.contains(cause) && log.contains(cause)).then_some(())
        })
        .await;
    }

    async fn rotate_both_keys_under_a_writer(&self) {
        let is_done = Cell::new(false);
        let write = async {
            let mut values = BTreeMap::new();
            for number in (0..).take_while(|_| !is_done.get()) {
                let (key, value) = (format!("{MARK}busy-key/{}", number % 16), text("busy-value", 3_000 + number));
                self.durable.put_with(&key, value.clone(), PutMode::Replace).await.unwrap();
                values.insert(key, value);
            }
            values
        };
        let rotate = async {
            let before = self.admin(&["status"]).await.expect_success();
            let unchanged = self.admin(&["rotate-master-key"]).await.expect_failure();
            assert_eq!(unchanged.matches("keeps master key").count(), 5, "{unchanged}");
            let file = self.rig.cluster.master_key_file();
            let add = ["keys", "master", "--new-key", "-o", "json", "--out", file.to_str().unwrap()];
            let added = tools::run("quarry", &add).await.expect_success();
            self.admin(&["rotate-master-key"]).await.expect_success();
            let keys = fs::read_to_string(&file).unwrap();
            fs::write(&file, keys.split_once('\n').unwrap().1).unwrap();
            let retired = self.admin(&["rotate-master-key"]).await.expect_failure();
            assert_eq!(retired.matches("is the retired master key").count(), 5, "{retired}");
            fs::write(&file, keys).unwrap();
            let after = self.admin(&["rotate-data-key", "--wait", "80s"]).await.expect_success();
            for (before, after) in nodes(&before).iter().zip(nodes(&after)) {
                assert_eq!((&before["master_key"], &after["master_key"]), (&added["earlier"][0], &added["master_key"]));
                assert_eq!(after["data_keys"].as_array().unwrap().len(), 1, "{after}");
                assert_ne!(before["data_keys"][0]["id"], after["data_keys"][0]["id"]);
            }
            is_done.set(true);
        };
        let (values, ()) = tokio::join!(write, rotate);
        assert!(!values.is_empty());
        for (key, value) in values {
            assert!(self.durable.get(&key).await.unwrap().unwrap().bytes == value, "{key}");
        }
    }

    /// After a restart of every node, all reads come from the disks.
    async fn miss_the_key(&mut self) {
        let cluster = &mut self.rig.cluster;
        let file = cluster.master_key_file();
        let (keys, members) = (fs::read_to_string(&file).unwrap(), cluster.members());
        let (current, earlier) = keys.split_once('\n').unwrap();
        let needed = format!("master key {} is needed", current.rsplit(' ').next().unwrap());
        cluster.kill(FIRST, Signal::KILL).await.unwrap();
        let silent = cluster.raft_admin(&["encryption", "status"]).await;
        assert!(silent.code == Some(6) && silent.stderr.contains("data node 101"), "{silent:?}");
        self.rig.kill(&Vec::from_iter(members.into_iter().filter(|it| *it != FIRST))).await;

        let away = file.with_extension("away");
        fs::rename(&file, &away).unwrap();
        self.assert_no_start("master.key: No such file").await;
        fs::rename(&away, &file).unwrap();
        fs::write(&file, earlier).unwrap();
        self.assert_no_start(&needed).await;
        // The rotation has made the earlier key unnecessary.
        fs::write(&file, current).unwrap();
        self.rig.revive().await;
        fs::write(&file, &keys).unwrap();
        self.assert_all_readable().await;
    }

    async fn assert_no_start(&mut self, cause: &str) {
        let cluster = &mut self.rig.cluster;
        for member in [META, FIRST] {
            cluster.restart(member).unwrap();
            let (_, status) = eventually(PATIENCE, "the node exits", async || cluster.ended().unwrap().pop()).await;
            let log = fs::read_to_string(cluster.log_file(member)).unwrap();
            assert!(!status.success() && log.contains(cause), "{member}: {status}, without {cause:?}");
        }
    }

    /// Only a repair lets the first node serve the altered value alone, which the next step asks of it.
    async fn alter_ciphertext(&self) {
        let folder = self.rig.cluster.member_dir(FIRST).join("data/journal");
        let before = read_files(&folder);
        self.durable.put("altered", content("altered", 2 << 20)).await.unwrap();
        let (path, at, byte) = byte_of_change(&before, &read_files(&folder));
        let address = self.rig.cluster.address(FIRST);
        let journal = async || calls::node_status(&address).await.ok()?.journal;
        let intact = journal().await.unwrap();
        fs::File::options().write(true).open(path).unwrap().write_all_at(&[!byte], at).unwrap();
        eventually(PATIENCE, "the scrub finds the page, and repair copies it again", async || {
            let journal = journal().await?;
            let copies = self.durable.status("altered").await.ok()??.journaled;
            let is_written = journal.written_bytes >= intact.written_bytes + (2 << 20);
            (journal.damaged == 1 && is_written && copies.iter().filter(|it| it.available).count() == 2).then_some(())
        })
        .await;
    }

    async fn read_with_one_holder_dead(&mut self) {
        self.rig.kill(&[FIRST, SECOND]).await;
        self.rig.cluster.restart(FIRST).unwrap();
        let altered = async || Some(self.durable.get("altered").await.ok()??.bytes);
        assert!(eventually(PATIENCE, "the first node serves alone", altered).await == content("altered", 2 << 20));
        join_all((0..24).map(|_| self.assert_all_readable())).await;
        self.rig.revive().await;
    }

    /// The backup is older than both rotations.
    async fn restore(&mut self, backup: &Path) {
        self.rig.kill(&self.rig.cluster.metas()).await;
        let cluster = &mut self.rig.cluster;
        let (plan, keys) = (cluster.dir().join("bootstrap.toml"), cluster.master_key_file());
        for meta in cluster.metas() {
            let (dir, node) = (cluster.member_dir(meta).join("data"), meta.node().0.to_string());
            fs::remove_dir_all(&dir).unwrap();
            let [backup, dir, plan, keys] = [backup, &dir, &plan, &keys].map(|path| path.to_str().unwrap());
            let restore = ["snapshot", "restore", backup, "--dir", dir, "--node", &node, "--plan", plan];
            let refusal = tools::run("raft-admin", &restore).await.expect_failure();
            assert!(refusal.contains("master"), "{refusal}");
            tools::run("raft-admin", &[&restore[..], &["--master-key-file", keys]].concat()).await.expect_success();
        }
        cluster.metas().into_iter().for_each(|meta| cluster.restart(meta).unwrap());
        cluster.wait_ready(PATIENCE).await.unwrap();
        cluster.wait_recovered(PATIENCE).await.unwrap();
        self.assert_all_readable().await;
    }

    /// Stores a recognisable key and value of every class.
    async fn write(&self, round: &str) {
        let key = |class| key(class, round);
        self.cache.put(key("cache"), text("cache-value", BYTES)).await.unwrap();
        self.durable.put(key("durable"), text("durable-value", BYTES)).await.unwrap();
        self.durable.put(key("deleted"), text("deleted-value", BYTES)).await.unwrap();
        self.durable.delete(key("deleted")).await.unwrap().unwrap();
        let metadata = Metadata::new([("note", format!("{MARK}metadata").as_str())]).unwrap();
        let objects =
            self.site.objects.with_options(ObjectOptions::new().upload(UploadMode::Manual).metadata(metadata));
        objects.put(key("object"), text("object-value", 8 * BYTES)).await.unwrap();
        self.site.store.put(&key("origin"), text("origin-value", BYTES)).await;
        assert!(self.site.objects.get(key("origin")).await.unwrap() == Some(text("origin-value", BYTES)));
    }

    async fn assert_all_readable(&self) {
        for round in ["before", "after"] {
            let durable = self.durable.get(key("durable", round)).await.unwrap().unwrap();
            assert!(durable.bytes == text("durable-value", BYTES), "{round}");
            assert!(self.durable.get(key("deleted", round)).await.unwrap().is_none(), "{round}");
            for (class, bytes) in [("object", 8 * BYTES), ("origin", BYTES)] {
                let found = Box::pin(self.site.objects.get(key(class, round))).await.unwrap();
                assert!(found == Some(text(&format!("{class}-value"), bytes)), "{class}, {round}");
            }
        }
    }

    async fn assert_nothing_in_plain(&self) {
        assert_eq!(marked(&self.folders()).await, BTreeMap::new());
    }

    fn folders(&self) -> Vec<PathBuf> {
        self.rig.cluster.members().into_iter().map(|it| self.rig.cluster.member_dir(it).join("data")).collect()
    }

    async fn admin(&self, args: &[&str]) -> tools::CommandOutput {
        self.rig.cluster.raft_admin(&[&["encryption"], args].concat()).await
    }

    async fn save(&self, name: &str) -> PathBuf {
        let path = self.rig.cluster.dir().join(name);
        self.rig.cluster.raft_admin(&["snapshot", "save", path.to_str().unwrap()]).await.expect_success();
        path
    }
}

fn key(class: &str, round: &str) -> String {
    format!("{MARK}{class}-key.{round}")
}

/// A value that has [`MARK`] and `name` in every block of a disk.
fn text(name: &str, bytes: usize) -> Bytes {
    Bytes::from(format!("{MARK}{name:.<2000}").repeat(bytes / 2000 + 1)).slice(..bytes)
}

fn nodes(status: &Value) -> &[Value] {
    let nodes = status["nodes"].as_array().unwrap();
    assert_eq!(nodes.len(), 5, "{status}");
    nodes
}

/// The files under `paths` that have [`MARK`], each with the names that follow it.
async fn marked(paths: &[PathBuf]) -> BTreeMap<String, BTreeSet<String>> {
    let pattern = format!("{MARK}[a-z-]*");
    let mut args = vec!["LC_ALL=C", "grep", "--recursive", "--text", "--only-matching", "--with-filename", &pattern];
    args.extend(paths.iter().map(|path| path.to_str().unwrap()));
    // A file that is renamed or removed meanwhile gives exit code 2.
    let search = async || Some(tools::run_binary(Path::new("env"), &args).await).filter(|it| it.stderr.is_empty());
    let mut found = BTreeMap::<_, BTreeSet<_>>::new();
    for line in eventually(PATIENCE, "grep reads every file", search).await.stdout.lines() {
        let (file, name) = line.rsplit_once(&format!(":{MARK}")).unwrap();
        found.entry(file.to_owned()).or_default().insert(name.to_owned());
    }
    found
}

fn read_files(folder: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    paths.filter_map(|path| Some((path.clone(), fs::read(path).ok()?))).collect()
}

/// The file that changed most, with the offset and the value of the byte that lies 1 MiB into the change.
/// A reused file has stale records behind the new one, so the middle of the change may be dead.
fn byte_of_change(before: &BTreeMap<PathBuf, Vec<u8>>, after: &BTreeMap<PathBuf, Vec<u8>>) -> (PathBuf, u64, u8) {
    const BLOCK: usize = 4096;
    // A spare file becomes a segment by a rename, so a block is new only if no file had it.
    let is_used = |block: &&[u8]| **block != [0; BLOCK];
    let earlier: BTreeSet<&[u8]> = before.values().flat_map(|bytes| bytes.chunks(BLOCK)).filter(is_used).collect();
    let changes = after.iter().map(|(path, bytes)| {
        let blocks = bytes.chunks(BLOCK).enumerate();
        let changed = blocks.filter(|(_, block)| is_used(block) && !earlier.contains(block));
        (path, changed.map(|(index, _)| index * BLOCK).collect::<Vec<_>>())
    });
    let (path, offsets) = changes.max_by_key(|(_, offsets)| offsets.len()).unwrap();
    let at = offsets[(1 << 20) / BLOCK];
    (path.clone(), at as u64, after[path][at])
}
