//! Errors for certificates outside their validity period.

use rustls::{CertificateError, pki_types::UnixTime};
use std::{
    fmt,
    time::{Duration, UNIX_EPOCH},
};

/// The last Unix time with a four-digit year.
const SECONDS_MAX: u64 = 253_402_300_799;

/// A certificate is outside its validity period according to the local clock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ValidityError {
    /// The validity period has ended.
    Expired { now: UnixTime, not_after: UnixTime },
    /// Certificates are backdated when issued, so this indicates a wrong clock.
    NotYetValid { now: UnixTime, not_before: UnixTime },
}

impl ValidityError {
    /// Returns `None` for unrelated errors.
    pub(crate) const fn from_rustls(error: &CertificateError) -> Option<Self> {
        match error {
            CertificateError::ExpiredContext { time, not_after } => {
                Some(Self::Expired { now: *time, not_after: *not_after })
            }
            CertificateError::NotValidYetContext { time, not_before } => {
                Some(Self::NotYetValid { now: *time, not_before: *not_before })
            }
            _ => None,
        }
    }

    /// Returns `None` for unrelated errors.
    pub(crate) const fn from_webpki(error: &webpki::Error) -> Option<Self> {
        match error {
            webpki::Error::CertExpired { time, not_after } => Some(Self::Expired { now: *time, not_after: *not_after }),
            webpki::Error::CertNotValidYet { time, not_before } => {
                Some(Self::NotYetValid { now: *time, not_before: *not_before })
            }
            _ => None,
        }
    }
}

/// Completes a sentence that starts with "the certificate".
impl fmt::Display for ValidityError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let date = |at: UnixTime| {
            humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(at.as_secs().min(SECONDS_MAX)))
                .to_string()
        };
        match *self {
            Self::Expired { now, not_after } => {
                write!(f, "has expired: it ended at {}, the clock of this machine says {}", date(not_after), date(now))
            }
            Self::NotYetValid { now, not_before } => write!(
                f,
                "begins at {}, but the clock of this machine says {}: set the clock, which is at least {} behind (or the clock was ahead where the certificate was made)",
                date(not_before),
                date(now),
                humantime::format_duration(Duration::from_secs(not_before.as_secs().saturating_sub(now.as_secs())))
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn validity_errors_report_the_dates_and_the_clock_skew() {
        let at = |seconds| UnixTime::since_unix_epoch(Duration::from_secs(seconds));
        let (now, not_before) = (at(1_700_000_000), at(1_700_000_000 + 2 * 3600 + 60));
        let message =
            ValidityError::from_webpki(&webpki::Error::CertNotValidYet { time: now, not_before }).unwrap().to_string();
        assert!(
            message
                .starts_with("begins at 2023-11-15T00:14:20Z, but the clock of this machine says 2023-11-14T22:13:20Z"),
            "{message}"
        );
        assert!(message.contains("at least 2h 1m behind"), "{message}");
        let handshake_error = CertificateError::NotValidYetContext { time: now, not_before };
        assert_eq!(ValidityError::from_rustls(&handshake_error).unwrap().to_string(), message);
        let ended = CertificateError::ExpiredContext { time: at(u64::MAX), not_after: now };
        let message = ValidityError::from_rustls(&ended).unwrap().to_string();
        assert!(
            message.contains("it ended at 2023-11-14T22:13:20Z") && message.contains("says 9999-12-31"),
            "{message}"
        );
        assert_eq!(ValidityError::from_rustls(&CertificateError::UnknownIssuer), None);
    }
}
