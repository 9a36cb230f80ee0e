//! Warns while this client's credentials are about to expire, and notices their renewal.
//!
//! Only the client can tell: a node sees the certificate with which a connection was opened, even after a renewal.

use crate::config::host::{Clock as _, SystemClock};
use quarry_trust::Trust;
use quarry_wire::limits::EXPIRY_WARNING;
use std::time::Duration;
use tokio::{
    task::spawn_blocking,
    time::{Instant, sleep},
};

const HOUR: Duration = Duration::from_secs(60 * 60);
const WARNING_PERIOD: Duration = HOUR.saturating_mul(24);
/// How often the file of expiring credentials is checked for a renewal. Other files are checked once an hour.
const RENEWAL_CHECK_PERIOD: Duration = Duration::from_secs(2);

/// After each check, passes the expiry in milliseconds since 1970 to `publish`, or `None` if it is far away. Returns at
/// once without TLS.
pub(super) async fn watch(trust: &Trust, publish: impl Fn(Option<u64>)) {
    let mut next_warning = Instant::now();
    let mut status = trust.status();
    while let Some(current) = status {
        // TLS uses the system's clock, whichever clock the options name.
        let left = Duration::from_millis(current.expires_at_ms.saturating_sub(SystemClock.wall_ms()));
        let is_expiring = left < EXPIRY_WARNING;
        if is_expiring && Instant::now() >= next_warning {
            let hours_left = left.as_secs() / HOUR.as_secs();
            tracing::warn!(hours_left, "this client's credentials expire soon: renew their file with quarry keys");
            next_warning = Instant::now() + WARNING_PERIOD;
        }
        publish(is_expiring.then_some(current.expires_at_ms));

        sleep(if is_expiring { RENEWAL_CHECK_PERIOD } else { HOUR }).await;
        // The file may be on a slow network file system.
        let trust = trust.clone();
        status = spawn_blocking(move || trust.status()).await.ok().flatten();
    }
}
