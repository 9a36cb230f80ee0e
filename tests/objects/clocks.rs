//! A client whose wall clock jumps ahead and back (*No fault sticks*).

use crate::{
    rig::Rig,
    site::{PATIENCE, SMALL, content},
    store::Backend,
};
use quarry_client::{Clock, NamespaceSpec, Options, PutError, SystemClock};
use quarry_tests::{cluster::fresh_name, limited};
use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

#[derive(Debug, Default)]
struct ShiftedClock {
    ahead_ms: AtomicU64,
}

impl Clock for ShiftedClock {
    fn wall_ms(&self) -> u64 {
        SystemClock.wall_ms() + self.ahead_ms.load(Ordering::Relaxed)
    }
    fn boot(&self) -> Duration {
        SystemClock.boot()
    }
}

#[tokio::test]
async fn the_first_put_succeeds_once_a_clock_that_was_ahead_is_right_again() {
    let rig = Rig::shared().await;
    let site = rig.site(Backend::Folder).await;
    let clock = Arc::new(ShiftedClock::default());
    let options = Options { timeout: PATIENCE, clock: Arc::clone(&clock) as Arc<dyn Clock>, ..Options::default() };
    let client = rig.cluster.client_with(options).await;
    let objects = client.objects(&site.objects.info().name).await.unwrap();
    let values = limited::create_namespace(&client, NamespaceSpec::durable(fresh_name("values"))).await.unwrap();
    let jump_ahead_and_back = async || {
        clock.ahead_ms.store(3_600_000, Ordering::Relaxed);
        assert!(matches!(values.put("key", "early").await, Err(PutError::ClockAhead { .. })));
        assert!(objects.put("object", "early").await.is_err());
        clock.ahead_ms.store(0, Ordering::Relaxed);
    };

    jump_ahead_and_back().await;
    objects.begin_multipart("parts").await.unwrap().abort().await.unwrap();

    // The writer is open, so its page is the first to be refused.
    let mut writer = objects.create("open").await.unwrap();
    jump_ahead_and_back().await;
    writer.write(&content("open", SMALL)).await.unwrap();
    writer.finish().await.unwrap();
    site.assert_reads("open", SMALL).await;

    jump_ahead_and_back().await;
    let version = values.put("key", "value").await.unwrap();
    let stored = values.get("key").await.unwrap().unwrap();
    assert_eq!((stored.version, &stored.bytes[..]), (version, &b"value"[..]));

    jump_ahead_and_back().await;
    objects.put("object", content("object", SMALL)).await.unwrap();
    site.assert_reads("object", SMALL).await;
}
