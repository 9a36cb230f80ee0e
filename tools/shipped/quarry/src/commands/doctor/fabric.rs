//! Checks libfabric: its version, the provider, and a local round trip of one-sided operations.

use super::finding::Finding;
use quarry_fabric::{
    Access, ClientEndpoint, Endpoint, EndpointConfig, FabricError, LocalBuffer, Memory, Provider, RemoteSpan,
    bundled_library, has_card, library_version,
};
use std::{net::IpAddr, time::Duration};
use tokio::time::Instant;

/// Size of each write and read of the round trip.
const BLOCK_BYTES: usize = 1 << 20;
const BLOCKS: usize = 16;

/// Providers that need no hardware.
pub(super) const SOFTWARE: [&str; 3] = ["net", "tcp", "sockets"];

const WITHOUT_CARD: &str = "load the NIC's driver, or leave out --provider to use TCP";

/// Runs the checks. Returns whether the provider is a software provider, which has lower requirements.
pub(super) async fn check(
    named: Option<&str>,
    bind: Option<IpAddr>,
    timeout: Duration,
    findings: &mut Vec<Finding>,
) -> bool {
    const INSTALL: &str = "install 1.17 or newer (Debian: apt install libfabric1)";
    let provider = named.map_or_else(Provider::detect, Provider::named);
    if let Err(FabricError::LibraryMissing { why }) = &provider {
        findings.push(Finding::fail("libfabric", format!("cannot be loaded: {why}"), INSTALL));
        return true;
    }
    let (major, minor) = library_version();
    let source = bundled_library().map_or_else(|| "the host's".to_owned(), |it| format!("bundled as {}", it.display()));
    let version = format!("version {major}.{minor}, {source}");
    findings.push(if (major, minor) >= (1, 17) {
        Finding::ok("libfabric", version)
    } else {
        Finding::fail("libfabric", version, INSTALL)
    });
    let provider = match provider {
        Ok(provider) => provider,
        Err(error) => {
            findings.push(Finding::fail("provider", &error, remedy(&error)));
            // The library's version is checked before the card, and a newer library would not be enough.
            if matches!(error, FabricError::ProviderTooOld { .. }) && !has_card() {
                findings.push(Finding::fail("card", "this host has no RDMA NIC", WITHOUT_CARD));
            }
            return true;
        }
    };
    let software = SOFTWARE.contains(&provider.name());
    let kind = if software { "software provider over TCP" } else { "RDMA NIC" };
    findings.push(Finding::ok("provider", format!("{}: {kind}", provider.name())));
    let Some(bind) = bind.or_else(|| provider.local_address()) else {
        let found = "skipped: the RDMA NIC has no IP address";
        findings.push(Finding::warn("round trip", found, "name an address of the NIC with --bind"));
        return software;
    };
    findings.push(match round_trip(provider, bind, Instant::now() + timeout).await {
        Ok((write, read)) => {
            let profile = if cfg!(debug_assertions) { " (debug build)" } else { "" };
            let speed = format!("write {write:.1} GiB/s, read {read:.1} GiB/s");
            Finding::ok("round trip", format!("16 MiB by fi_write and fi_read on {bind}, same bytes: {speed}{profile}"))
        }
        Err(error) => Finding::fail(
            "round trip",
            error,
            format!("run with FI_LOG_LEVEL=warn to see libfabric's log; let processes of this host connect to {bind}"),
        ),
    });
    software
}

fn remedy(error: &FabricError) -> &'static str {
    match error {
        FabricError::ProviderTooOld { .. } => {
            "use Quarry's release files, which bring a newer libfabric, or name the folder of one in LD_LIBRARY_PATH"
        }
        FabricError::NoRdmaCore { .. } => "install it, or leave out --provider to use TCP",
        FabricError::NoCard { .. } => WITHOUT_CARD,
        FabricError::CongestionControl { .. } => "change or unset QUARRY_CONGESTION_CONTROL",
        FabricError::RegistrationCache { .. } | FabricError::UnsafeSetting { .. } => {
            "unset the variable; Quarry then sets it"
        }
        _ => "choose another with --provider",
    }
}

/// Writes blocks to another endpoint and reads them back. Returns both rates in GiB/s.
async fn round_trip(provider: Provider, bind: IpAddr, deadline: Instant) -> Result<(f64, f64), String> {
    let describe = |error: &dyn std::fmt::Display| error.to_string();
    let config = EndpointConfig { provider, bind, port: None, spin: Duration::ZERO };
    let bytes = BLOCK_BYTES * BLOCKS;
    let registered = (|| {
        let endpoint = Endpoint::open(config.clone())?;
        let memory = Memory::allocate_populated(bytes)?;
        let writable = endpoint.register(&memory, 0..bytes, Access::RemoteWrite, None)?;
        let readable = endpoint.register(&memory, 0..bytes, Access::RemoteRead, None)?;
        Ok::<_, FabricError>((endpoint, writable, readable))
    })();
    let (target, writable, readable) = registered.map_err(|error| describe(&error))?;
    let from = Memory::allocate_populated(bytes);
    let into = Memory::allocate_populated(bytes);
    let from = from.map_err(|error| describe(&error))?;
    let into = into.map_err(|error| describe(&error))?;
    // All blocks differ, so that a misplaced block is detected.
    let pattern: Vec<u8> = (0..bytes).map(|at| (at / 251 + at).to_le_bytes()[0]).collect();
    from.copy_in(0, &pattern).map_err(|error| describe(&error))?;
    let client = ClientEndpoint::new(EndpointConfig { spin: EndpointConfig::SPIN, ..config });
    client.keep_registered(&from);
    client.keep_registered(&into);
    let peer = target.address();
    let block = |at: usize| at * BLOCK_BYTES..(at + 1) * BLOCK_BYTES;
    let remote = |base: u64, key: u64, at: usize| RemoteSpan {
        address: base + (at * BLOCK_BYTES) as u64,
        key,
        len: BLOCK_BYTES as u64,
    };
    let rate = |began: Instant| bytes as f64 / began.elapsed().as_secs_f64() / f64::from(1 << 30);
    // The first operation sets up the connection and is not timed.
    let first = remote(writable.base(), writable.key(), 0);
    client.write(&peer, LocalBuffer::new(&from, block(0)), first, deadline).await.map_err(|error| describe(&error))?;
    let began = Instant::now();
    for at in 0..BLOCKS {
        let there = remote(writable.base(), writable.key(), at);
        client
            .write(&peer, LocalBuffer::new(&from, block(at)), there, deadline)
            .await
            .map_err(|error| describe(&error))?;
    }
    let write = rate(began);
    let began = Instant::now();
    for at in 0..BLOCKS {
        let there = remote(readable.base(), readable.key(), at);
        client
            .read(&peer, LocalBuffer::new(&into, block(at)), there, deadline)
            .await
            .map_err(|error| describe(&error))?;
    }
    let read = rate(began);
    client.close();
    target.close();
    if into.copy_to_vec(0, bytes).map_err(|error| describe(&error))? != pattern {
        return Err("the bytes that were read back are not those that were written".to_owned());
    }
    Ok((write, read))
}

#[cfg(test)]
mod tests {
    use super::{super::finding::State, *};

    #[tokio::test(flavor = "multi_thread")]
    async fn the_round_trip_moves_real_bytes_and_an_unknown_provider_fails() {
        let mut findings = Vec::new();
        assert!(check(None, None, Duration::from_secs(60), &mut findings).await);
        assert_eq!(findings.len(), 3);
        assert!(findings.iter().all(|it| it.state == State::Ok), "{findings:?}");
        let mut findings = Vec::new();
        check(Some("nonesuch"), None, Duration::from_secs(1), &mut findings).await;
        let last = findings.last().unwrap();
        assert!(last.state == State::Fail && last.found.contains("nonesuch"), "{last:?}");
    }
}
