//! Combines the per-key results of a command into one exit code.

use quarry_tools_common::exit::{Code, Failure};
use serde_json::{Value, json};

/// Counts failed keys and keeps the failure that determines the exit code.
#[derive(Default)]
pub(crate) struct Tally {
    keys: usize,
    failed: usize,
    /// Failed listings, which hide an unknown number of keys.
    listings: usize,
    worst: Option<(String, Failure)>,
}

impl Tally {
    pub(crate) fn record_success(&mut self) {
        self.keys += 1;
    }

    pub(crate) fn record_failure(&mut self, key: String, failure: Failure) {
        if failure.is_of_listing() {
            self.listings += 1;
        } else {
            self.keys += 1;
            self.failed += 1;
        }
        // Any other error takes precedence over "not found". Otherwise the first one wins.
        if self.worst.as_ref().is_none_or(|(_, worst)| worst.code == Code::NotFound && failure.code != Code::NotFound) {
            self.worst = Some((key, failure));
        }
    }

    pub(crate) fn record(&mut self, key: String, result: Result<(), Failure>) {
        match result {
            Ok(()) => self.record_success(),
            Err(failure) => self.record_failure(key, failure),
        }
    }

    pub(crate) const fn has_failures(&self) -> bool {
        self.worst.is_some()
    }

    /// The command's overall result.
    pub(crate) fn end(self) -> Result<(), Failure> {
        match self.worst {
            None => Ok(()),
            Some((_, failure)) if self.keys + self.listings == 1 => Err(failure),
            Some((key, failure)) => {
                let keys = format!("{} of {} keys", self.failed, self.keys);
                let listings =
                    if self.listings == 1 { "1 listing".to_owned() } else { format!("{} listings", self.listings) };
                let what = match (self.listings, self.failed) {
                    (0, _) => keys,
                    (_, 0) => listings,
                    _ => format!("{listings} and {keys}"),
                };
                Err(failure.about(|message| format!("{what} failed, first {key}: {message}")))
            }
        }
    }
}

/// The failure as a field of the key's row.
pub(crate) fn error_field(failure: &Failure) -> Value {
    let mut error = failure.json();
    json!({ "error": error["error"].take() })
}

/// The failure for a missing key.
pub(crate) fn missing(key: &str) -> Failure {
    Failure::new(Code::NotFound, format!("there is no key {key}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_error_other_than_not_found_sets_the_exit_code() {
        let mut tally = Tally::default();
        tally.record_success();
        tally.record_failure("a".into(), missing("a"));
        tally.record_failure("b".into(), Failure::new(Code::NoSpace, "full"));
        tally.record_failure("c".into(), Failure::error("other"));
        let failure = tally.end().unwrap_err();
        assert_eq!(
            (failure.code, failure.to_string()),
            (Code::NoSpace, "3 of 4 keys failed, first b: full".to_owned())
        );
    }

    #[test]
    fn a_failed_listing_fails_the_command_but_is_no_key() {
        let end = |result: Result<(), Failure>| {
            let mut tally = Tally::default();
            tally.record_failure("run/".into(), Failure::error("down").of_listing());
            assert!(tally.has_failures());
            tally.record_success();
            tally.record("run/b".into(), result);
            tally.end().unwrap_err().to_string()
        };
        assert_eq!(end(Ok(())), "1 listing failed, first run/: down");
        assert_eq!(end(Err(missing("b"))), "1 listing and 1 of 2 keys failed, first run/: down");
    }

    #[test]
    fn one_key_that_fails_is_reported_as_it_is() {
        let mut tally = Tally::default();
        tally.record_failure("a".into(), missing("a"));
        assert_eq!(tally.end().unwrap_err().to_string(), "there is no key a");
        assert!(Tally::default().end().is_ok());
    }
}
