//! Saves that offer more than the disks can store (*Overload only delays*). strace slows the disks.

use crate::{
    rig::{FIRST, Rig, SECOND, Setup},
    site::{PAGE, PATIENCE, SMALL, content},
    store::Backend,
};
use futures::future::join_all;
use quarry_client::{ObjectOptions, Options, UploadMode};
use quarry_tests::{Member, Signal, calls, soon, strace::Strace};
use std::time::Duration;
use tokio::time::timeout;

async fn delay_syncs(rig: &Rig, node: Member, delay: &str) -> Strace {
    let arguments = ["-e", "trace=fdatasync", "-e", &format!("inject=fdatasync:delay_enter={delay}")];
    Strace::attach(rig.cluster.pid(node).unwrap(), &rig.cluster.dir().join("trace"), &arguments).await
}

#[tokio::test]
async fn ranks_wait_beyond_their_timeout_for_a_slow_disk_send_each_copy_once_and_let_another_team_pass() {
    // The memory holds a third of the save.
    let change =
        |spec: &mut quarry_tests::LocalSpec| (spec.region_bytes, spec.node_silence_ms) = (vec![64 << 20], 120_000);
    let rig = Setup { change, ..Setup::default() }.start().await;
    let (site, other_team) = tokio::join!(rig.site(Backend::Folder), rig.site(Backend::Folder));
    let bytes = content("rank", 4 * PAGE);
    let ranks = join_all((0..12).map(|_| rig.cluster.client_with(Options::default()))).await;
    let _strace = delay_syncs(&rig, FIRST, "750ms").await;

    let saves = ranks.iter().enumerate().map(async |(rank, client)| {
        let objects = client.objects(&site.objects.info().name).await.unwrap();
        let objects = objects.with_options(ObjectOptions::new().upload(UploadMode::Manual));
        objects.put(format!("rank-{rank}").as_str(), bytes.clone()).await.unwrap();
    });
    let sent_bytes = || ranks.iter().map(|client| client.stats().fabric_written_bytes).sum::<u64>();
    let sent_pages = || sent_bytes() / (2 * PAGE as u64);
    let other_save = async {
        soon("the ranks have filled the queue", async || (sent_pages() >= 4).then_some(())).await;
        let before = sent_pages();
        other_team.put_manual("other", 3 * PAGE).await;
        sent_pages() - before
    };
    let (_, pages_meanwhile) = tokio::join!(join_all(saves), other_save);

    // In one queue for all, each of the three pages would wait for a page of each rank.
    assert!(pages_meanwhile < 2 * 12, "the ranks sent {pages_meanwhile} pages during the other team's save");
    let per_byte = sent_bytes() as f64 / (ranks.len() * bytes.len()) as f64;
    assert!(per_byte <= 2.3, "{per_byte} bytes per byte");
    rig.wait_for_pages(2 * (4 * 12 + 3)).await;
}

#[tokio::test]
async fn a_save_still_fails_when_a_disk_that_it_needs_hangs() {
    let rig = Setup::default().start().await;
    let site = rig.site(Backend::Folder).await;
    let client = rig.cluster.client_with(Options { timeout: Duration::from_secs(4), ..Options::default() }).await;
    let objects = client.objects(&site.objects.info().name).await.unwrap();
    let _strace = delay_syncs(&rig, SECOND, "600s").await;

    // The pages must not keep each other waiting with their repeated writes.
    let put = timeout(PATIENCE / 2, objects.put("stuck", content("stuck", 20 * PAGE))).await;
    let error = put.expect("the put ends").unwrap_err();
    assert!(
        error.is_retryable() && ["holder", "node-102"].iter().any(|it| error.to_string().contains(it)),
        "{error:?}"
    );
}

#[tokio::test]
async fn a_save_that_has_lost_a_holder_waits_beyond_its_timeout_for_the_repair() {
    let mut rig = Setup { data_nodes: 3, config: &[("repair.holder_grace", "12s")], ..Setup::default() }.start().await;
    let site = rig.site(Backend::Folder).await;
    let client = rig.cluster.client_with(Options::default()).await;
    let objects = client.objects(&site.objects.info().name).await.unwrap();
    let writer = objects.create("saved").await.unwrap();
    writer.write_page(0, content("saved", SMALL)).await.unwrap();

    // Two of the three nodes hold the page. A node that stops in order is dead at once.
    let journal = calls::node_status(&rig.cluster.address(FIRST)).await.unwrap().journal.unwrap();
    rig.cluster.kill(if journal.pages == 1 { FIRST } else { SECOND }, Signal::TERM).await.unwrap();
    writer.finish().await.unwrap();
    rig.wait_for_pages(2).await;
}
