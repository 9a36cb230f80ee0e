//! Adopts an orphan into a namespace with another number.
//!
//! A page's name and shard depend on that number, so the value is read from a holder and put like any other. The orphan
//! is discarded only after the put is acknowledged, so an interrupted adoption can be repeated.

use crate::ClusterArgs;
use quarry_admin::durability::Durability;
use quarry_client::{Availability, Class, Client, Namespace, Options, PutMode};
use quarry_proto::v1;
use quarry_tools_common::{exit::Failure, named};
use quarry_wire::{key::Key, version::Version};
use std::collections::{BTreeMap, btree_map::Entry};

/// Copies orphans into namespaces.
pub(crate) struct Adopter {
    client: Client,
    /// The addresses of the data nodes.
    holders: BTreeMap<u64, String>,
    targets: BTreeMap<String, Result<Namespace, String>>,
}

impl Adopter {
    pub(crate) async fn connect(target: &ClusterArgs, nodes: &[v1::DataNodeInfo]) -> Result<Self, Failure> {
        let cluster = named::cluster(&target.cluster, target.credentials.as_deref())?;
        let defaults = Options::default();
        let options = Options { timeout: defaults.timeout.max(target.timeout), ..defaults };
        let holders = nodes.iter().map(|it| (it.node, it.address.clone())).collect();
        Ok(Self { client: Client::connect(cluster, options).await?, holders, targets: BTreeMap::new() })
    }

    /// Makes the payload of `pages` the value of `key` in the namespace `into`. An error is the reason for a refusal.
    pub(crate) async fn copy(
        &mut self,
        durability: &Durability,
        (key, version): (&Key, Version),
        pages: &[v1::HeldPage],
        into: &str,
    ) -> Result<(), String> {
        let namespace = self.target(into).await?;
        let bytes = self.read(durability, pages).await?;
        let mode = match namespace.status(key.as_bytes()).await.map_err(|error| error.to_string())? {
            None => PutMode::Create,
            Some(current) if current.version <= version => PutMode::Compare(Some(current.version)),
            Some(current) => {
                // A newer value with the same bytes counts as adopted, because an interrupted adoption may have put it.
                let is_same = current.availability != Availability::Lost
                    && (namespace.get(key.as_bytes()).await.map_err(|error| error.to_string())?)
                        .is_some_and(|value| value.bytes == bytes);
                let newer = current.version;
                let why = format!("the key has the newer version {newer}: discard the orphan, or delete the key first");
                return if is_same { Ok(()) } else { Err(why) };
            }
        };
        namespace.put_with(key.as_bytes(), bytes, mode).await.map(drop).map_err(|error| error.to_string())
    }

    /// Seals the client's grants. The values are committed, so an error changes nothing.
    pub(crate) async fn close(self) {
        let _ = self.client.close().await;
    }

    async fn target(&mut self, name: &str) -> Result<Namespace, String> {
        match self.targets.entry(name.to_owned()) {
            Entry::Occupied(known) => known.get().clone(),
            Entry::Vacant(new) => new.insert(open(&self.client, name).await).clone(),
        }
    }

    async fn read(&self, durability: &Durability, pages: &[v1::HeldPage]) -> Result<Vec<u8>, String> {
        let mut last = "the meta nodes do not name its pages; update them".to_owned();
        for held in pages {
            let (Some(address), Some(page)) = (self.holders.get(&held.node), &held.page) else { continue };
            match durability.read_page(address, page).await {
                Ok(Some(bytes)) => return Ok(bytes),
                Ok(None) => last = format!("data node {} has no intact copy", held.node),
                Err(error) => last = error.to_string(),
            }
        }
        Err(format!("the orphan cannot be read: {last}"))
    }
}

async fn open(client: &Client, name: &str) -> Result<Namespace, String> {
    let namespace = client.namespace(name).await.map_err(|error| error.to_string())?;
    let is_durable = namespace.info().class == Class::Durable;
    if is_durable && client.object_policy(name).await.map_err(|error| error.to_string())?.is_none() {
        return Ok(namespace);
    }
    Err(format!("{name} is not a namespace of durable values: name one with --into"))
}
