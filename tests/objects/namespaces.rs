//! Changing and deleting namespaces (*Nothing leaks*).

use crate::{
    rig::{SECOND, Setup},
    site::{PATIENCE, SMALL, content},
    store::Backend,
};
use quarry_client::{CallError, NamespaceChange, NamespaceSpec, ObjectError, ObjectsSpec, Unuploaded, UploadState};
use quarry_tests::{eventually, limited};

#[tokio::test]
async fn a_delete_frees_the_pages_of_a_node_that_returns_and_old_handles_learn_of_it() {
    let mut rig = Setup::default().start().await;
    let slowest = 64 << 10;
    let site = rig.site_with(Backend::Folder, |spec| spec.upload_rate(slowest)).await;
    let (admin, name) = (limited::admin(&site.client).await, site.objects.info().name.clone());
    // At the first rate, the upload would outlast every wait.
    let length = usize::try_from(3 * slowest * PATIENCE.as_secs() / 2).unwrap();
    site.put("uploaded", length).await;
    site.wait_for("uploaded", UploadState::Uploading).await;
    admin.set_namespace(&name, NamespaceChange::new().upload_rate(None)).await.unwrap();
    site.assert_uploads("uploaded", length).await;
    site.put_manual("manual", SMALL).await;
    let values = admin.create_namespace(NamespaceSpec::durable("values")).await.unwrap();
    values.put("key", "value").await.unwrap();

    rig.kill(&[SECOND]).await;
    let old = admin.delete_namespace(&name, Unuploaded::Drop).await.unwrap();
    admin.delete_namespace("values", Unuploaded::Refuse).await.unwrap();
    eventually(PATIENCE, "the old handle fails", async || {
        let stat = site.objects.stat("manual").await;
        matches!(stat, Err(ObjectError::Call(CallError::NamespaceDeleted { id, .. })) if id == old).then_some(())
    })
    .await;
    rig.revive().await;
    rig.wait_for_pages(0).await;

    let again = limited::create_objects(&site.client, ObjectsSpec::new(&name).origin(site.store.url())).await.unwrap();
    assert!(again.info().id > old && again.get("manual").await.unwrap().is_none());
    assert!(again.get("uploaded").await.unwrap() == Some(content("uploaded", length)));
}
