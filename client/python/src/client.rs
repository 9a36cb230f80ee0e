//! The native class behind Python's client. `quarry_store` calls it to connect and to manage namespaces.

use crate::{
    arguments::{Settings, number},
    call::Call,
    connection::{Connection, close},
    failure::{Exception, Kind},
    given::{Given, Limit},
    memory::Exported,
    namespace::Namespace,
    namespace_change,
    objects::{self, Objects},
    process::ProcessLocal,
    stats,
    weights::Weights,
};
use futures::FutureExt as _;
use pyo3::{prelude::*, types::PyDict};
use quarry_client::{Class, NamespaceError, NamespaceSpec, Unuploaded};
use std::sync::Arc;

#[pyfunction]
pub(crate) fn connect(settings: Settings) -> PyResult<Call> {
    let connector = settings.load()?;
    Call::new(None, async move {
        let client = connector.connect().await?;
        Ok(Client(ProcessLocal::new(Connection { client, registry: Arc::default() })))
    })
}

#[pyclass(frozen, module = "quarry_store._native")]
pub(crate) struct Client(ProcessLocal<Connection>);

#[pymethods]
impl Client {
    fn namespace(&self, name: String, timeout: Option<f64>) -> PyResult<Call> {
        let connection = self.0.get()?.clone();
        Call::new(timeout, async move {
            let namespace = connection.client.namespace(&name).await?;
            if connection.client.trusting_view().object_policy(&name).await?.is_some() {
                return Err(Exception::invalid(format!(
                    "the namespace {name:?} holds objects: open it with objects()"
                )));
            }
            Ok(Namespace::new(namespace, connection))
        })
    }

    fn create_namespace(&self, spec: Spec, exist_ok: bool, timeout: Option<f64>) -> PyResult<Call> {
        let connection = self.0.get()?.clone();
        let (is_memory, has_copies) = (spec.memory, spec.copies.is_some());
        let spec = NamespaceSpec::try_from(spec)?;
        Call::new(timeout, async move {
            let created = if is_memory {
                connection.client.create_memory_namespace(spec.clone()).await
            } else {
                connection.client.create_namespace(spec.clone()).await
            };
            let namespace = match created {
                Err(NamespaceError::Exists { .. }) if exist_ok => {
                    if connection.client.object_policy(&spec.name).await?.is_some() {
                        let message = format!("the namespace {:?} exists and holds objects", spec.name);
                        return Err(Exception::new(Kind::AlreadyExists, message));
                    }
                    connection.client.namespace(&spec.name).await?
                }
                created => created?,
            };
            // A caller that asks for durable values must not get a cache.
            if (namespace.info().class, namespace.is_memory()) != (spec.class, is_memory) {
                let message = format!("the namespace {:?} exists with another class", spec.name);
                return Err(Exception::new(Kind::AlreadyExists, message));
            }
            let info = namespace.info();
            let mut given = Given::of(&spec.name);
            given.compare("copies", has_copies.then_some(spec.copies), info.copies);
            given.compare("min_copies", spec.least, info.least);
            given.compare("quota_bytes", spec.quota_bytes.map(Limit::from), Limit(info.quota_bytes));
            given.check()?;
            Ok(Namespace::new(namespace, connection))
        })
    }

    fn objects(&self, name: String, timeout: Option<f64>) -> PyResult<Call> {
        let connection = self.0.get()?.clone();
        Call::new(timeout, async move { Ok(Objects::new(connection.client.objects(&name).await?, connection)) }.boxed())
    }

    fn create_objects(&self, spec: objects::Spec, timeout: Option<f64>) -> PyResult<Call> {
        let connection = self.0.get()?.clone();
        let spec = spec.try_into()?;
        Call::new(
            timeout,
            async move { Ok(Objects::new(connection.client.create_objects(spec).await?, connection)) }.boxed(),
        )
    }

    fn weights(&self, namespace: String, model: String, timeout: Option<f64>) -> PyResult<Call> {
        let client = self.0.get()?.client.clone();
        Call::new(timeout, async move { Ok(Weights::new(client.weights(&namespace, &model).await?)) }.boxed())
    }

    fn namespaces(&self, timeout: Option<f64>) -> PyResult<Call> {
        let client = self.0.get()?.client.clone();
        Call::new(
            timeout,
            async move { Ok(Vec::from_iter(client.list_namespaces().await?.into_iter().map(|it| it.name))) },
        )
    }

    fn set_namespace(&self, name: String, settings: &Bound<'_, PyDict>, timeout: Option<f64>) -> PyResult<Call> {
        let client = self.0.get()?.client.clone();
        let change = namespace_change::parse(settings)?;
        Call::new(timeout, async move { Ok(client.set_namespace(&name, change).await.map(drop)?) }.boxed())
    }

    fn clear_namespace(&self, name: String, drop_unuploaded: bool, timeout: Option<f64>) -> PyResult<Call> {
        let client = self.0.get()?.client.clone();
        Call::new(timeout, async move { Ok(client.clear_namespace(&name, unuploaded(drop_unuploaded)).await?) }.boxed())
    }

    fn delete_namespace(
        &self,
        name: String,
        drop_unuploaded: bool,
        abandon_origin: bool,
        timeout: Option<f64>,
    ) -> PyResult<Call> {
        let client = self.0.get()?.client.clone();
        let delete = async move {
            match abandon_origin {
                true => client.abandon_namespace(&name, unuploaded(drop_unuploaded)).await?,
                false => client.delete_namespace(&name, unuploaded(drop_unuploaded)).await?,
            };
            Ok(())
        };
        Call::new(timeout, delete.boxed())
    }

    fn register(&self, buffer: &Bound<'_, PyAny>) -> PyResult<Call> {
        let Connection { client, registry } = self.0.get()?.clone();
        registry.add(buffer.py(), Exported::writable(buffer)?);
        Call::new(
            None,
            async move { Ok(registry.pin(&client).await.map_err(quarry_client::PutError::Fabric)?) }.boxed(),
        )
    }

    fn stats(&self) -> PyResult<stats::Connection> {
        Ok(stats::Connection::of(&self.0.get()?.client))
    }

    /// Does nothing in a forked child.
    fn close(&self) -> PyResult<Call> {
        let connection = self.0.get().ok().cloned();
        Call::new(None, async move {
            if let Some(Connection { client, registry }) = connection {
                close(client).await;
                registry.clear();
            }
            Ok(())
        })
    }
}

const fn unuploaded(drop_unuploaded: bool) -> Unuploaded {
    if drop_unuploaded { Unuploaded::Drop } else { Unuploaded::Refuse }
}

/// The default number of copies.
const COPIES: u8 = 2;

/// The settings of a new namespace, from a dictionary.
#[derive(FromPyObject)]
#[pyo3(from_item_all)]
struct Spec {
    name: String,
    durable: bool,
    memory: bool,
    copies: Option<i128>,
    min_copies: Option<i128>,
    quota_bytes: Option<i128>,
}

impl TryFrom<Spec> for NamespaceSpec {
    type Error = Exception;

    fn try_from(spec: Spec) -> Result<Self, Exception> {
        Ok(Self {
            name: spec.name,
            class: if spec.durable { Class::Durable } else { Class::Cache },
            copies: spec.copies.map_or(Ok(COPIES), |it| number("copies", it))?,
            least: spec.min_copies.map(|it| number("min_copies", it)).transpose()?,
            quota_bytes: spec.quota_bytes.map(|it| number("quota_bytes", it)).transpose()?,
        })
    }
}
