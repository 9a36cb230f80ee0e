//! Listings of names that Quarry would not write, and of an origin that is down.

use crate::{
    rig::Rig,
    site::{SMALL, wait_for_error},
    store::Backend,
};
use quarry_client::{ObjectError, ObjectOptions, Objects};

/// The keys, and the names that were left out.
async fn list_all(objects: &Objects, limit: usize) -> (Vec<String>, Vec<String>) {
    let (mut keys, mut left_out, mut after) = (Vec::new(), Vec::new(), None);
    loop {
        let page = objects.list("", after.as_ref(), limit).await.unwrap();
        keys.extend(page.entries.iter().map(|stat| stat.key.to_string()));
        left_out.extend(page.left_out.into_iter().map(|it| it.name));
        after = page.after;
        if after.is_none() {
            return (keys, left_out);
        }
    }
}

#[tokio::test]
async fn each_object_of_a_bucket_is_listed_or_named_once_and_the_clusters_are_listed_without_it() {
    let rig = Rig::shared().await;
    let site = rig.site(Backend::S3).await;
    let [first, second, last] = ["b", "c", "z"].map(|start| start.repeat(600));
    for name in ["a\\b", &first, &second, "d", "notes.", &last] {
        site.store.put(name, "theirs").await;
    }
    site.put_manual("c", SMALL).await;
    for limit in [1, 2, 1_000] {
        let (keys, left_out) = list_all(&site.objects, limit).await;
        assert_eq!(keys, ["a\\b", "c", "d", "notes."], "by {limit}");
        assert_eq!(left_out, [&*first, &*second, &*last], "by {limit}");
    }
    for key in ["a\\b", "notes."] {
        assert_eq!(site.objects.get(key).await.unwrap().unwrap(), "theirs");
        assert!(matches!(site.objects.put(key, "ours").await, Err(ObjectError::Exists { version: None, .. })));
    }

    site.store.set_down(true);
    let list = async || site.objects.list("", None, 9).await;
    wait_for_error("the origin is unavailable", list, |error| matches!(error, ObjectError::Origin(_))).await;
    let cluster_only = site.objects.with_options(ObjectOptions::new().cluster_only(true));
    assert_eq!(list_all(&cluster_only, 9).await, (vec!["c".to_owned()], Vec::new()));
    assert_eq!(cluster_only.stat("d").await.unwrap(), None);
}
