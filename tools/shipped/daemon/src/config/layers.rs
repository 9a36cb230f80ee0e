//! Loads the configuration of a meta node or data node from three layers, which the library figment merges. Flags
//! override the environment (`QUARRY_SECTION__KEY`), which overrides the TOML file. A daemon calls [`load`] at its
//! start.
//!
//! Here a *key* is the name of a setting, such as `cache.size`, and its *origin* is the layer that set it. An error
//! names both. An operator may paste a master key into a setting by mistake, so parse errors redact master keys.

use super::{InvalidSetting, encryption::EncryptionSection, schema::CONFIG_VERSION_MAX, validate::ConfigFile};
use figment::{
    Figment, Metadata, Profile, Provider,
    error::Kind,
    providers::{Env, Format as _, Serialized, Toml},
    value::{Dict, Map, Value},
};
use quarry_keys::master_key::without_keys as redact_master_keys;
use serde::de::DeserializeOwned;
use std::{
    fs, io,
    path::{Path, PathBuf},
};

/// Origin labels for error messages.
const ENVIRONMENT: &str = "set in the environment";
const FLAGS: &str = "set by a flag";

/// Why a configuration cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("the configuration {}: {source}", path.display())]
    Io {
        /// The file's path.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// A key is unknown.
    #[error("unknown key {key} ({origin}); valid keys: {}", known.join(", "))]
    UnknownKey {
        /// The key, with its section.
        key: String,
        /// The source of the setting.
        origin: String,
        /// The valid keys of the section.
        known: Vec<String>,
    },
    /// A key is absent.
    #[error("the key {key} is not set ({origin}): set it in the file, the environment or by --set")]
    Missing {
        /// The key, with its section.
        key: String,
        /// The source that lacks it.
        origin: String,
    },
    /// A value has the wrong type or is out of range.
    #[error("{key} must be {expected}, found {found} ({origin})")]
    Value {
        /// The key, with its section.
        key: String,
        /// The expected value.
        expected: String,
        /// The actual value.
        found: String,
        /// The source of the setting.
        origin: String,
    },
    /// A value cannot be parsed.
    #[error("{key}: {why}, found {found} ({origin})")]
    Unfit {
        /// The key, with its section.
        key: String,
        /// The parse error.
        why: String,
        /// The actual value.
        found: String,
        /// The source of the setting.
        origin: String,
    },
    /// A `--set` that is not `section.key=value`.
    #[error("--set takes SECTION.KEY=VALUE, found {found:?}")]
    Flag {
        /// The rejected argument.
        found: String,
    },
    /// Any other parse error.
    #[error("the configuration {}: {why}", path.display())]
    Layout {
        /// The file's path.
        path: PathBuf,
        /// The parse error.
        why: String,
    },
}

/// Settings from command-line flags.
#[derive(Clone, Debug, Default)]
pub struct Overrides(Vec<Override>);

/// An untyped setting from the environment or a flag.
#[derive(Clone, Debug)]
struct Override {
    /// `section.key`.
    key: String,
    /// The value as it was written.
    text: String,
    /// The value with its guessed type.
    value: Value,
}

impl Override {
    /// Guesses the type of `text`: number, boolean, list or string. [`Self::retype_as_string`] corrects a wrong guess.
    fn read(key: &str, text: &str) -> Self {
        let text = text.trim();
        let Ok(guess) = text.parse();
        let value = match guess {
            // figment reads `'a'` as a character, but no setting has that type.
            Value::Char(..) => Value::from(text),
            value => value,
        };
        Self { key: key.to_owned(), text: text.to_owned(), value }
    }

    fn text(key: &str, text: String) -> Self {
        Self { key: key.to_owned(), value: Value::from(text.as_str()), text }
    }

    fn retype_as_string(&mut self) {
        self.value = Value::from(self.text.as_str());
    }
}

/// One override as a figment provider.
struct Layer<'a> {
    origin: &'static str,
    setting: &'a Override,
}

impl Provider for Layer<'_> {
    fn metadata(&self) -> Metadata {
        Metadata::named(self.origin)
    }
    fn data(&self) -> Result<Map<Profile, Dict>, figment::Error> {
        Serialized::default(&self.setting.key, &self.setting.value).data()
    }
}

impl Overrides {
    /// Adds `SECTION.KEY=VALUE`. The value is parsed like an environment variable, as the type of its setting.
    ///
    /// # Errors
    /// [`ConfigError::Flag`] if `assignment` has another form.
    pub fn set(&mut self, assignment: &str) -> Result<(), ConfigError> {
        let error = || ConfigError::Flag { found: redact_master_keys(assignment) };
        let (key, value) = assignment.split_once('=').ok_or_else(error)?;
        if key.is_empty() || key.split('.').any(str::is_empty) {
            return Err(error());
        }
        self.0.push(Override::read(key, value));
        Ok(())
    }
    /// Sets `key` to a string, unless `value` is `None`.
    pub fn text(&mut self, key: &str, value: Option<impl ToString>) {
        if let Some(value) = value {
            self.0.push(Override::text(key, value.to_string()));
        }
    }
    /// Sets `key` to a path resolved against the working directory, unless `value` is `None`.
    pub fn path(&mut self, key: &str, value: Option<&Path>) {
        let absolute = value.map(|path| std::path::absolute(path).unwrap_or_else(|_| path.to_owned()));
        self.text(key, absolute.map(|path| path.display().to_string()));
    }
}

/// Loads the configuration at `path`, overridden by the environment and `flags`.
///
/// # Errors
/// [`ConfigError`], with the key and where it was set.
pub fn load<T: ConfigFile>(path: &Path, flags: &Overrides) -> Result<T, ConfigError> {
    let file = read(path)?;
    let mut config: T = extract(&file, path, flags)?;
    // The defaults depend on the format version, which is known only now. Version 1 has another default number of
    // shards, so extract again with its defaults. `join` adds only the keys that the file lacks.
    if config.version() == 1 {
        config = extract(&file.join(Toml::string(T::VERSION_1_DEFAULTS)), path, flags)?;
    }
    if !(1..=CONFIG_VERSION_MAX).contains(&config.version()) {
        let found = config.version().to_string();
        let expected = format!("1 or {CONFIG_VERSION_MAX}");
        return Err(ConfigError::Value {
            key: "version".to_owned(),
            expected,
            found,
            origin: origin(path, flags, "version"),
        });
    }
    if let Some(InvalidSetting { key, expected, found }) = config.first_invalid() {
        return Err(ConfigError::Value { key: key.to_owned(), expected, found, origin: origin(path, flags, key) });
    }
    config.resolve_paths(path.parent().unwrap_or_else(|| Path::new("")));
    Ok(config)
}

/// Checks the `text` of a configuration for another process, to which this one's environment does not apply. Errors name
/// `path`, and relative paths stay as they are.
///
/// # Errors
/// [`ConfigError`], with the key.
pub fn parse<T: ConfigFile>(text: &str, path: &Path) -> Result<T, ConfigError> {
    let file = Figment::new().merge(Toml::string(text));
    let config: T = file.extract().map_err(|error| explain(path, &file, error))?;
    if let Some(InvalidSetting { key, expected, found }) = config.first_invalid() {
        return Err(ConfigError::Value { key: key.to_owned(), expected, found, origin: path.display().to_string() });
    }
    Ok(config)
}

/// Whether the file or the environment names a source of master keys. The other settings are not checked.
///
/// # Errors
/// [`ConfigError`] if the file or its section `[encryption]` cannot be read.
pub fn is_encrypted(path: &Path) -> Result<bool, ConfigError> {
    #[derive(serde::Deserialize)]
    struct AnyNode {
        #[serde(default)]
        encryption: EncryptionSection,
    }
    Ok(extract::<AnyNode>(&read(path)?, path, &Overrides::default())?.encryption.source().is_some())
}

/// The variables `QUARRY_SECTION__KEY`. Those without `__`, such as `QUARRY_LOG`, are not settings.
fn environment() -> Vec<Override> {
    let variables = Env::prefixed("QUARRY_").filter(|key| key.as_str().contains("__")).split("__");
    variables.iter().map(|(key, value)| Override::read(key.as_str(), &value)).collect()
}

/// The source whose value of `key` is in effect. A default counts as the file's.
fn origin(path: &Path, flags: &Overrides, key: &str) -> String {
    let sets_key = |settings: &[Override]| settings.iter().any(|setting| setting.key == key);
    if sets_key(&flags.0) {
        FLAGS.to_owned()
    } else if sets_key(&environment()) {
        ENVIRONMENT.to_owned()
    } else {
        path.display().to_string()
    }
}

fn read(path: &Path) -> Result<Figment, ConfigError> {
    let text = fs::read_to_string(path).map_err(|source| ConfigError::Io { path: path.to_owned(), source })?;
    Ok(Figment::new().merge(Toml::string(&text)))
}

/// Merges the overrides into the file, and deserializes the result.
///
/// The type of an override is a guess: `labels.zone=12` looks like a number, but the setting needs a string. So when a
/// setting rejects an override, the loop turns that override into a string and tries again. It ends because each
/// override changes at most once.
fn extract<T: DeserializeOwned>(file: &Figment, path: &Path, flags: &Overrides) -> Result<T, ConfigError> {
    let mut environment = environment();
    let mut flags = flags.0.clone();
    let mut error_before_retry: Option<figment::Error> = None;
    loop {
        let of_environment = environment.iter().map(|setting| Layer { origin: ENVIRONMENT, setting });
        let layers = of_environment.chain(flags.iter().map(|setting| Layer { origin: FLAGS, setting }));
        let settings = layers.fold(file.clone(), Figment::merge);
        let error: figment::Error = match settings.extract() {
            Ok(config) => return Ok(config),
            Err(error) => error,
        };
        let key = error.path.join(".");
        let mut overrides = environment.iter_mut().chain(&mut flags);
        if let Some(rejected) = overrides.find(|setting| setting.key == key && setting.value.as_str().is_none()) {
            rejected.retype_as_string();
            error_before_retry = Some(error);
            continue;
        }
        // If the setting takes no string either, the error for the guessed type says better what is wrong.
        let is_wrong_type = matches!(error.kind, Kind::InvalidType(..));
        let error = match error_before_retry {
            Some(earlier) if is_wrong_type && earlier.path == error.path => earlier,
            _ => error,
        };
        return Err(explain(path, &settings, error));
    }
}

/// Converts a figment error into one that names the key and its origin.
fn explain(path: &Path, settings: &Figment, error: figment::Error) -> ConfigError {
    // A figment error is a list of errors. Only the first is reported.
    let Some(first) = error.into_iter().next() else {
        return ConfigError::Layout { path: path.to_owned(), why: "it is empty".to_owned() };
    };
    // An error in a section has several origins if several layers set its keys.
    let origin = match first.origins() {
        [only] if [ENVIRONMENT, FLAGS].contains(&&*only.metadata.name) => only.metadata.name.to_string(),
        _ => format!("in {}", path.display()),
    };
    // Where figment failed: at a key such as `cache.size`, in a section such as `cache`, or, if empty, at the top
    // level.
    let failed_at = first.path.join(".");
    let key_of_field = |name: &str| {
        let ends_with_name = first.path.last().is_some_and(|last| last == name);
        if failed_at.is_empty() || ends_with_name { name.to_owned() } else { format!("{failed_at}.{name}") }
    };
    match &first.kind {
        Kind::UnknownField(name, known) => ConfigError::UnknownKey {
            // Depending on the source, the path ends with the unknown key or with its section.
            key: if first.path.last() == Some(name) { failed_at.clone() } else { key_of_field(name) },
            origin,
            known: known.iter().map(|&name| name.to_owned()).collect(),
        },
        Kind::MissingField(name) => ConfigError::Missing { key: key_of_field(name), origin },
        Kind::InvalidType(found, expected) | Kind::InvalidValue(found, expected) => {
            let found = redact_master_keys(&found.to_string());
            ConfigError::Value { key: failed_at, expected: expected.clone(), found, origin }
        }
        kind if failed_at.is_empty() => {
            ConfigError::Layout { path: path.to_owned(), why: redact_master_keys(&kind.to_string()) }
        }
        kind => {
            let found = match settings.find_value(&failed_at) {
                Ok(Value::String(_, text)) => format!("{text:?}"),
                Ok(other) => format!("{:?}", other.to_actual()),
                Err(_) => "nothing".to_owned(),
            };
            ConfigError::Unfit { key: failed_at, why: kind.to_string(), found: redact_master_keys(&found), origin }
        }
    }
}
