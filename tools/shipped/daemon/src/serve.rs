//! Runs the daemons: loads the configuration, starts the node, and shuts down on SIGTERM or Ctrl-C. SIGHUP is only
//! logged.

use crate::{
    args::{DaemonArgs, LogFormat},
    config::{
        DRAIN_TIMEOUT, DataNodeFile, EncryptionSection, MetaFile, NodeSection, Overrides, TlsMode, TlsSection, load, ms,
    },
    descriptors, held_memory, host_check,
    http::{AdminPort, META, Probe},
    local::{die_with_parent, is_local, origin_folder_of},
    logs, machine,
    meta_memory::MetaMemory,
    panics,
    service_manager::ServiceManager,
};
use quarry_client::Cluster;
use quarry_datanode::{
    DataNode, DataNodeConfig, KeySource, Labels, LocalPathConfig, PortRange, check_room_for_encryption,
    journal::{self, JournalConfig},
};
use quarry_encryption::{KeyError, KeyStore, KeyStoreFile};
use quarry_fabric::{CongestionControl, Provider, UserGroup};
use quarry_keys::identity::Identity;
use quarry_meta::{Fault, FaultCause, MetaConfig, MetaNode, Timing, Watermarks};
use quarry_tools_common::{
    exit::{Code, Failure},
    machine::Memory,
    owner,
};
use quarry_trust::{CredentialsError, Trust};
use quarry_wire::{
    certificate::{Certificate, Role},
    ids::{ClusterUuid, NodeId},
    signed::{PublicKey, SecretKey, Signed},
};
use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tracing::{info, warn};

/// Runs a meta node until a shutdown signal or a fatal fault.
pub async fn meta(args: &DaemonArgs, log_format: Option<LogFormat>) -> Result<(), Failure> {
    let mut shutdown = ShutdownSignals::of_daemon()?;
    die_with_parent().map_err(Failure::error)?;
    let flags = overrides(args)?;
    let file: MetaFile = load(&args.config, &flags).map_err(Failure::of)?;
    if args.check_config {
        print_warnings(&host_check::of_meta(&file));
    }
    let MetaFile { repair, objects, reads, encryption, .. } = file.clone();
    let (cluster, identity) = load_identity(&file.node, Role::Meta)?;
    let node = identity.node();
    let trust = trust(&file.tls, node, Role::Meta, &cluster)?;
    let allows_volatile = file.metadata.allow_volatile.unwrap_or_else(|| is_local(&file.node.cluster));
    let mut config = MetaConfig::new(
        node,
        file.node.data_dir,
        cluster.uuid,
        cluster.root,
        identity.key,
        identity.certificate,
        trust.clone(),
    );
    config.listen = file.node.listen;
    config.advertise = file.node.advertise;
    config.limits = file.limits;
    config.master_keys = encryption.source();
    config.shards = file.raft.shards;
    config.timing = Timing {
        heartbeat: ms(file.raft.heartbeat_ms),
        election_min: ms(file.raft.election_ms_min),
        election_max: ms(file.raft.election_ms_max),
    };
    config.snapshot_after_entries = file.raft.snapshot_after_entries;
    config.entries_kept = file.raft.entries_kept;
    config.memory = Arc::new(MetaMemory);
    if !file.raft.balance {
        config.balance_every = None;
    }
    config.node_silence = ms(file.membership.node_silence_ms);
    config.eviction = Watermarks { low: file.eviction.low_water_permille, high: file.eviction.high_water_permille };
    if args.check_config {
        return check_master_key(&encryption, &config.data_dir);
    }
    logs::start(Some(node), logs::DAEMON, log_format)?;
    log_tls_mode(&trust);
    config.metadata_budget = file.metadata.budget_here();
    descriptors::fit(&mut config.limits);
    let mut service_manager = ServiceManager::starting();
    let admin = AdminPort::open(META, node, file.admin.listen, &config.data_dir).await?;
    config.admin_address = Some(admin.advertised(config.advertise.as_deref()));
    let data_dir = config.data_dir.clone();
    config.is_volatile = !allows_volatile && machine::is_volatile(&data_dir);
    if config.is_volatile {
        warn!(
            "the folder is in memory or in a container's own layer, and durable data needs a majority of lasting ones: \
             move node.data_dir to a disk or volume"
        );
    }
    let meta = MetaNode::start_with(config, repair.into(), objects.into(), reads.into())
        .await
        .map_err(|error| folder_failure(error, &data_dir))?;
    admin.running(Probe::Meta(meta.probe(), trust));
    service_manager.follow(admin.health());
    info!(cluster = %cluster.uuid, address = %meta.address(), admin = %admin.address(), "the meta node serves");
    let fault = tokio::select! {
        // A group's own fault says more than the panic that may follow from it.
        biased;
        fault = meta.fault() => Some(fault),
        why = panics::in_background() => Some(Fault::new(FaultCause::Panic, why)),
        () = shutdown.wait() => None,
    };
    if let Some(fault) = fault {
        // A graceful shutdown would depend on the parts that have failed.
        return Err(folder_failure(fault_message(&fault, &data_dir), &data_dir));
    }
    service_manager.stopping();
    info!("the meta node drains");
    meta.shutdown().await;
    Ok(())
}

/// A failure of the node, with the remedy if its folder has files of another user.
fn folder_failure(message: impl ToString, data_dir: &Path) -> Failure {
    owner::explain_folder(Failure::error(message), data_dir)
}

/// The exit message of a failed meta node, with a remedy for the cause.
fn fault_message(fault: &Fault, data_dir: &Path) -> String {
    let remedy = match fault.cause {
        FaultCause::Disk => "check the disk of that folder, then start it again",
        FaultCause::Format => "run the newest build that any meta node runs here too, then start it again",
        FaultCause::Diverged => {
            "meta folders were rolled back: keep this one, stop all meta nodes, and run raft-admin recover on a node \
              whose folder was not rolled back"
        }
        // A panic, and causes that this program does not know yet.
        _ => {
            "start it again; if it fails again, report this message with the node's log, and keep the folder: it is the only \
              current one if the other nodes' folders were rolled back"
        }
    };
    format!("the meta node failed and must not go on: {fault} (folder {}); {remedy}", data_dir.display())
}

/// Runs a data node until a shutdown signal or a panic, or until the cluster *forgets* it, which retires its number.
pub async fn datanode(args: &DaemonArgs, log_format: Option<LogFormat>) -> Result<(), Failure> {
    let mut shutdown = ShutdownSignals::of_daemon()?;
    die_with_parent().map_err(Failure::error)?;
    let flags = overrides(args)?;
    let file: DataNodeFile = load(&args.config, &flags).map_err(Failure::of)?;
    if args.check_config {
        print_warnings(&host_check::of_data_node(&file));
    }
    let DataNodeFile { journal, encryption, mut origin, .. } = file.clone();
    origin.folder = origin.folder.or_else(|| origin_folder_of(&file.node.cluster));
    let (cluster, identity) = load_identity(&file.node, Role::DataNode)?;
    let node = identity.node();
    let trust = trust(&file.tls, node, Role::DataNode, &cluster)?;
    let congestion_control = match &file.fabric.congestion_control {
        Some(name) => CongestionControl::named(name).map(Some).map_err(|it| format!("fabric.congestion_control: {it}")),
        None => CongestionControl::from_environment().map_err(|it| format!("{}: {it}", CongestionControl::VARIABLE)),
    };
    let group = file.fabric.local_group.as_ref().map(|name| {
        UserGroup::named(name).ok_or_else(|| format!("fabric.local_group: this host has no group {name:?}"))
    });
    let group = group.transpose().map_err(Failure::error)?;
    // A local cluster is for trials, has one machine, and stops as a whole.
    let is_local = is_local(&file.node.cluster);
    let drain_timeout = file.cache.drain_timeout.unwrap_or(if is_local { Duration::ZERO } else { DRAIN_TIMEOUT });
    let allows_volatile = journal.allow_volatile.unwrap_or(is_local);
    let mut config = DataNodeConfig {
        node,
        trust: trust.clone(),
        listen: file.node.listen,
        advertise: file.node.advertise,
        disk_tier: file.cache.config(&file.node.data_dir),
        data_dir: file.node.data_dir,
        metas: cluster.metas.clone(),
        cluster: cluster.uuid,
        root: cluster.root,
        key: identity.key,
        certificate: identity.certificate,
        key_source: Some(Arc::new(KeyFile { path: file.node.key.clone(), cluster: cluster.uuid, root: cluster.root })),
        limits: file.limits,
        labels: Labels { host: file.labels.host, zone: file.labels.zone },
        region_bytes: file.memory.region_bytes,
        populate: file.memory.populate,
        fabric_bind: file.fabric.bind,
        rails: file.fabric.rails.iter().flat_map(|name| name.parse()).collect(),
        fabric_ports: file.fabric.ports.as_deref().and_then(PortRange::parse),
        provider: file.fabric.provider,
        congestion_control: congestion_control.map_err(Failure::error)?,
        local_path: LocalPathConfig { socket: file.fabric.local_socket, group },
        heartbeat: ms(file.membership.heartbeat_ms),
        rotate_every: file.fabric.rotate_every,
        lanes_max: file.fabric.lanes_max,
        admin_address: None,
    };
    if args.check_config {
        if let Some(name) = &config.provider {
            Provider::named(name).map_err(|error| Failure::error(format!("fabric.provider: {error}")))?;
        }
        let (first_rail, mut warnings) = match config.rails[..] {
            [] => (config.fabric_bind, Vec::new()),
            _ => config.find_rails().map(|found| (found.first_ip(), found.warnings())).map_err(Failure::error)?,
        };
        let advertised = config.advertise.clone().unwrap_or_else(|| config.listen.to_string());
        warnings.extend(quarry_cluster::loopback_warning(&advertised, first_rail));
        for why in warnings {
            quarry_tools_common::stderr::line(format_args!("warning: {why}"));
        }
        check_master_key(&encryption, &config.data_dir)?;
        if encryption.source().is_some() && !KeyStoreFile::in_folder(&config.data_dir).0.exists() {
            check_room_for_encryption(&config.data_dir, &journal.into()).map_err(Failure::error)?;
        }
        return Ok(());
    }
    logs::start(Some(node), logs::DAEMON, log_format)?;
    log_tls_mode(&trust);
    let region_bytes = config.region_bytes.iter().copied().fold(0, u64::saturating_add);
    if config.populate {
        tokio::select! {
            () = shutdown.wait() => return Ok(()),
            waited = held_memory::wait_for(region_bytes, Memory::here) => waited?,
        }
    }
    if let Some(why) = Memory::here().and_then(|memory| memory.shortage_warning(region_bytes)) {
        warn!("{why} (memory.region_bytes)");
    }
    descriptors::fit_data_node(&mut config.limits);
    if config.labels.host.is_empty() && !is_local {
        config.labels.host = machine::host_label();
    }
    let mut service_manager = ServiceManager::starting();
    let admin = AdminPort::open("datanode", node, file.admin.listen, &config.data_dir).await?;
    config.admin_address = Some(admin.advertised(config.advertise.as_deref()));
    let data_dir = config.data_dir.clone();
    // A data node may start without a part of its files, such as its disk tier.
    if let Some(remedy) = owner::folder_remedy(&data_dir) {
        warn!(remedy, "the node cannot use all of its folder");
    }
    let mut journal = JournalConfig::from(journal);
    journal.is_volatile = !allows_volatile && machine::is_volatile(&data_dir.join(journal::FOLDER));
    if journal.is_volatile {
        warn!(
            "the journal is in memory or in a container's own layer, and takes no durable data: move node.data_dir to \
             a disk or volume"
        );
    }
    let data_node = DataNode::start_with(config, journal, origin.into(), encryption.source())
        .await
        .map_err(|error| folder_failure(error, &data_dir))?;
    admin.running(Probe::Data(data_node.probe()));
    service_manager.follow(admin.health());
    info!(cluster = %cluster.uuid, address = %data_node.address(), admin = %admin.address(), "the data node serves");
    let forgotten = tokio::select! {
        () = shutdown.wait() => None,
        why = data_node.forgotten() => Some(why),
        failure = panics::failure_of("data node") => return Err(failure),
    };
    service_manager.stopping();
    let Some(why) = forgotten else {
        tokio::select! {
            () = data_node.drain_before_stop(drain_timeout) => {}
            () = shutdown.wait() => warn!("a second signal ends the drain"),
            failure = panics::failure_of("data node") => return Err(failure),
        }
        info!("the data node finishes its calls");
        data_node.shutdown().await;
        return Ok(());
    };
    tracing::error!(%node, why, "the data node was forgotten and stops: its copies are no longer usable");
    data_node.shutdown().await;
    // The systemd unit does not restart on this exit code, because the node would be refused again.
    let hint = "quarry keys node --root ROOT.KEY --role datanode --id NEW --out DIR makes keys for a new node number, \
                and quarry cluster files --kubernetes --replace POD does so for a pod; the new node needs an empty data folder";
    Err(Failure::new(Code::Conflict, format!("the data node stops: {why}")).hint(hint))
}

/// These are no errors, because a configuration may be checked on another host than its own.
fn print_warnings(problems: &[host_check::Problem]) {
    for problem in problems {
        quarry_tools_common::stderr::line(format_args!("warning: {}", problem.text));
    }
}

/// Reloads a data node's signing key from its file.
#[derive(Debug)]
struct KeyFile {
    path: PathBuf,
    cluster: ClusterUuid,
    root: PublicKey,
}

impl KeySource for KeyFile {
    fn read(&self) -> Result<(SecretKey, Signed<Certificate>), String> {
        let identity = Identity::read(&self.path, Role::DataNode, self.cluster, self.root);
        identity.map(|identity| (identity.key, identity.certificate)).map_err(|error| error.to_string())
    }
}

/// Tries the master keys on the folder's data keys, so that a rolling restart stops no node that could not start again.
/// Writes nothing, so the node may be running.
fn check_master_key(section: &EncryptionSection, data_dir: &Path) -> Result<(), Failure> {
    let file = KeyStoreFile::in_folder(data_dir);
    match (section.source(), file.0.exists()) {
        (None, false) => Ok(()),
        (None, true) => Err(Failure::error(format!(
            "{} is encrypted: set encryption.master_key_file or encryption.master_key_command",
            data_dir.display()
        ))),
        (Some(source), false) => source.read().map(drop).map_err(|why| Failure::error(KeyError::Source(why))),
        (Some(source), true) => {
            KeyStore::inspect(Box::new(file), source).map(drop).map_err(|error| folder_failure(error, data_dir))
        }
    }
}

fn overrides(args: &DaemonArgs) -> Result<Overrides, Failure> {
    let mut flags = Overrides::default();
    for setting in &args.settings {
        flags.set(setting).map_err(Failure::error)?;
    }
    flags.text("node.listen", args.listen.as_ref());
    flags.text("node.advertise", args.advertise.as_ref());
    flags.text("admin.listen", args.admin_listen.as_ref());
    flags.path("node.data_dir", args.data_dir.as_deref());
    flags.path("node.cluster", args.cluster.as_deref());
    flags.path("node.key", args.key.as_deref());
    flags.path("tls.credentials", args.credentials.as_deref());
    Ok(flags)
}

fn load_identity(node: &NodeSection, role: Role) -> Result<(Cluster, Identity), Failure> {
    let cluster = Cluster::from_file(&node.cluster)?;
    let identity = Identity::read(&node.key, role, cluster.uuid, cluster.root)
        .map_err(|error| owner::explain_key_file(Failure::of(error), &node.key))?;
    Ok((cluster, identity))
}

/// Loads the node's TLS credentials. They are required unless `tls.mode` is `off`.
fn trust(tls: &TlsSection, node: NodeId, role: Role, cluster: &Cluster) -> Result<Trust, Failure> {
    let file = match (tls.mode, &tls.credentials) {
        (TlsMode::Off, _) => return Ok(Trust::off()),
        (TlsMode::Mutual, Some(file)) => file,
        (TlsMode::Mutual, None) => return Err(Failure::error("tls.credentials is not set")),
    };
    let folder = file.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or_else(|| Path::new("."));
    let make = format!(
        "quarry keys node --root ROOT.KEY --role {role} --id {} --out {} makes them; tls.mode = \"off\" disables authentication",
        node.0,
        quarry_tools_common::output::shell_word(folder)
    );
    Trust::mutual(file, cluster.uuid, cluster.root).map_err(|error| match &error {
        CredentialsError::Io { source, .. } if source.kind() == io::ErrorKind::NotFound => {
            Failure::of(error).hint(make)
        }
        _ => owner::explain_key_file(Failure::of(error), file),
    })
}

fn log_tls_mode(trust: &Trust) {
    match trust.identity() {
        Some(identity) => info!(%identity, "connections are authenticated by mutual TLS"),
        None => warn!(
            "TLS is off: any client that reaches this port can read, write and administer (tls.mode in the configuration)"
        ),
    }
}

/// Shutdown signals. The handlers are installed early, so that no signal is missed.
pub struct ShutdownSignals {
    terminate: Signal,
    interrupt: Signal,
    hangup: Hangup,
}

/// The reaction to SIGHUP.
enum Hangup {
    /// A command exits, because its terminal was closed.
    Ends(Signal),
    /// A daemon keeps running, because log rotation and closing terminals send the signal.
    Logged(Signal),
    /// The signal was already ignored at startup, as under `nohup`.
    Ignored,
}

impl ShutdownSignals {
    /// Installs the handlers for a long-running command.
    pub fn new() -> Result<Self, Failure> {
        // Installing a handler would defeat `nohup`.
        let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
        let hangup = if ignores_hangup(&status) { Hangup::Ignored } else { Hangup::Ends(hangups()?) };
        Self::with(hangup)
    }

    /// Installs the handlers for a daemon. Call it first: until then SIGHUP kills the process.
    pub fn of_daemon() -> Result<Self, Failure> {
        Self::with(Hangup::Logged(hangups()?))
    }

    fn with(hangup: Hangup) -> Result<Self, Failure> {
        let listen = |kind| signal(kind).map_err(Failure::error);
        Ok(Self { terminate: listen(SignalKind::terminate())?, interrupt: listen(SignalKind::interrupt())?, hangup })
    }

    pub async fn wait(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
            () = self.hangup.ends() => {}
        }
    }
}

impl Hangup {
    /// Completes on a SIGHUP that should stop the process.
    async fn ends(&mut self) {
        match self {
            Self::Ends(signal) => {
                signal.recv().await;
            }
            Self::Logged(signal) => {
                while signal.recv().await.is_some() {
                    info!("SIGHUP ignored: credentials reload automatically, other settings need a restart");
                }
                std::future::pending().await
            }
            Self::Ignored => std::future::pending().await,
        }
    }
}

fn hangups() -> Result<Signal, Failure> {
    signal(SignalKind::hangup()).map_err(Failure::error)
}

/// Whether a process with this `/proc/PID/status` ignores SIGHUP, the first bit of the mask.
fn ignores_hangup(status: &str) -> bool {
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).is_some_and(|mask| mask & 1 != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ignored_hangup_is_read_from_the_status_of_the_process() {
        for (status, ignored) in [
            ("SigBlk:\t0000000000000001\nSigIgn:\t0000000000001001\n", true),
            ("SigIgn:\t0000000000001000\nSigCgt:\t0000000000000001\n", false),
            ("SigIgn:\tnone\n", false),
            ("", false),
        ] {
            assert_eq!(ignores_hangup(status), ignored, "{status:?}");
        }
    }

    #[test]
    fn only_a_disk_fault_suggests_checking_the_disk() {
        let message_for = |cause, why: &str| fault_message(&Fault::new(cause, why), Path::new("/data"));
        let disk = message_for(FaultCause::Disk, "the log cannot be made durable: no space");
        let panic =
            message_for(FaultCause::Panic, "the program panicked while trying to apply entry 7: index out of bounds");
        let format = message_for(FaultCause::Format, "this build cannot read the state in a snapshot: version 9");
        for (message, why) in [(&disk, "no space"), (&panic, "index out of bounds"), (&format, "version 9")] {
            assert!(message.starts_with("the meta node failed and must not go on: "), "{message}");
            assert!(message.contains(why) && message.contains("(folder /data)"), "{message}");
            assert_eq!(message.contains("disk"), *message == disk, "{message}");
        }
        assert!(panic.contains("report") && format.contains("newest build"), "{panic} {format}");
    }
}
