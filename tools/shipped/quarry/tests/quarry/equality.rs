//! A command skips a copy, or deletes its source, only if the bytes are equal.

use crate::{objects::Saved, text};
use std::{fs, os::unix::fs::FileExt as _};

/// Appends the CRC-32C, as Zarr 3 does to a chunk. All such files have the same CRC-32C.
fn sealed(bytes: &[u8]) -> Vec<u8> {
    [bytes, &crc32c::crc32c(bytes).to_le_bytes()].concat()
}

#[tokio::test]
async fn other_bytes_with_the_same_length_and_crc_are_never_skipped() {
    let saved = Saved::new("").await;
    let read = |name: &str| fs::read(saved.path(name)).unwrap();
    let stored = |url: &str| saved.run(&format!("cat quarry://{url}"), 0).stdout;
    // The large files differ only at their end.
    let contents = |word: &str| [sealed(word.as_bytes()), sealed(&[&vec![7; 3 << 20], word.as_bytes()].concat())];
    let (old, new) = (contents("old"), contents("new"));
    for (folder, [small, large]) in [("old", &old), ("new", &new)] {
        saved.0.file(&format!("{folder}/small"), small);
        saved.0.file(&format!("{folder}/large"), large);
    }
    assert_eq!(crc32c::crc32c(&old[1]), crc32c::crc32c(&new[1]));

    // Only `sync` stores a digest with a large file.
    for (command, folder) in [("cp -r -T", "copied"), ("sync", "synced")] {
        let [one, other] = ["one", "other"].map(|name| format!("saved/{folder}/{name}"));
        saved.run(&format!("{command} old quarry://{one}"), 0);
        saved.run(&format!("{command} new quarry://{other}"), 0);
        for line in [
            format!("sync new quarry://{one}"),
            format!("mv -r new quarry://{one}"),
            format!("mv -r quarry://{other} quarry://{one}"),
            format!("put -n saved --prefix {folder}/one/ --files new"),
        ] {
            saved.refuses(&line, 4, "2 of 2 keys failed");
        }
        saved.refuses(&format!("sync old quarry://{one}"), 0, "2 of 2 keys already had the same bytes");
        saved.run(&format!("sync quarry://{one} out"), 0);
        saved.run(&format!("{command} quarry://{other} out"), 0);
        assert!([read("out/small"), read("out/large")] == new && [read("new/small"), read("new/large")] == new);
        saved.refuses(&format!("sync quarry://{other} out"), 0, "2 of 2 keys already had the same bytes");
    }

    // The quota evicts the pages of the first file, and the origin then gets other bytes that keep its ETag. Only a read
    // of the object would notice that.
    saved.run("namespace create tight --class objects --copies 1 --quota 5MiB", 0);
    saved.run("sync old quarry://tight/first --exclude small --wait-origin", 0);
    saved.run("cp new/large quarry://tight/second --wait-origin", 0);
    let uploaded = fs::File::options().write(true).open(saved.path("cluster/origin/tight/first/large")).unwrap();
    let modified = uploaded.metadata().unwrap().modified().unwrap();
    uploaded.write_all_at(b"damage", 0).and_then(|()| uploaded.set_modified(modified)).unwrap();
    for line in ["sync old quarry://tight/first --exclude small", "sync quarry://tight/first old"] {
        saved.refuses(line, 0, "1 of 1 key already had the same bytes");
    }
    saved.refuses("cp quarry://tight/first/large damaged", 1, "failed verification");

    saved.run("put --files quarry://kv/key=old/small", 0);
    saved.run("put --files quarry://kv/key=new/small", 4);
    let again = saved.run("put --files quarry://kv/key=old/small", 0);
    assert!(text(&again.stderr).contains("already had the same bytes"));

    saved.run("namespace set saved --overwrite", 0);
    saved.run("mv -r new quarry://saved/synced/one", 0);
    assert!([stored("saved/synced/one/small"), stored("saved/synced/one/large")] == new);
}
