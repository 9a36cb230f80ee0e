//! A reader's mark does not decide what other readers see.

use crate::{rig::Setup, site::SMALL, store::Backend};
use quarry_client::Deletion;
use quarry_proto::v1::{self, objects_client::ObjectsClient, origins_client::OriginsClient};
use quarry_tests::{calls, cluster::SHARD, soon};
use std::time::Duration;

#[tokio::test]
async fn a_mark_that_the_shard_has_not_issued_shows_no_deleted_object_to_others() {
    let rig = Setup { data_nodes: 1, ..Setup::default() }.start().await;
    let site = rig.site_with(Backend::Folder, |spec| spec.copies(1).revalidate_after(Duration::from_secs(3600))).await;
    let namespace = site.objects.info().id.0;
    let meta = calls::connect(&rig.cluster.address(rig.leader().await)).await.unwrap();
    let node = calls::connect(&rig.cluster.address(rig.cluster.data_nodes()[0])).await.unwrap();
    // A delete removes a manifest and then a tombstone, so one of the first two steps predicts the count.
    for step in [1, 2, 1 << 60] {
        let key = format!("key-{step}");
        site.put(&key, SMALL).await;
        site.assert_uploads(&key, SMALL).await;
        soon("the node has cached the object under the chosen mark", async || {
            let keys = v1::ObjectKeys { shard: SHARD, namespace, ..Default::default() };
            let mut mark = ObjectsClient::new(meta.clone()).stat_objects(keys).await.ok()?.into_inner().mark?;
            mark.deletes.as_mut()?.number += step;
            let request = v1::StatOriginRequest { namespace, key: key.clone().into(), mark: Some(mark), fresh: true };
            OriginsClient::new(node.clone()).stat_origin(request).await.ok()?.into_inner().object
        })
        .await;
        assert_eq!(site.objects.delete(&key).await.unwrap(), Deletion::Done);
        assert_eq!(site.objects.stat(&key).await.unwrap(), None);
    }
}
