//! When a client uses the local path to a data node on its host.

use crate::error::ConnectError;
use std::env;

const VARIABLE: &str = "QUARRY_LOCAL_PATH";

/// Which transfers take the local path, where a data node on the client's host offers it. The others use the fabric.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum LocalPath {
    /// Those that are large enough to gain by it.
    #[default]
    Auto,
    /// All, which suits tests of the path.
    Always,
    /// None.
    Off,
}

impl LocalPath {
    /// Below this size the fabric is about as fast, because it polls for a completion instead of waking threads.
    const GAINS_FROM_BYTES: u64 = 128 << 10;

    pub(crate) fn from_environment() -> Result<Self, ConnectError> {
        Self::parse(&env::var_os(VARIABLE).unwrap_or_default().to_string_lossy())
    }

    fn parse(text: &str) -> Result<Self, ConnectError> {
        match text.trim().to_ascii_lowercase().as_str() {
            "" | "auto" => Ok(Self::Auto),
            "always" => Ok(Self::Always),
            "off" => Ok(Self::Off),
            _ => {
                let expected = "auto, always or off".to_owned();
                Err(ConnectError::Option { option: VARIABLE, expected, found: format!("{text:?}") })
            }
        }
    }

    pub(crate) const fn carries(self, bytes: u64) -> bool {
        match self {
            Self::Auto => bytes >= Self::GAINS_FROM_BYTES,
            Self::Always => true,
            Self::Off => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_variable_is_read_in_any_case_and_a_wrong_value_is_named() {
        let parsed = ["", "OFF\r\n", " always"].map(|text| LocalPath::parse(text).unwrap());
        assert_eq!(parsed, [LocalPath::Auto, LocalPath::Off, LocalPath::Always]);
        let refusal = LocalPath::parse("0").unwrap_err().to_string();
        assert_eq!(refusal, "option QUARRY_LOCAL_PATH must be auto, always or off, found \"0\"");
    }
}
