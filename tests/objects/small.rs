//! Gets of small objects: one call and one read, fresh, and at no cost to a cache (*Linearizable*).

use crate::{
    rig::{FIRST, Rig, Setup},
    site::{PATIENCE, SMALL, Site, assert_fails, content},
    store::Backend,
};
use quarry_client::{Key, ObjectError, PutItem, UploadMode, with_deadline};
use quarry_tests::{LocalSpec, cluster::create_namespace, eventually};
use std::time::Duration;
use tokio::time::Instant;

const LARGEST: usize = 64 << 10;
const FROM_MEMORY: [(&str, u64); 1] = [("StatObjects", 1)];
const FROM_A_JOURNAL: [(&str, u64); 2] = [("ReadPage", 1), ("StatObjects", 1)];

async fn site(rig: &Rig) -> Site {
    rig.site_with(Backend::Folder, |spec| spec.copies(1).overwrite(true).upload(UploadMode::Never)).await
}

/// Gets an object, and returns its calls to meta nodes and journals.
async fn calls_of_get(site: &Site, key: &str, length: usize) -> Vec<(&'static str, u64)> {
    let before = site.client.stats().control_calls;
    site.assert_reads(key, length).await;
    let after = site.client.stats().control_calls;
    let made = |name| (name, after.get(name).unwrap_or(&0) - before.get(name).unwrap_or(&0));
    ["Locate", "ReadPage", "Resolve", "StatObjects"].map(made).into_iter().filter(|(_, calls)| *calls > 0).collect()
}

async fn wait_for_memory(site: &Site, key: &str, length: usize) {
    let is_resident = async || (calls_of_get(site, key, length).await == FROM_MEMORY).then_some(());
    eventually(PATIENCE, format!("{key} is read from memory"), is_resident).await;
}

async fn put_many(site: &Site, count: usize, length: usize) -> Vec<String> {
    let keys = Vec::from_iter((0..count).map(|number| format!("many/{number}")));
    let results = site.objects.put_many(keys.iter().map(|key| (key, content(key, length)))).await;
    assert!(results.iter().all(Result::is_ok), "{results:?}");
    keys
}

#[tokio::test]
async fn a_small_object_takes_one_call_and_one_read_also_after_a_restart() {
    let mut rig = Setup { data_nodes: 1, ..Setup::default() }.start().await;
    let site = site(&rig).await;
    for (key, length) in [("first", 1), ("largest", LARGEST), ("cold", SMALL), ("opened", SMALL), ("deleted", SMALL)] {
        site.put(key, length).await;
    }
    // The first get finds no lease horizon, and does not wait for its entry.
    assert_eq!(calls_of_get(&site, "first", 1).await, FROM_A_JOURNAL);
    wait_for_memory(&site, "first", 1).await;
    assert_eq!(calls_of_get(&site, "largest", LARGEST).await, FROM_MEMORY);

    let deleted = site.objects.open("deleted").await.unwrap().unwrap();
    site.delete("deleted").await;
    assert_fails!(deleted.read(0..1).await, ObjectError::Deleted { .. });

    let opened = site.objects.open_to_read("opened").await.unwrap().unwrap();
    rig.kill(&[FIRST]).await;
    rig.revive().await;
    assert!(opened.read(7..SMALL as u64).await.unwrap() == content("opened", SMALL)[7..]);
    assert_eq!(calls_of_get(&site, "cold", SMALL).await, FROM_A_JOURNAL);
    wait_for_memory(&site, "cold", SMALL).await;
}

#[tokio::test]
async fn a_leader_without_a_majority_answers_no_get_and_a_deposed_one_hides_no_put_or_delete() {
    let mut rig = Setup { metas: 3, data_nodes: 1, ..Setup::default() }.start().await;
    let site = site(&rig).await;
    let writer = rig.client().await.objects(&site.objects.info().name).await.unwrap();
    for key in ["replaced", "deleted"] {
        site.put(key, SMALL).await;
        wait_for_memory(&site, key, SMALL).await;
    }

    // A signal stops no clock, so only this shows that the leader does not rely on its lease.
    let leader = rig.leader().await;
    let followers = Vec::from_iter(rig.cluster.metas().into_iter().filter(|meta| *meta != leader));
    for follower in &followers {
        rig.cluster.pause(*follower).await.unwrap();
    }
    let get = Box::pin(site.objects.get("replaced"));
    assert_fails!(with_deadline(Instant::now() + Duration::from_millis(200), get).await, ObjectError::Call(_));
    for follower in followers {
        rig.cluster.resume(follower).await.unwrap();
    }
    site.assert_reads("replaced", SMALL).await;

    let leader = rig.leader().await;
    rig.cluster.pause(leader).await.unwrap();
    writer.put("replaced", "new").await.unwrap();
    writer.delete("deleted").await.unwrap();
    // The reader knows only the old leader, at which its calls wait.
    let gets = async { tokio::join!(site.objects.get("replaced"), site.objects.get("deleted")) };
    let ((replaced, deleted), resumed) = tokio::join!(gets, rig.cluster.resume(leader));
    resumed.unwrap();
    assert_eq!((replaced.unwrap(), deleted.unwrap()), (Some("new".into()), None));
}

/// Stores `count` values of `length` in a cache, some before and the rest after `objects` small objects of
/// `object_length`. Returns the bytes of the objects that are in memory before the rest, and checks that no value is lost.
async fn fill_around_objects(
    rig: &Rig,
    (count, length): (usize, usize),
    (objects, object_length): (usize, usize),
) -> u64 {
    let client = rig.client().await;
    let name = create_namespace(&client, 1, None).await.info().name.clone();
    let keys = Vec::from_iter((0..count).map(|number| Key::new(number.to_string()).unwrap()));
    // Only the slabs of a writer that has gone can be evicted at once.
    let fill = async |keys: &[Key]| {
        let writer = rig.client().await;
        let cache = writer.namespace(&name).await.unwrap();
        for keys in keys.chunks(count / 20) {
            let items = keys.iter().map(|key| PutItem::create(key.clone(), content("value", length))).collect();
            assert!(cache.put_many(items).await.iter().all(Result::is_ok));
        }
        writer.close().await.unwrap();
    };

    fill(&keys[..count / 10]).await;
    let before = rig.cluster.space().await.committed;
    let site = site(rig).await;
    let names = put_many(&site, objects, object_length).await;
    site.client.close().await.unwrap();
    let resident = rig.cluster.space().await.committed - before;
    fill(&keys[count / 10..]).await;

    let has_evicted = async || (rig.cluster.space().await.committed < 10 * before + resident).then_some(());
    eventually(PATIENCE, "the shard evicts", has_evicted).await;
    let found = client.namespace(&name).await.unwrap().get_many(&keys).await;
    assert_eq!(found.iter().filter(|value| matches!(value, Ok(Some(_)))).count(), count);
    let found = client.objects(&site.objects.info().name).await.unwrap().get_many(&names).await;
    assert!(names.iter().zip(found).all(|(name, found)| found.unwrap() == Some(content(name, object_length))));
    resident
}

#[tokio::test]
async fn small_objects_give_their_memory_up_to_older_values_of_a_cache() {
    let change = |spec: &mut LocalSpec| spec.region_bytes = vec![32 << 20];
    let rig = Setup { data_nodes: 1, change, ..Setup::default() }.start().await;
    let resident = fill_around_objects(&rig, (320, 65_000), (160, LARGEST)).await;
    assert!(resident >= 8 << 20, "only {resident} bytes of objects were in memory");
}

#[tokio::test]
async fn small_objects_give_their_metadata_up_to_a_cache() {
    let rig = Setup { data_nodes: 1, config: &[("metadata.budget", "1MiB")], ..Setup::default() }.start().await;
    assert!(fill_around_objects(&rig, (2_000, 8), (50, 1_000)).await > 0);
}
