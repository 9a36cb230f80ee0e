//! A daemon that loses a background thread.

use quarry_tests::{Member, TestCluster, soon, strace::Strace};
use std::fs;

#[tokio::test]
async fn a_node_exits_after_a_panic_in_the_background() {
    let mut cluster = TestCluster::start_small(1, 16 << 20).await;
    let meta = Member::Meta(1);
    // A worker thread of Tokio panics at this error.
    let fault = ["-e", "trace=/^epoll_p?wait", "-e", "inject=/^epoll_p?wait:error=EBADF"];
    let _strace = Strace::attach(cluster.pid(meta).unwrap(), &cluster.dir().join("trace"), &fault).await;
    let (ended, status) = soon("the node exits", async || cluster.ended().unwrap().pop()).await;
    assert_eq!((ended, status.code()), (meta, Some(1)));

    let log = fs::read_to_string(cluster.log_file(meta)).unwrap();
    assert!(log.contains("must not go on: a background task panicked"), "{log}");
    // A panic in a log would fail the test.
    fs::remove_file(cluster.log_file(meta)).unwrap();
}
