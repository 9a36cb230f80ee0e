//! The native class behind Python's pins, which renew themselves until they are released.

use crate::{
    arguments,
    call::Call,
    connection::Connection,
    failure::{Exception, Kind, items},
    process::ProcessLocal,
    value::Value,
};
use parking_lot::Mutex;
use pyo3::prelude::*;
use quarry_client::{CallError, Key, Namespace, PinError};
use std::{
    ops::Deref,
    sync::{Arc, Weak},
    time::Duration,
};
use tokio_util::task::AbortOnDropHandle;

/// A pin that is renewed until it is dropped, and then released in the background.
pub(crate) struct RenewedPin {
    pin: Arc<quarry_client::Pin>,
    _renewal: AbortOnDropHandle<()>,
}

impl RenewedPin {
    /// `ttl` is how long the pin outlives a crash of this process.
    pub(crate) async fn new(namespace: &Namespace, keys: &[Key], ttl: Duration) -> Result<Arc<Self>, Exception> {
        let pin = Arc::new(namespace.pin(keys, ttl).await?);
        let renewal = AbortOnDropHandle::new(tokio::spawn(renew(Arc::downgrade(&pin), ttl)));
        Ok(Arc::new(Self { pin, _renewal: renewal }))
    }
}

impl Deref for RenewedPin {
    type Target = quarry_client::Pin;

    fn deref(&self) -> &Self::Target {
        &self.pin
    }
}

/// Renews four times per `ttl`, so that the pin survives a failed attempt. Reads report an expired pin.
async fn renew(pin: Weak<quarry_client::Pin>, ttl: Duration) {
    loop {
        tokio::time::sleep(ttl / 4).await;
        let Some(pin) = pin.upgrade() else { return };
        if matches!(pin.renew(ttl).await, Err(PinError::Call(CallError::Closed))) {
            return;
        }
    }
}

#[pyclass(frozen, module = "quarry_store._native")]
pub(crate) struct Pin(ProcessLocal<Mutex<Option<Open>>>);

type Open = (Arc<RenewedPin>, Connection);

impl Pin {
    pub(crate) fn new(pin: Arc<RenewedPin>, connection: Connection) -> Self {
        Self(ProcessLocal::new(Mutex::new(Some((pin, connection)))))
    }

    fn open(&self) -> Result<Open, Exception> {
        self.0.get()?.lock().clone().ok_or_else(|| Exception::new(Kind::Closed, "the pin was released"))
    }
}

#[pymethods]
impl Pin {
    fn size(&self, key: &Bound<'_, PyAny>) -> PyResult<Option<u64>> {
        Ok(self.open()?.0.payload_bytes(&arguments::key(key)?))
    }

    fn get(&self, keys: Vec<Bound<'_, PyAny>>, timeout: Option<f64>) -> PyResult<Call> {
        let (pin, _) = self.open()?;
        let keys = arguments::keys(&keys)?;
        Call::new(timeout, async move { Ok(items(pin.get_many(&keys).await, |it| it.map(Value::new))) })
    }

    fn get_into(
        &self,
        keys: Vec<Bound<'_, PyAny>>,
        buffers: Vec<Bound<'_, PyAny>>,
        timeout: Option<f64>,
    ) -> PyResult<Call> {
        let (pin, connection) = self.open()?;
        let read = move |batch| async move { pin.get_into_many(batch).await };
        connection.get_into(arguments::keys(&keys)?, &buffers, timeout, read)
    }

    /// Releases the pin once its reads have ended. Does nothing in a forked child.
    fn release(&self) {
        let Ok(pin) = self.0.get() else { return };
        let released = pin.lock().take();
        drop(released);
    }
}
