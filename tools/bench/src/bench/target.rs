//! The target process of the raw baseline. It only exposes memory, over the same kind of endpoint as a data node.

use super::error::BenchError;
use clap::Args;
use quarry_fabric::{Access, Endpoint, EndpointConfig, FabricAddress, Memory, Provider, RemoteSpan};
use quarry_tools_common::{exit::Failure, stdout::line};
use serde::{Deserialize, Serialize};
use std::{
    io::{self, BufRead as _, BufReader, Read as _},
    net::{IpAddr, Ipv4Addr},
    process::{Child, Command, Stdio},
    time::Duration,
};

#[derive(Args, Debug)]
pub struct TargetArgs {
    /// Bytes of memory to expose.
    #[arg(long)]
    bytes: usize,
}

/// The connection details that the target prints when it is ready.
#[derive(Serialize, Deserialize)]
struct TargetInfo {
    address: String,
    base: u64,
    read_key: u64,
    write_key: u64,
}

/// Serves memory until stdin closes.
pub fn run(args: &TargetArgs) -> Result<(), Failure> {
    let provider = Provider::detect().map_err(Failure::error)?;
    let config = EndpointConfig { provider, bind: IpAddr::V4(Ipv4Addr::LOCALHOST), port: None, spin: Duration::ZERO };
    let endpoint = Endpoint::open(config).map_err(Failure::error)?;
    let memory = Memory::allocate_populated(args.bytes).map_err(Failure::error)?;
    let register = |access| endpoint.register(&memory, 0..args.bytes, access, None).map_err(Failure::error);
    let readable = register(Access::RemoteRead)?;
    let writable = register(Access::RemoteWrite)?;
    let info = TargetInfo {
        address: hex::encode(endpoint.address().as_bytes()),
        base: readable.base(),
        read_key: readable.key(),
        write_key: writable.key(),
    };
    line(serde_json::to_string(&info).map_err(Failure::error)?)?;
    io::stdin().read_to_end(&mut Vec::new())?;
    endpoint.close();
    Ok(())
}

/// A running target process, killed on drop.
#[derive(Debug)]
pub(crate) struct Target {
    _running: KillOnDrop,
    pub(crate) address: FabricAddress,
    pub(crate) readable: RemoteSpan,
    pub(crate) writable: RemoteSpan,
}

impl Target {
    pub(crate) fn start(bytes: usize) -> Result<Self, BenchError> {
        let failed = || BenchError::io("raw target process");
        let mut command = Command::new(std::env::current_exe().map_err(failed())?);
        command.arg("bench-target").arg("--bytes").arg(bytes.to_string());
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        quarry_fabric::without_our_descriptors(&mut command);
        let mut running = KillOnDrop(command.spawn().map_err(failed())?);
        let out = running.0.stdout.take().expect("its standard output is a pipe");
        let mut output = String::new();
        BufReader::new(out).read_line(&mut output).map_err(failed())?;
        let invalid =
            |why: String| failed()(io::Error::other(format!("expected connection details, found {output:?}: {why}")));
        let info: TargetInfo = serde_json::from_str(&output).map_err(|source| invalid(source.to_string()))?;
        let address = hex::decode(&info.address).map_err(|source| invalid(source.to_string()))?;
        let address = FabricAddress::from_bytes(&address).map_err(BenchError::Fabric)?;
        let span = |key| RemoteSpan { address: info.base, key, len: bytes as u64 };
        Ok(Self { _running: running, address, readable: span(info.read_key), writable: span(info.write_key) })
    }
}

/// Kills the process on drop, including after a failed startup.
#[derive(Debug)]
struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        // The process may already have exited.
        let _: io::Result<()> = self.0.kill();
        let _ = self.0.wait();
    }
}
