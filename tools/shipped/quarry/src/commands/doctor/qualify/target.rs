//! The listening side of `quarry qualify`. It offers memory that the other host reads and writes, as a client would a
//! data node's.

use super::link::{Host, Keys, Link, MEMORY_BYTES, Request};
use quarry_fabric::{Access, Endpoint, EndpointConfig, FabricError, Memory, Registration};
use serde_json::{Value, json};
use std::sync::Arc;

struct Target {
    config: EndpointConfig,
    memory: Arc<Memory>,
    endpoint: Option<Endpoint>,
    registrations: Vec<Registration>,
}

/// Answers requests until the other host has finished.
pub(super) async fn serve(mut link: Link, config: EndpointConfig) -> Result<(), String> {
    let memory = Memory::allocate_populated(MEMORY_BYTES).map_err(|error| error.to_string())?;
    let mut target = Target { config, memory, endpoint: None, registrations: Vec::new() };
    loop {
        let request = link.receive().await?;
        let answer = target.answer(request).map_err(|error| error.to_string());
        link.send(&answer).await?;
        if answer.is_err() || matches!(request, Request::End) {
            return answer.map(drop);
        }
    }
}

impl Target {
    fn answer(&mut self, request: Request) -> Result<Value, FabricError> {
        Ok(match request {
            Request::Describe => {
                let findings = super::describe_host(&self.config).into_iter().map(|it| (it.state, it.found, it.remedy));
                json!(Host { provider: self.config.provider.name().to_owned(), findings: findings.collect() })
            }
            Request::Open => {
                self.fence()?;
                self.registrations.clear();
                self.endpoint = Some(Endpoint::open(self.config.clone())?);
                json!(self.register()?)
            }
            Request::Fence => json!(self.fence()?),
            Request::Rotate => json!(self.register()?),
            Request::Sum => json!(crc32c::crc32c(&self.memory.copy_to_vec(0, MEMORY_BYTES)?)),
            Request::End => Value::Null,
        })
    }

    /// Closes the endpoint and clears the memory, so that a late write shows. The registrations stay, because a data
    /// node relies on closing the endpoint alone.
    fn fence(&mut self) -> Result<(), FabricError> {
        let zeros = vec![0; MEMORY_BYTES];
        if let Some(endpoint) = self.endpoint.take() {
            endpoint.close();
        }
        self.memory.copy_in(0, &zeros)
    }

    /// Registers the memory under new keys. It releases the old keys only afterwards, because a card would otherwise
    /// give them out again.
    fn register(&mut self) -> Result<Keys, FabricError> {
        let endpoint = self.endpoint.as_ref().ok_or(FabricError::Closed { what: "endpoint" })?;
        let register = |access| endpoint.register(&self.memory, 0..MEMORY_BYTES, access, None);
        let read = register(Access::RemoteRead)?;
        let write = register(Access::RemoteWrite)?;
        let address = endpoint.address().as_bytes().to_vec();
        let keys = Keys { address, base: read.base(), read: read.key(), write: write.key() };
        self.registrations = vec![read, write];
        Ok(keys)
    }
}
