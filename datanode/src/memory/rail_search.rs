//! Finds the configured rails among the addresses that this host has now. `Rails` searches when the node starts and
//! then periodically, because an interface may get or change its address later.

use crate::{DataNodeConfig, DataNodeError};
use quarry_fabric::{FabricError, Interface, Provider, RailName, shared_route_warning};
use quarry_wire::limits::RAILS_MAX;
use std::net::{IpAddr, Ipv4Addr};

/// The rails that the settings `fabric.bind` and `fabric.rails` ask for.
pub(crate) enum RailSearch {
    /// Without `fabric.rails`, the only rail is at `fabric.bind`. The host need not list that address.
    Bound(Provider, IpAddr),
    /// Every address that matches one of these names is a rail.
    Named(Vec<NamedRail>),
}

/// A name from the settings, which may match several addresses, and the provider to use on them.
#[derive(Clone, Debug)]
pub(crate) struct NamedRail {
    pub(crate) provider: Provider,
    pub(crate) name: RailName,
}

/// The result of a search.
#[derive(Default, Debug)]
pub struct FoundRails {
    pub(crate) rails: Vec<FoundRail>,
    /// The names that match no address, with their providers.
    pub(crate) missing: Vec<NamedRail>,
}

#[derive(PartialEq, Debug)]
pub(crate) struct FoundRail {
    pub(crate) provider: Provider,
    pub(crate) ip: IpAddr,
    /// The name of the interface. `None` if the host does not list the address.
    pub(crate) interface: Option<String>,
}

impl RailSearch {
    pub(crate) fn of(config: &DataNodeConfig) -> Result<Self, FabricError> {
        let provider = |stated: Option<&str>| {
            let provider = stated.or(config.provider.as_deref()).map_or_else(Provider::detect, Provider::named)?;
            Ok::<_, FabricError>(provider.with_congestion_control(config.congestion_control.clone()))
        };
        if config.rails.is_empty() {
            return Ok(Self::Bound(provider(None)?, config.fabric_bind));
        }
        let mut names = config.rails.clone();
        // 127.0.0.1 is the default of `fabric.bind`, and gives way to the named rails. Any other address is rail 0.
        if config.fabric_bind != Ipv4Addr::LOCALHOST {
            names.insert(0, config.fabric_bind.into());
        }
        let mut named = Vec::new();
        for name in names {
            named.push(NamedRail { provider: provider(name.provider())?, name });
        }
        Ok(Self::Named(named))
    }

    /// Matches the settings against `interfaces`. A rail that several names match is listed once.
    pub(crate) fn run(&self, interfaces: &[Interface]) -> FoundRails {
        let mut found = FoundRails::default();
        match self {
            Self::Bound(provider, ip) => {
                let interface = Interface::having(interfaces, *ip).map(|it| it.name);
                found.rails.push(FoundRail { provider: provider.clone(), ip: *ip, interface });
            }
            Self::Named(names) => {
                for NamedRail { provider, name } in names {
                    let selected = name.select(interfaces);
                    if selected.is_empty() {
                        found.missing.push(NamedRail { provider: provider.clone(), name: name.clone() });
                    }
                    for interface in selected {
                        let rail = FoundRail {
                            provider: provider.clone(),
                            ip: interface.ip(),
                            interface: Some(interface.name),
                        };
                        if !found.rails.contains(&rail) {
                            found.rails.push(rail);
                        }
                    }
                }
            }
        }
        found
    }

    /// Runs the first search of a starting node. Fails if it finds no rail or too many. Blocks.
    pub(crate) fn run_at_start(&self) -> Result<FoundRails, DataNodeError> {
        let invalid = |expected: String, found| DataNodeError::Config { field: "fabric.rails", expected, found };
        let interfaces = Interface::all().unwrap_or_default();
        let found = self.run(&interfaces);
        if found.rails.is_empty() {
            let own: Vec<String> = interfaces.iter().map(|it| format!("{} {}", it.name, it.address)).collect();
            let names: Vec<String> = found.missing.iter().map(|NamedRail { name, .. }| name.to_string()).collect();
            return Err(invalid(format!("names that match this host ({})", own.join(", ")), names.join(", ")));
        }
        if found.rails.len() > RAILS_MAX {
            return Err(invalid(format!("at most {RAILS_MAX} rails"), found.rails.len().to_string()));
        }
        Ok(found)
    }
}

impl FoundRails {
    /// The address of rail 0.
    #[must_use]
    pub fn first_ip(&self) -> IpAddr {
        self.rails[0].ip
    }

    /// One sentence for each name without an address, and one if TCP rails share an interface. Blocks.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let missing = self.missing.iter().map(|NamedRail { name, .. }| {
            format!("fabric.rails: {name} matches no address of this host, and is used as soon as it does")
        });
        missing.chain(self.route_warning()).collect()
    }

    /// A warning if the kernel routes one TCP rail through the interface of another. Blocks.
    pub(crate) fn route_warning(&self) -> Option<String> {
        let tcp_ips = Vec::from_iter(self.rails.iter().filter(|it| !it.provider.is_card()).map(|it| it.ip));
        if tcp_ips.len() < 2 {
            return None;
        }
        tcp_ips.iter().find_map(|ip| shared_route_warning(*ip, &tcp_ips))
    }
}

impl DataNodeConfig {
    /// The rails that this host has now. Blocks.
    ///
    /// # Errors
    /// [`DataNodeError`] if no name matches an address, or a provider cannot be used.
    pub fn find_rails(&self) -> Result<FoundRails, DataNodeError> {
        RailSearch::of(self)?.run_at_start()
    }
}
