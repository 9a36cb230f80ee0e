//! Merges the file, the environment and the flags, and reports errors by key and origin.

use super::{InvalidSetting, encryption::EncryptionSection, schema::CONFIG_VERSION_MAX, validate::ConfigFile};
use figment::{
    Figment, Metadata, Profile, Provider,
    error::Kind,
    providers::{Env, Format as _, Serialized, Toml},
    value::{Dict, Map, Value},
};
use quarry_keys::master_key::without_keys;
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
    text: String,
    value: Value,
}

impl Override {
    /// Guesses the type of `text`: number, boolean, list or string. [`Self::retype_as_string`] corrects a wrong guess.
    fn read(key: &str, text: &str) -> Self {
        let text = text.trim();
        let value = match text.parse().unwrap_or_else(|never: std::convert::Infallible| match never {}) {
            Value::Char(..) => Value::from(text),
            value => value,
        };
        Self { key: key.to_owned(), text: text.to_owned(), value }
    }

    fn text(key: &str, text: String) -> Self {
        Self { key: key.to_owned(), value: Value::from(text.as_str()), text }
    }

    /// Reinterprets the value as a string. Returns whether that changed it.
    fn retype_as_string(&mut self) -> bool {
        let was_text = self.value.as_str().is_some();
        if !was_text {
            self.value = Value::from(self.text.as_str());
        }
        !was_text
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
        let error = || ConfigError::Flag { found: without_keys(assignment) };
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

/// Merges the overrides into the file. A rejected override is retried as a string, because
/// only the setting's type distinguishes the number 12 from the string "12".
fn extract<T: DeserializeOwned>(file: &Figment, path: &Path, flags: &Overrides) -> Result<T, ConfigError> {
    let mut environment = environment();
    let mut flags = flags.0.clone();
    let mut first: Option<figment::Error> = None;
    loop {
        let of_environment = environment.iter().map(|setting| Layer { origin: ENVIRONMENT, setting });
        let layers = of_environment.chain(flags.iter().map(|setting| Layer { origin: FLAGS, setting }));
        let settings = layers.fold(file.clone(), Figment::merge);
        let error: figment::Error = match settings.extract() {
            Ok(config) => return Ok(config),
            Err(error) => error,
        };
        let key = error.path.join(".");
        let mut setting = environment.iter_mut().chain(&mut flags).filter(|setting| setting.key == key);
        if setting.any(Override::retype_as_string) {
            first = Some(error);
            continue;
        }
        // If the setting rejects a string too, the first error describes the value better.
        let is_no_text = matches!(error.kind, Kind::InvalidType(..));
        let error = first.filter(|first| is_no_text && first.path == error.path).unwrap_or(error);
        return Err(explain(path, &settings, error));
    }
}

/// Converts a figment error into one that names the key and its origin.
fn explain(path: &Path, settings: &Figment, error: figment::Error) -> ConfigError {
    let Some(first) = error.into_iter().next() else {
        return ConfigError::Layout { path: path.to_owned(), why: "it is empty".to_owned() };
    };
    let origin = match &first.metadata {
        Some(metadata) if [ENVIRONMENT, FLAGS].contains(&&*metadata.name) => metadata.name.clone().into_owned(),
        Some(_) | None => format!("in {}", path.display()),
    };
    let section = first.path.join(".");
    let below = |name: &str| {
        let inside = first.path.last().is_some_and(|last| last == name);
        if section.is_empty() || inside { name.to_owned() } else { format!("{section}.{name}") }
    };
    match &first.kind {
        Kind::UnknownField(name, known) => ConfigError::UnknownKey {
            // Depending on the source, the path ends with the unknown key or with its section.
            key: if first.path.last() == Some(name) { section.clone() } else { below(name) },
            origin,
            known: known.iter().map(|&name| name.to_owned()).collect(),
        },
        Kind::MissingField(name) => ConfigError::Missing { key: below(name), origin },
        Kind::InvalidType(found, expected) | Kind::InvalidValue(found, expected) => {
            let found = without_keys(&found.to_string());
            ConfigError::Value { key: section, expected: expected.clone(), found, origin }
        }
        kind if section.is_empty() => {
            ConfigError::Layout { path: path.to_owned(), why: without_keys(&kind.to_string()) }
        }
        kind => {
            let found = match settings.find_value(&section) {
                Ok(Value::String(_, text)) => format!("{text:?}"),
                Ok(other) => format!("{:?}", other.to_actual()),
                Err(_) => "nothing".to_owned(),
            };
            ConfigError::Unfit { key: section, why: kind.to_string(), found: without_keys(&found), origin }
        }
    }
}
