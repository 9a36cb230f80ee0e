//! `quarry up`: runs a local cluster until Ctrl-C, SIGTERM or SIGHUP.

use crate::{cli::UpArgs, commands::local_gateway::LocalGateway};
use quarry_daemon::{config::RaftSection, serve::ShutdownSignals};
use quarry_local::{LocalCluster, LocalSpec};
use quarry_tools_common::{
    exit::{Failure, Format},
    machine::{Memory, size},
    member::Member,
    output::shell_word,
    stderr,
    stdout::line,
};
use quarry_wire::limits::EXTENT_BYTES;
use serde_json::json;
use std::{
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

/// Default node counts of a new cluster.
const METAS: u32 = 3;
const DATA_NODES: u32 = 2;
/// Default memory of each data node of a new cluster.
const REGION_BYTES: u64 = 256 << 20;
/// Timeout for the cluster to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval between checks for exited processes.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Rejects options that contradict the existing cluster.
fn check_options(args: &UpArgs, cluster: &LocalCluster) -> Result<(), Failure> {
    let dir = args.dir.display();
    let count = |wanted: fn(&Member) -> bool| cluster.members().iter().filter(|member| wanted(member)).count();
    let metas = count(|member| matches!(member, Member::Meta(_)));
    let data_nodes = count(|member| matches!(member, Member::Data(_)));
    let shards = usize::try_from(cluster.shards()).unwrap_or(usize::MAX);
    let counts = [
        ("--metas", args.metas, metas),
        ("--data-nodes", args.data_nodes, data_nodes),
        ("--shards", args.shards, shards),
    ];
    for (option, requested, found) in counts {
        if let Some(requested) = requested.filter(|requested| usize::try_from(*requested) != Ok(found)) {
            let message = format!("{option} {requested} is for a new cluster: {dir} holds one with {found}");
            return Err(Failure::usage(message).hint("leave the option out, or name another --dir"));
        }
    }
    if args.plaintext && cluster.trust().identity().is_some() {
        let message = format!("--plaintext is for a new cluster: {dir} holds one with TLS");
        return Err(Failure::usage(message).hint("leave the option out, or name another --dir"));
    }
    Ok(())
}

/// Gives each data node `bytes` of memory. A region keeps its size for good, so the difference becomes further ones.
fn grow(cluster: &mut LocalCluster, bytes: u64) -> Result<(), Failure> {
    for (member, mut regions) in cluster.regions() {
        let present: u64 = regions.iter().sum();
        let Some(missing) = bytes.checked_sub(present) else {
            let message = format!("--region {} cannot shrink {member}, which lends {}", size(bytes), size(present));
            return Err(Failure::usage(message).hint("leave the option out, or name another --dir"));
        };
        if missing > 0 {
            // A large region consists of whole extents.
            let rest = if missing >= 1 << 30 { missing % EXTENT_BYTES } else { 0 };
            regions.extend([missing - rest, rest].into_iter().filter(|bytes| *bytes > 0));
            cluster.configure(member, "memory.region_bytes", &format!("{regions:?}"))?;
        }
    }
    Ok(())
}

/// Lets a folder in memory take durable data only with `--allow-volatile`. Local clusters otherwise allow any folder.
fn guard_volatile(cluster: &mut LocalCluster, is_allowed: bool) -> Result<(), Failure> {
    if !quarry_daemon::is_in_memory(cluster.dir()) {
        return Ok(());
    }
    for member in cluster.members() {
        let key = if matches!(member, Member::Meta(_)) { "metadata.allow_volatile" } else { "journal.allow_volatile" };
        cluster.configure(member, key, &is_allowed.to_string())?;
    }
    if !is_allowed {
        stderr::line(format_args!(
            "warning: {} is in memory, so the cluster refuses durable values and objects: name a --dir on a disk, or pass --allow-volatile",
            cluster.dir().display()
        ));
    }
    Ok(())
}

pub(crate) async fn up(args: &UpArgs, format: Format) -> Result<(), Failure> {
    let mut shutdown = ShutdownSignals::new()?;
    if args.stop_on_eof {
        std::thread::spawn(terminate_on_eof);
    }
    let binary = std::env::current_exe().map_err(Failure::error)?;
    let default = LocalSpec::new(binary);
    let shards = args.shards.unwrap_or(default.raft.shards);
    let spec = LocalSpec {
        raft: RaftSection { shards, ..default.raft.clone() },
        metas: args.metas.unwrap_or(METAS),
        data_nodes: args.data_nodes.unwrap_or(DATA_NODES),
        region_bytes: vec![args.region.unwrap_or(REGION_BYTES)],
        populate: args.populate,
        plaintext: args.plaintext,
        ..default
    };
    let mut settings = args.fabric.settings()?;
    settings.extend(args.disk.map(|bytes| ("cache.size", bytes.to_string())));
    let mut cluster = if LocalCluster::exists(&args.dir) {
        let mut cluster = LocalCluster::open(&args.dir, spec)?;
        check_options(args, &cluster)?;
        args.region.map_or(Ok(()), |bytes| grow(&mut cluster, bytes))?;
        cluster
    } else {
        LocalCluster::create(&args.dir, spec)?
    };
    for (key, value) in &settings {
        cluster.data_nodes().into_iter().try_for_each(|member| cluster.configure(member, key, value))?;
    }
    guard_volatile(&mut cluster, args.allow_volatile)?;
    if args.encrypt {
        cluster.encrypt()?;
    }
    // Regions are backed on first write, so an oversized cluster would start and only fail later.
    if let Some(warning) = Memory::here().and_then(|memory| memory.shortage_warning(cluster.region_bytes())) {
        stderr::line(format_args!("warning: {warning} (--region, --data-nodes)"));
    }
    let started = tokio::select! {
        started = start(&mut cluster) => Some(started),
        () = shutdown.wait() => None,
    };
    match started {
        Some(started) => started?,
        None => return Ok(cluster.stop().await?),
    }
    let file = cluster.cluster_file();
    let dir = cluster.dir().display();
    if cluster.trust().identity().is_some() {
        stderr::line(format_args!(
            "warning: development credentials: the root key and all credentials of this cluster are in {dir}; any user who can read them has full access"
        ));
    } else {
        stderr::line("warning: TLS is off: any client that reaches the ports of this cluster has full access");
    }
    for member in cluster.forgotten() {
        stderr::line(format_args!(
            "{member} does not run: the cluster has forgotten it, its log is {}",
            cluster.log_file(*member).display()
        ));
    }
    let gateway = if args.gateway {
        match Box::pin(LocalGateway::start(&cluster, args.gateway_port.unwrap_or(0))).await {
            Ok(gateway) => Some(gateway),
            Err(failure) => {
                cluster.stop().await?;
                return Err(failure);
            }
        }
    } else {
        None
    };
    match format {
        Format::Text => print_text(&cluster, &file, gateway.as_ref()).await?,
        Format::Json => print_json(&cluster, &file, gateway.as_ref()).await?,
    }
    let ready = args.ready_file.as_deref().map(|path| ReadyFile::write(path, &file)).transpose()?;
    let mut poll = tokio::time::interval(POLL_INTERVAL);
    loop {
        tokio::select! {
            () = shutdown.wait() => break,
            _ = poll.tick() => {
                for (member, status) in cluster.ended()? {
                    stderr::line(format_args!(
                        "{member} ended ({status}); its log is {}",
                        cluster.log_file(member).display()
                    ));
                }
            }
        }
    }
    drop(ready);
    if format == Format::Text {
        // The terminal may be closed, which must not prevent a graceful shutdown.
        let _: io::Result<()> = line("stopping");
    }
    if let Some(gateway) = gateway {
        gateway.stop().await;
    }
    Ok(cluster.stop().await?)
}

/// Raises SIGTERM when standard input ends or fails.
fn terminate_on_eof() -> io::Result<()> {
    let _: io::Result<u64> = io::copy(&mut io::stdin(), &mut io::sink());
    Ok(rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::TERM)?)
}

/// Starts the cluster and waits for its durable values. A slow recovery continues in the background.
async fn start(cluster: &mut LocalCluster) -> Result<(), Failure> {
    cluster.start(READY_TIMEOUT).await?;
    if let Err(error) = cluster.wait_recovered(READY_TIMEOUT).await {
        stderr::line(format_args!("warning: some durable values may not be readable yet: {error}"));
    }
    Ok(())
}

async fn print_text(cluster: &LocalCluster, file: &Path, gateway: Option<&LocalGateway>) -> Result<(), Failure> {
    for (member, report) in cluster.status().await {
        let pid = cluster.pid(member).unwrap_or_default();
        let admin = report.admin_address().unwrap_or_default();
        line(format_args!(
            "{member:<10} {:<22} admin {admin:<22} pid {pid:<8} log {}",
            cluster.address(member),
            cluster.log_file(member).display()
        ))?;
    }
    line("\nThe cluster is ready. In another terminal:\n")?;
    line(format_args!("  export QUARRY_CLUSTER={} QUARRY_NAMESPACE=kv", shell_word(file)))?;
    line("  quarry namespace create kv --copies 1")?;
    line("  echo hello | quarry put greeting && quarry get greeting\n")?;
    if let Some(gateway) = gateway {
        line(gateway.text())?;
    }
    let dir = cluster.dir().display();
    if quarry_daemon::is_in_memory(cluster.dir()) {
        line(format_args!("{dir} is in memory, so nothing in it outlasts a restart of this machine."))?;
    } else {
        line(format_args!(
            "Durable values stay in {dir} for the next start, and cache values too once --disk was given."
        ))?;
        line(format_args!(
            "Objects are uploaded to {}, unless their namespace names another origin.",
            cluster.origin_folder().display()
        ))?;
    }
    if let Some(file) = master_key_file(cluster) {
        line(format_args!("The nodes encrypt their files with {}; without it, the data is lost.", file.display()))?;
    }
    line("Ctrl-C stops it.")?;
    Ok(())
}

/// Prints the ready cluster as one JSON document.
async fn print_json(cluster: &LocalCluster, file: &Path, gateway: Option<&LocalGateway>) -> Result<(), Failure> {
    let mut processes = Vec::new();
    for (member, report) in cluster.status().await {
        processes.push(json!({
            "name": member.to_string(),
            "address": cluster.address(member),
            "admin_address": report.admin_address(),
            "pid": cluster.pid(member),
            "log": cluster.log_file(member),
        }));
    }
    let mut report = json!({ "cluster": file, "origin_folder": cluster.origin_folder(), "processes": processes });
    if let Some(gateway) = gateway {
        report["gateway"] = gateway.json();
    }
    if let Some(file) = master_key_file(cluster) {
        report["master_key_file"] = json!(file);
    }
    Ok(line(report)?)
}

fn master_key_file(cluster: &LocalCluster) -> Option<PathBuf> {
    Some(cluster.master_key_file()).filter(|file| file.exists())
}

/// A file that exists while the cluster is ready.
struct ReadyFile<'a>(&'a Path);

impl<'a> ReadyFile<'a> {
    fn write(path: &'a Path, cluster_file: &Path) -> Result<Self, Failure> {
        // Rename a temporary file, so that a reader never sees partial contents.
        let temporary = path.with_added_extension("new");
        let written =
            fs::write(&temporary, format!("{}\n", cluster_file.display())).and_then(|()| fs::rename(temporary, path));
        written.map_err(|error| Failure::of_file(path, &error))?;
        Ok(Self(path))
    }
}

impl Drop for ReadyFile<'_> {
    fn drop(&mut self) {
        // The reader may already have removed the file.
        let _ = fs::remove_file(self.0);
    }
}
