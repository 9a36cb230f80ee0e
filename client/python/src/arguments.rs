//! Checked conversions of Python arguments.

use crate::failure::{Exception, Kind};
use pyo3::{
    exceptions::PyTypeError,
    prelude::*,
    types::{PyBytes, PyString},
};
use quarry_client::{
    Client, Cluster, CongestionControl, HybridClock, Key, Locality, Options, Placement, Version, WriterId,
    blocks::BlockOptions,
};
use quarry_fabric::Provider;
use std::{net::IpAddr, path::PathBuf, time::Duration};

/// The longest timeout or TTL.
const DURATION_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// Passes a key's bytes to `read`. Text is UTF-8, with Python's `surrogateescape` for other bytes.
pub(crate) fn with_key_bytes<T>(key: &Bound<'_, PyAny>, read: impl FnOnce(&[u8]) -> T) -> PyResult<T> {
    if let Ok(bytes) = key.cast::<PyBytes>() {
        return Ok(read(bytes.as_bytes()));
    }
    let Ok(text) = key.cast::<PyString>() else {
        return Err(PyTypeError::new_err(format!("a key must be str or bytes, not {}", key.get_type().name()?)));
    };
    match text.to_str() {
        Ok(text) => Ok(read(text.as_bytes())),
        Err(_) => {
            let bytes = text.call_method1("encode", ("utf-8", "surrogateescape")).map_err(Exception::invalid)?;
            Ok(read(bytes.cast::<PyBytes>()?.as_bytes()))
        }
    }
}

pub(crate) fn key(key: &Bound<'_, PyAny>) -> PyResult<Key> {
    with_key_bytes(key, |bytes| Key::new(bytes))?.map_err(|error| Exception::invalid(error).about(key))
}

pub(crate) fn keys(keys: &[Bound<'_, PyAny>]) -> PyResult<Vec<Key>> {
    keys.iter().map(key).collect()
}

pub(crate) fn seconds(name: &str, seconds: f64) -> Result<Duration, Exception> {
    let duration = Duration::try_from_secs_f64(seconds).ok().filter(|it| !it.is_zero() && *it <= DURATION_MAX);
    let problem = if seconds > 1.0 { "is too long" } else { "must be above 0 s" };
    duration.ok_or_else(|| Exception::invalid(format!("{name} {problem}: found {seconds}")))
}

/// Narrows a Python integer. The client checks the exact range.
pub(crate) fn number<T: TryFrom<i128>>(name: &str, found: i128) -> Result<T, Exception> {
    T::try_from(found).map_err(|_| Exception::invalid(format!("{name} is out of range: {found}")))
}

/// Parses a version as [`Version`] prints it.
pub(crate) fn version(text: &str) -> Result<Version, Exception> {
    let parsed = text.split_once('@').and_then(|(clock, writer)| {
        let clock = HybridClock(u64::from_str_radix(clock, 16).ok()?);
        Some(Version { clock, writer: WriterId(hex::FromHex::from_hex(writer).ok()?) })
    });
    parsed
        .ok_or_else(|| Exception::invalid(format!("{text:?} is not a version: use one that put, get or stat returned")))
}

/// The attributes of `quarry_store._core.settings.Settings`.
#[derive(FromPyObject)]
pub(crate) struct Settings {
    /// A path or a URL.
    cluster: PathBuf,
    credentials: Option<PathBuf>,
    timeout: f64,
    window_bytes: i128,
    provider: Option<String>,
    fabric_bind: Option<String>,
    congestion_control: Option<String>,
    host: Option<String>,
    zone: Option<String>,
    placement: Option<String>,
}

/// Checked [`Settings`].
pub(crate) struct Connector {
    cluster: Cluster,
    options: Options,
    congestion_control: Option<CongestionControl>,
    locality: Locality,
}

impl Connector {
    pub(crate) fn for_blocks(self, namespace: String) -> (Cluster, BlockOptions) {
        let mut options = BlockOptions::new(namespace);
        options.client = Options { idle: options.client.idle, ..self.options };
        options.locality = Some(self.locality);
        options.congestion_control = self.congestion_control;
        (self.cluster, options)
    }

    pub(crate) async fn connect(&self) -> Result<Client, Exception> {
        let connect = Client::builder(self.cluster.clone())
            .options(self.options.clone())
            .locality(self.locality.clone())
            .congestion_control(self.congestion_control.clone())
            .connect();
        let client = Box::pin(connect).await?;
        Ok(client)
    }
}

impl Settings {
    pub(crate) fn load(self) -> Result<Connector, Exception> {
        let url = self.cluster.to_str().filter(|text| text.contains("://"));
        let cluster = url.map_or_else(|| Cluster::from_file(&self.cluster), |url| Cluster::parse(url.trim()));
        let mut cluster = cluster.map_err(|error| Exception::new(Kind::Configuration, error))?;
        if let Some(file) = self.credentials {
            cluster = cluster.with_credentials(file);
        }
        let address = |text: String| {
            text.parse::<IpAddr>().map_err(|_| Exception::invalid(format!("fabric_bind {text:?} is not an IP address")))
        };
        let options = Options {
            timeout: seconds("timeout", self.timeout)?,
            window_bytes: number("window_bytes", self.window_bytes)?,
            provider: self.provider,
            fabric_bind: self.fabric_bind.map(address).transpose()?,
            ..Options::default()
        };
        // Loading libfabric takes a third of a second, once. Here it counts against no timeout, and the GIL keeps a fork
        // from inheriting a half-loaded library.
        let provider = options.provider.as_deref().map_or_else(Provider::detect, Provider::named);
        provider.map_err(|error| Exception::new(Kind::Configuration, error))?;
        let algorithm = self.congestion_control.as_deref().map(CongestionControl::named).transpose();
        let congestion_control = algorithm.map_err(|error| Exception::new(Kind::Configuration, error))?;
        let locality = Locality::new(&self.host.unwrap_or_default(), &self.zone.unwrap_or_default());
        let placement = self.placement.as_deref().map(str::parse::<Placement>).transpose();
        let locality = locality.and_then(|locality| locality.with_placement(placement?).or_environment());
        let locality = locality.map_err(|error| Exception::new(Kind::Configuration, error))?;
        Ok(Connector { cluster, options, congestion_control, locality })
    }
}
