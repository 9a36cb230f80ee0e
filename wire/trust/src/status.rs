//! Reports the state of this process's credentials to readiness probes, status replies and metrics.

use crate::Trust;
use metrics::{Unit, describe_gauge, gauge};
use quarry_proto::v1;
use std::time::Duration;

const EXPIRY: &str = "quarry_tls_certificate_expiry_time_seconds";
const REJECTED: &str = "quarry_tls_credentials_rejected";

impl Trust {
    /// Checks that the certificate in use is valid now. Reloads the credentials if their file changed.
    ///
    /// # Errors
    /// If the certificate is not valid now, or is known to be revoked. The message gives the cause and the remedy.
    pub fn check_validity(&self) -> Result<(), String> {
        let invalid = |why: String| Err(format!("new TLS connections fail: {why}; quarry keys renews the credentials"));
        if self.credentials.as_ref().is_some_and(|it| it.revoked.covers(&it.current().issued)) {
            return invalid("the certificate is revoked".to_owned());
        }
        self.ends_within(Duration::ZERO).map_or(Ok(()), invalid)
    }

    /// Describes the certificate in use, the last reload and the revoked credentials; none without TLS.
    #[must_use]
    pub fn status(&self) -> Option<v1::CredentialsStatus> {
        let credentials = self.credentials.as_ref()?;
        let own = credentials.current();
        Some(v1::CredentialsStatus {
            expires_at_ms: own.not_after.as_secs().saturating_mul(1_000),
            reload_error: credentials.reload_error().unwrap_or_default(),
            serials: own.issued.serials().map(|serial| serial.0).to_vec(),
            revoked: Some(v1::RevokedCredentials { serials: self.revoked().iter().map(|serial| serial.0).collect() }),
        })
    }

    /// Sets the gauges of [`Trust::status`]. They are absent without TLS.
    pub fn record_metrics(&self) {
        if let Some(status) = self.status() {
            gauge!(EXPIRY).set(Duration::from_millis(status.expires_at_ms).as_secs_f64());
            gauge!(REJECTED).set(if status.reload_error.is_empty() { 0.0 } else { 1.0 });
        }
    }
}

pub(crate) fn describe_metrics() {
    describe_gauge!(EXPIRY, Unit::Seconds, "When the TLS certificate in use expires, in seconds since 1970.");
    describe_gauge!(
        REJECTED,
        Unit::Count,
        "1 while the credentials file is unusable and older credentials stay in use, else 0."
    );
}
