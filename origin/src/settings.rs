//! What a data node knows about origins beside their URLs.

use crate::folder::identity::Expectations;
use std::{collections::HashMap, env, fmt, path::PathBuf, sync::Arc};

/// The root of folder origins, and the environment that holds cloud credentials and endpoints.
#[derive(Clone)]
pub struct Settings {
    pub(crate) folder: Option<PathBuf>,
    /// Shared by all clones, and by the origins that they open.
    pub(crate) expectations: Arc<Expectations>,
    pub(crate) variables: HashMap<String, String>,
}

impl Settings {
    /// Takes the environment of this process. Without `folder`, folder origins are refused.
    #[must_use]
    pub fn new(folder: Option<PathBuf>) -> Self {
        let text = env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
        Self::with_environment(folder, text)
    }

    /// Takes only the given variables. The last value of a name counts, and an empty one unsets it.
    #[must_use]
    pub fn with_environment(
        folder: Option<PathBuf>,
        environment: impl IntoIterator<Item = (impl Into<String>, impl Into<String>)>,
    ) -> Self {
        // A value that was read from a file often ends with a line break.
        let trimmed = environment.into_iter().map(|(name, value)| (name.into(), value.into().trim().to_owned()));
        let mut variables: HashMap<String, String> = trimmed.collect();
        // The credential library would take another tool's `AZBLOB_ENDPOINT` for the metadata service.
        variables.retain(|name, value| !value.is_empty() && !name.starts_with("AZBLOB_"));
        Self { folder, expectations: Arc::default(), variables }
    }

    /// The value of the first of these variables that is set.
    pub(crate) fn variable(&self, names: &[&str]) -> Option<&str> {
        names.iter().find_map(|name| self.variables.get(*name)).map(String::as_str)
    }
}

impl fmt::Debug for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Settings").field("folder", &self.folder).finish_non_exhaustive()
    }
}
