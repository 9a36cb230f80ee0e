//! `multipart ls` and `multipart abort`.

use crate::{DEADLINE, objects::Saved, values::rows};
use quarry_client::{Client, Cluster, Options};

#[tokio::test]
async fn open_uploads_are_listed_and_aborted_by_key_version_or_prefix() {
    let saved = Saved::new("").await;
    let options = Options { timeout: DEADLINE, ..Options::default() };
    let client = Client::connect(Cluster::from_file(&saved.0.cluster).unwrap(), options).await.unwrap();
    let objects = client.objects("saved").await.unwrap();
    let mut versions = Vec::new();
    for key in ["a", "a", "ab", "c"] {
        let upload = objects.begin_multipart(key).await.unwrap();
        upload.put_part(3, "part").await.unwrap();
        versions.push(upload.version().to_string());
    }
    let listed = |prefix: &str| -> Vec<String> {
        let rows = rows(&saved.run(&format!("multipart ls quarry://saved/{prefix} -o json"), 0).stdout);
        assert!(rows.iter().all(|row| row["parts"] == 1 && row["bytes"] == 4), "{rows:?}");
        rows.iter().map(|row| row["version"].as_str().unwrap().to_owned()).collect()
    };
    assert_eq!(listed("a"), versions[..3]);
    saved.run(&format!("multipart abort a --upload {}", versions[0]), 0);
    saved.run("multipart abort --prefix a --older-than 1d", 0);
    assert_eq!(listed(""), versions[1..]);
    saved.run("multipart abort quarry://saved/a", 0);
    saved.refuses("multipart abort a", 3, "no such open upload");
    assert_eq!(listed(""), versions[2..]);
    saved.run("multipart abort --prefix quarry://saved/", 0);
    assert!(listed("").is_empty());
}
