//! The options that choose the fabric of a local cluster, for `quarry up` and `quarry demo`.

use crate::exit::Failure;
use clap::Args;
use quarry_fabric::{FabricError, Provider, has_card};
use std::net::IpAddr;

/// The provider and the address of the fabric.
#[derive(Args, Debug, Default)]
#[command(about = None, long_about = None)]
pub struct FabricArgs {
    /// The libfabric provider of the data nodes: `verbs` for an RDMA NIC; TCP by default.
    #[arg(long, value_name = "NAME")]
    pub provider: Option<String>,
    /// The address at which the data nodes' memory is read and written; by default 127.0.0.1, or that of the first NIC.
    #[arg(long, value_name = "IP")]
    pub bind: Option<IpAddr>,
}

impl FabricArgs {
    /// The configuration keys and values for each data node.
    ///
    /// # Errors
    /// If this host lacks the provider.
    pub fn settings(&self) -> Result<Vec<(&'static str, String)>, Failure> {
        let provider = self.provider.as_deref().map(Provider::named).transpose().map_err(unusable)?;
        let bind = self.bind.or_else(|| provider.as_ref()?.local_address());
        if provider.is_some() && bind.is_none() {
            return Err(Failure::usage("the RDMA NIC has no IP address").hint("name one with --bind"));
        }
        let provider = provider.map(|provider| ("fabric.provider", provider.name().to_owned()));
        Ok(provider.into_iter().chain(bind.map(|bind| ("fabric.bind", bind.to_string()))).collect())
    }
}

fn unusable(error: FabricError) -> Failure {
    let failure = Failure::error(format!("--provider: {error}"));
    match error {
        // The library's version is checked before the card, and a newer library would not be enough.
        FabricError::ProviderTooOld { .. } if !has_card() => {
            failure.hint("this host also has no RDMA NIC: leave out --provider to use TCP")
        }
        _ => failure,
    }
}
