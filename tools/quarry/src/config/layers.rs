//! Merges the file, the environment and the flags, and reports errors by key and origin.

use super::{
    schema::{CONFIG_VERSION, NODE_CREDENTIALS},
    validate::ConfigFile,
};
use figment::{
    Figment, Metadata, Profile, Provider,
    error::Kind,
    providers::{Env, Format as _, Serialized, Toml},
    value::{Dict, Map, Value},
};
use std::{
    fs, io,
    path::{Path, PathBuf},
};

/// Where a setting comes from, as errors say it.
const ENVIRONMENT: &str = "set in the environment";
const FLAGS: &str = "set by a flag";

/// Why a configuration cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("the configuration {}: {source}", path.display())]
    Io {
        /// Which file.
        path: PathBuf,
        /// What the system says.
        source: io::Error,
    },
    /// A key that there is not.
    #[error("unknown key {key} ({origin}); known here are: {}", known.join(", "))]
    UnknownKey {
        /// The key, with its section.
        key: String,
        /// Where it was set.
        origin: String,
        /// What could have been meant.
        known: Vec<String>,
    },
    /// A key is absent.
    #[error("the key {key} is not set ({origin}): set it in the file, the environment or by --set")]
    Missing {
        /// The key, with its section.
        key: String,
        /// Where it was looked for.
        origin: String,
    },
    /// A value that does not fit.
    #[error("{key} must be {expected}, found {found} ({origin})")]
    Value {
        /// The key, with its section.
        key: String,
        /// What it must be.
        expected: String,
        /// What it is.
        found: String,
        /// Where it was set.
        origin: String,
    },
    /// A value that cannot be understood.
    #[error("{key}: {why}, found {found} ({origin})")]
    Unfit {
        /// The key, with its section.
        key: String,
        /// What is wrong with it.
        why: String,
        /// What it is.
        found: String,
        /// Where it was set.
        origin: String,
    },
    /// A `--set` that is not `section.key=value`.
    #[error("--set takes SECTION.KEY=VALUE, found {found:?}")]
    Flag {
        /// What was given.
        found: String,
    },
    /// Anything else that the parser says.
    #[error("the configuration {}: {why}", path.display())]
    Layout {
        /// Which file.
        path: PathBuf,
        /// What it says.
        why: String,
    },
}

/// What flags set.
#[derive(Clone, Debug, Default)]
pub struct Overrides(Vec<Given>);

/// A setting from outside the file, where everything is text.
#[derive(Clone, Debug)]
struct Given {
    /// `section.key`.
    key: String,
    text: String,
    value: Value,
}

impl Given {
    /// Takes `text` for the number, boolean, list or quoted text that it looks like, until the setting turns out to be a text.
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

    /// Takes it for text. Answers whether it was taken for something else.
    fn become_text(&mut self) -> bool {
        let was_text = self.value.as_str().is_some();
        if !was_text {
            self.value = Value::from(self.text.as_str());
        }
        !was_text
    }
}

/// A given setting as a layer over the file.
struct Layer<'a> {
    origin: &'static str,
    given: &'a Given,
}

impl Provider for Layer<'_> {
    fn metadata(&self) -> Metadata {
        Metadata::named(self.origin)
    }
    fn data(&self) -> Result<Map<Profile, Dict>, figment::Error> {
        Serialized::default(&self.given.key, &self.given.value).data()
    }
}

impl Overrides {
    /// Takes `SECTION.KEY=VALUE`, the value read as the environment is: numbers, booleans and `[lists]` where the setting is one, else text.
    ///
    /// # Errors
    /// [`ConfigError::Flag`] for anything else.
    pub fn set(&mut self, assignment: &str) -> Result<(), ConfigError> {
        let wrong = || ConfigError::Flag { found: assignment.to_owned() };
        let (key, value) = assignment.split_once('=').ok_or_else(wrong)?;
        if key.is_empty() || key.split('.').any(str::is_empty) {
            return Err(wrong());
        }
        self.0.push(Given::read(key, value));
        Ok(())
    }
    /// Sets `key` to a text, if there is one.
    pub fn text(&mut self, key: &str, value: Option<impl ToString>) {
        if let Some(value) = value {
            self.0.push(Given::text(key, value.to_string()));
        }
    }
    /// Sets `key` to a path as the working folder sees it, if there is one.
    pub fn path(&mut self, key: &str, value: Option<&Path>) {
        let absolute = value.map(|path| std::path::absolute(path).unwrap_or_else(|_| path.to_owned()));
        self.text(key, absolute.map(|path| path.display().to_string()));
    }
}

/// Reads the configuration at `path` under the environment of this process and `flags`.
///
/// # Errors
/// [`ConfigError`], with the key and where it was set.
pub fn load<T: ConfigFile>(path: &Path, flags: &Overrides) -> Result<T, ConfigError> {
    load_with(path, Env::prefixed("QUARRY_").filter(|key| key.as_str().contains("__")).split("__"), flags)
}

fn load_with<T: ConfigFile>(path: &Path, env: Env, flags: &Overrides) -> Result<T, ConfigError> {
    let text = fs::read_to_string(path).map_err(|source| ConfigError::Io { path: path.to_owned(), source })?;
    let environment = env.iter().map(|(key, value)| Given::read(key.as_str(), &value)).collect();
    let mut config: T = extract(path, &text, environment, flags.0.clone())?;
    let origin = || path.display().to_string();
    if config.version() != CONFIG_VERSION {
        let found = config.version().to_string();
        let expected = CONFIG_VERSION.to_string();
        return Err(ConfigError::Value { key: "version".to_owned(), expected, found, origin: origin() });
    }
    if let Some((key, expected, found)) = config.wrong() {
        return Err(ConfigError::Value { key: key.to_owned(), expected, found, origin: origin() });
    }
    let folder = path.parent().unwrap_or_else(|| Path::new(""));
    let node = config.node();
    for path in [&mut node.cluster, &mut node.key, &mut node.data_dir] {
        *path = folder.join(&*path);
    }
    let beside_the_key = node.key.with_file_name(NODE_CREDENTIALS);
    let tls = config.tls();
    tls.credentials = Some(tls.credentials.take().map_or(beside_the_key, |path| folder.join(path)));
    Ok(config)
}

/// Reads the file under what was given. A given value that its setting does not take is read again as text: only the setting's type tells the
/// number 12 from the text "12".
fn extract<T: ConfigFile>(
    path: &Path,
    file: &str,
    mut environment: Vec<Given>,
    mut flags: Vec<Given>,
) -> Result<T, ConfigError> {
    let file = Figment::new().merge(Toml::string(file));
    let mut first: Option<figment::Error> = None;
    loop {
        let of_environment = environment.iter().map(|given| Layer { origin: ENVIRONMENT, given });
        let layers = of_environment.chain(flags.iter().map(|given| Layer { origin: FLAGS, given }));
        let settings = layers.fold(file.clone(), Figment::merge);
        let wrong: figment::Error = match settings.extract() {
            Ok(config) => return Ok(config),
            Err(wrong) => wrong,
        };
        let key = wrong.path.join(".");
        let mut given = environment.iter_mut().chain(&mut flags).filter(|given| given.key == key);
        if given.any(Given::become_text) {
            first = Some(wrong);
            continue;
        }
        // A setting that takes no text: the first error names the value as it was meant.
        let is_no_text = matches!(wrong.kind, Kind::InvalidType(..));
        let wrong = first.filter(|first| is_no_text && first.path == wrong.path).unwrap_or(wrong);
        return Err(explain(path, &settings, wrong));
    }
}

/// Says what is wrong, by key and origin.
fn explain(path: &Path, settings: &Figment, wrong: figment::Error) -> ConfigError {
    let Some(first) = wrong.into_iter().next() else {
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
            // The path ends with the unknown key itself or with its section, by where it came from.
            key: if first.path.last() == Some(name) { section.clone() } else { below(name) },
            origin,
            known: known.iter().map(|&name| name.to_owned()).collect(),
        },
        Kind::MissingField(name) => ConfigError::Missing { key: below(name), origin },
        Kind::InvalidType(found, expected) | Kind::InvalidValue(found, expected) => {
            ConfigError::Value { key: section, expected: expected.clone(), found: found.to_string(), origin }
        }
        kind if section.is_empty() => ConfigError::Layout { path: path.to_owned(), why: kind.to_string() },
        kind => {
            let found = match settings.find_value(&section) {
                Ok(Value::String(_, text)) => format!("{text:?}"),
                Ok(other) => format!("{:?}", other.to_actual()),
                Err(_) => "nothing".to_owned(),
            };
            ConfigError::Unfit { key: section, why: kind.to_string(), found, origin }
        }
    }
}
