//! The state that a client shares with its namespaces and pins.

use crate::{
    call::Call,
    failure::{Exception, items},
    loans::{Loans, Registry, check_disjoint},
    memory::Exported,
};
use pyo3::prelude::*;
use quarry_client::{Buffer, Client, CloseError, GetError, Got, Key, with_deadline};
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;

const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// A client and the memory that is registered with it.
#[derive(Clone)]
pub(crate) struct Connection {
    pub(crate) client: Client,
    pub(crate) registry: Arc<Registry>,
}

impl Connection {
    /// A call that passes `buffers` to `read`. Its result is the length of each value.
    pub(crate) fn get_into<F>(
        &self,
        keys: Vec<Key>,
        buffers: &[Bound<'_, PyAny>],
        timeout: Option<f64>,
        read: impl FnOnce(Vec<(Key, Buffer)>) -> F + Send + 'static,
    ) -> PyResult<Call>
    where
        F: Future<Output = Vec<(Buffer, Result<Option<Got>, GetError>)>> + Send,
    {
        let targets = buffers.iter().map(Exported::writable).collect::<PyResult<Vec<_>>>()?;
        check_disjoint(&targets)?;
        let Self { client, registry } = self.clone();
        let loans = Loans::default();
        Call::lending(loans.clone(), timeout, async move {
            let lend = |(key, target)| Ok((key, loans.target(&client, &registry, target)?));
            let lent = keys.into_iter().zip(targets).map(lend).collect::<Result<_, Exception>>()?;
            Ok(items(read(lent).await.into_iter().map(|(_, result)| result), |got| got.map(|got| got.len)))
        })
    }
}

/// Closes `client` within [`CLOSE_TIMEOUT`]. Slabs and pins that it cannot release by then expire in the cluster.
pub(crate) async fn close(client: Client) {
    let _: Result<(), CloseError> = with_deadline(Instant::now() + CLOSE_TIMEOUT, client.close()).await;
}
