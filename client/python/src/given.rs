//! Compares the settings that a caller gives with those of a namespace that exists already.

use crate::failure::{Exception, Kind};
use std::fmt::{self, Display};

/// The differences found so far.
pub(crate) struct Given<'a> {
    namespace: &'a str,
    differences: Vec<String>,
}

/// A setting that may be `None`, shown as in Python.
#[derive(PartialEq)]
pub(crate) struct Limit<T>(pub(crate) Option<T>);

impl<'a> Given<'a> {
    pub(crate) const fn of(namespace: &'a str) -> Self {
        Self { namespace, differences: Vec::new() }
    }

    /// Does nothing for a setting that was not `given`.
    pub(crate) fn compare<T: PartialEq + Display>(&mut self, name: &str, given: Option<T>, found: T) {
        if let Some(given) = given.filter(|given| *given != found) {
            self.differences.push(format!("{name} is {found} and not {given}"));
        }
    }

    pub(crate) fn check(self) -> Result<(), Exception> {
        if self.differences.is_empty() {
            return Ok(());
        }
        let (name, differences) = (self.namespace, self.differences.join(", "));
        let remedy = "leave the setting out, or choose another name; set_namespace changes some settings";
        Err(Exception::new(Kind::AlreadyExists, format!("the namespace {name:?} exists, but {differences}: {remedy}")))
    }
}

impl<T> From<T> for Limit<T> {
    fn from(value: T) -> Self {
        Self(Some(value))
    }
}

impl<T: Display> Display for Limit<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Some(value) => value.fmt(f),
            None => f.write_str("None"),
        }
    }
}
