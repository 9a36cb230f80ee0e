//! Parses and formats durations for the command line.

use std::time::Duration;

/// Parses a timeout such as `3s` or `1m 30s`. Zero is rejected because it would expire immediately.
///
/// # Errors
/// A message that describes the expected format.
pub fn deadline(text: &str) -> Result<Duration, String> {
    match humantime::parse_duration(text) {
        Ok(span) if span.is_zero() => Err("the timeout must be greater than zero, such as 3s".to_owned()),
        Ok(span) => Ok(span),
        Err(error) => Err(format!("{error} (expected a duration such as 3s or 500ms)")),
    }
}

/// Formats a duration for a message, rounded to milliseconds below one second and to tenths of a second otherwise.
#[must_use]
pub fn rounded(span: Duration) -> String {
    let millis = (span.as_micros() + 500) / 1_000;
    if millis < 1_000 {
        return format!("{millis}ms");
    }
    let tenths = (millis + 50) / 100;
    match (tenths / 10, tenths % 10) {
        (seconds, 0) => format!("{seconds}s"),
        (seconds, tenth) => format!("{seconds}.{tenth}s"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_in_messages_are_rounded() {
        let nanos = [0, 299_700_000, 999_900_000, 3_739_361_664, 9_998_000_000];
        assert_eq!(nanos.map(Duration::from_nanos).map(rounded), ["0ms", "300ms", "1s", "3.7s", "10s"]);
    }

    #[test]
    fn a_timeout_must_be_a_positive_duration() {
        assert_eq!(deadline("1m 30s"), Ok(Duration::from_secs(90)));
        for invalid in ["0s", "0", "soon", ""] {
            assert!(deadline(invalid).is_err(), "{invalid:?} was accepted");
        }
    }
}
