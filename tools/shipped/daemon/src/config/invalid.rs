//! The result of a failed check of the configuration. Each section finds it, and `layers` reports it as an error.

/// A setting whose value is out of range, or conflicts with another setting.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct InvalidSetting {
    /// The name of the setting, such as `cache.size`.
    pub key: &'static str,
    /// A description of the valid values.
    pub expected: String,
    /// The configured value, or a description of it.
    pub found: String,
}
