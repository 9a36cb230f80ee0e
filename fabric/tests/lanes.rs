//! A write endpoint against the short-lived lanes of durable slabs. It counts descriptors, so it has its own process.

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

use quarry_fabric::{
    Access, ClientEndpoint, Endpoint, EndpointConfig, LocalBuffer, Memory, OperationError, Provider, Registration,
};
use std::{net::Ipv4Addr, sync::Arc, time::Duration};
use tokio::time::Instant;

const BYTES: usize = 4096;
const LANES: u64 = 300;

struct Lane {
    endpoint: Endpoint,
    region: Registration,
}

impl Lane {
    fn open(config: &EndpointConfig, port: Option<u16>, key: u64) -> Self {
        // Another process may have taken the port.
        let endpoint = Endpoint::open(EndpointConfig { port, ..config.clone() })
            .or_else(|_| Endpoint::open(config.clone()))
            .unwrap();
        let memory = Memory::allocate(BYTES).unwrap();
        let region = endpoint.register(&memory, 0..BYTES, Access::RemoteWrite, Some(key)).unwrap();
        Self { endpoint, region }
    }

    async fn write(&self, writer: &ClientEndpoint, source: &Arc<Memory>) -> Result<(), OperationError> {
        let (local, remote) = (LocalBuffer::new(source, 0..BYTES), self.region.remote_span(0..BYTES).unwrap());
        writer.write(&self.endpoint.address(), local, remote, Instant::now() + Duration::from_secs(30)).await
    }
}

fn descriptors() -> usize {
    std::fs::read_dir("/proc/self/fd").unwrap().count()
}

#[tokio::test]
async fn short_lived_lanes_leak_no_connection_and_disturb_no_other_lane() {
    let (provider, bind) = (Provider::detect().unwrap(), Ipv4Addr::LOCALHOST.into());
    let config = EndpointConfig { provider, bind, port: None, spin: Duration::ZERO };
    let writer = ClientEndpoint::new(EndpointConfig { spin: EndpointConfig::SPIN, ..config.clone() });
    let source = Memory::allocate(BYTES).unwrap();
    let lasting = Lane::open(&config, None, u64::MAX - 1);
    lasting.write(&writer, &source).await.unwrap();
    let before = descriptors();
    let mut last_port = None;
    for number in 1..=LANES {
        let port = if number % 3 == 0 { last_port } else { None };
        let lane = Lane::open(&config, port, number);
        let address = lane.endpoint.address();
        source.copy_in(0, &number.to_le_bytes()).unwrap();
        let (first, other) = tokio::join!(lane.write(&writer, &source), lasting.write(&writer, &source));
        other.unwrap();
        // At a reused port the first write may meet the old connection. The client repeats such a write once.
        if let Err(error) = first {
            assert!(matches!(error, OperationError::Failed { .. }), "lane {number}: {error}");
            lane.write(&writer, &source).await.unwrap();
        }
        assert_eq!(lane.region.memory().copy_to_vec(0, 8).unwrap(), number.to_le_bytes());
        // Either side may let go first.
        if number % 2 == 0 {
            lane.endpoint.close();
        }
        writer.disconnect(&address);
        last_port = address.port();
    }
    assert_eq!(writer.times_opened(), 1);
    assert!(descriptors() < before + 16, "{before} descriptors grew to {}", descriptors());
}
