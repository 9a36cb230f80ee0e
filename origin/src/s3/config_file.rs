//! Reads the AWS configuration file, for the nested settings and the `services` sections that the credential library
//! does not offer.

use reqsign_core::Context;
use std::collections::BTreeMap;

/// The settings by section. A nested one has a name such as `s3.addressing_style`. It has no `Debug`, because the file
/// may hold keys.
pub(super) struct ConfigFile(BTreeMap<String, BTreeMap<String, String>>);

impl ConfigFile {
    pub(super) fn path(context: &Context) -> String {
        context.env_var("AWS_CONFIG_FILE").unwrap_or_else(|| "~/.aws/config".to_owned())
    }

    /// A file that cannot be read is empty, as for the library.
    pub(super) async fn read(context: &Context, path: &str) -> Self {
        let path = context.expand_home_dir(path).unwrap_or_default();
        Self::parse(&String::from_utf8_lossy(&context.file_read(&path).await.unwrap_or_default()))
    }

    fn parse(text: &str) -> Self {
        let mut sections = BTreeMap::<String, BTreeMap<String, String>>::new();
        let mut section = String::new();
        // The indentation and the name of the last setting that is not nested.
        let mut parent: Option<(usize, String)> = None;
        for line in text.lines().filter(|line| !line.trim_start().starts_with(['#', ';'])) {
            if let Some((header, _)) = line.trim_start().strip_prefix('[').and_then(|rest| rest.split_once(']')) {
                section = header.trim().to_owned();
                sections.entry(section.clone()).or_default();
                parent = None;
            } else if let Some((name, value)) = line.split_once('=') {
                let indent = line.len() - line.trim_start().len();
                let mut name = name.trim().to_ascii_lowercase();
                match &parent {
                    Some((outer, prefix)) if indent > *outer => name = format!("{prefix}.{name}"),
                    _ => parent = Some((indent, name.clone())),
                }
                sections.entry(section.clone()).or_default().insert(name, value.trim().to_owned());
            }
        }
        Self(sections)
    }

    pub(super) fn has(&self, section: &str) -> bool {
        self.0.contains_key(section)
    }

    pub(super) fn get(&self, section: &str, name: &str) -> Option<String> {
        self.0.get(section)?.get(name).filter(|value| !value.is_empty()).cloned()
    }

    /// Only the default profile's section may lack the word `profile`.
    pub(super) fn of_profile(&self, profile: &str, name: &str) -> Option<String> {
        let value = self.get(&format!("profile {profile}"), name);
        if value.is_none() && profile == "default" { self.get(profile, name) } else { value }
    }
}
