//! Access keys, their rights, and the TOML file that lists them. The file holds the secrets, because SigV4 needs them.

use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, fmt, str::FromStr};

/// What a client may do. Each role includes the earlier ones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Lists and reads.
    Reader,
    /// Also puts, persists and deletes.
    Writer,
    /// Also creates and deletes buckets, and deletes other programs' objects from an origin.
    Admin,
}

impl FromStr for Role {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let role = [Self::Reader, Self::Writer, Self::Admin].into_iter().find(|role| role.to_string() == text);
        role.ok_or("expected reader, writer or admin")
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Reader => "reader",
            Self::Writer => "writer",
            Self::Admin => "admin",
        })
    }
}

/// A role in some or all namespaces.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Rights {
    /// The role.
    pub role: Role,
    /// `None` for all namespaces.
    pub namespaces: Option<Vec<String>>,
}

impl Rights {
    pub(crate) fn allow(&self, role: Role, namespace: &str) -> bool {
        self.role >= role && self.namespaces.as_ref().is_none_or(|names| names.iter().any(|name| name == namespace))
    }
}

/// The secret and the rights of one access key.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AccessKey {
    /// Who uses the key; for people.
    pub name: String,
    /// The secret that signs requests.
    pub secret: String,
    /// The role.
    pub role: Role,
    /// `None` for all namespaces.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespaces: Option<Vec<String>>,
}

impl AccessKey {
    pub(crate) fn rights(&self) -> Rights {
        Rights { role: self.role, namespaces: self.namespaces.clone() }
    }
}

impl fmt::Debug for AccessKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AccessKey").field("name", &self.name).finish_non_exhaustive()
    }
}

/// The contents of a file of access keys.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AccessKeys {
    /// The keys by their ID.
    #[serde(default)]
    pub keys: BTreeMap<String, AccessKey>,
}

/// Why text is no file of access keys. It names only the line, which may hold a secret.
#[derive(Debug, thiserror::Error)]
#[error("invalid access keys in line {line}: expected [keys.ID] with name, secret, role and optionally namespaces")]
pub struct KeysError {
    line: usize,
}

impl FromStr for AccessKeys {
    type Err = KeysError;

    fn from_str(text: &str) -> Result<Self, KeysError> {
        toml::from_str(text).map_err(|error| {
            let offset = error.span().map_or(0, |span| span.start);
            KeysError { line: 1 + text.bytes().take(offset).filter(|byte| *byte == b'\n').count() }
        })
    }
}

impl AccessKeys {
    /// The text of the file.
    #[must_use]
    pub fn to_toml(&self) -> String {
        toml::to_string(self).expect("tables of text are valid TOML")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "[keys.ID]\nname = 'n'\nsecret = 'hidden'\nrole = 'writer'\nnamespaces = ['a']\n";

    #[test]
    fn a_key_has_its_role_and_the_lower_ones_in_its_namespaces_only() {
        let keys: AccessKeys = FILE.parse().unwrap();
        assert_eq!(keys.to_toml().parse::<AccessKeys>().unwrap(), keys);
        let rights = keys.keys["ID"].rights();
        assert!(rights.allow(Role::Reader, "a") && rights.allow(Role::Writer, "a"));
        assert!(!rights.allow(Role::Admin, "a") && !rights.allow(Role::Reader, "ab"));
        assert!(!Rights { role: Role::Admin, namespaces: Some(Vec::new()) }.allow(Role::Reader, "a"));
    }

    #[test]
    fn a_misspelt_limit_is_refused_instead_of_opening_all_namespaces() {
        assert_eq!(FILE.replace("namespaces", "namespace").parse::<AccessKeys>().unwrap_err().line, 5);
    }
}
