//! `quarry cluster install`: puts a node's folder in its place on this host, and starts the node.
//!
//! The command can be repeated. It replaces credentials by newer ones, and configurations only with `--update`. It never
//! restarts a node, because a data node would lose its memory.

use super::{
    changes::{Access, Changes, IfDifferent},
    node::{CLUSTER_FILE, CONFIG_FILE, CONFIG_ROOT, DATA_ROOT, role_of},
    systemd::{self, PROGRAM, Unit},
};
use crate::{cli::InstallArgs, commands::keys::NODE_KEY};
use quarry_client::Cluster;
use quarry_daemon::{
    config::{self, ConfigFile, DataNodeFile, MetaFile, NODE_CREDENTIALS},
    host_check,
};
use quarry_keys::identity::Identity as Signer;
use quarry_tools_common::{
    exit::{Code, Failure, Format},
    member::Member,
};
use quarry_trust::Trust;
use quarry_wire::certificate::Role;
use std::{
    fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    time::Duration,
};
use tokio::{net::lookup_host, time::timeout};

const UNIT_FOLDER: &str = "/etc/systemd/system";
const SYSUSERS_FILE: &str = "/usr/lib/sysusers.d/quarry.conf";
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) async fn run(args: &InstallArgs, format: Format) -> Result<(), Failure> {
    let source = NodeFolder::read(&args.folder)?;
    let unit = Unit::of(source.member);
    check_host(&source, &unit, args.dry_run)?;

    let mut installation =
        Installation { args, source, unit, changes: Changes::default(), changes_units: false, needs_restart: false };
    installation.add_user().await?;
    installation.add_keys()?;
    installation.add_configuration().await?;
    installation.add_unit().await?;

    let Installation { changes, unit, .. } = installation;
    changes.print_warnings();
    if args.dry_run {
        return changes.print(None, format);
    }
    changes.apply().await?;
    let result = if args.no_start {
        format!("{} is installed; to start it, repeat the command without --no-start", unit.name)
    } else {
        format!("{} {}", unit.name, unit.wait_until_started().await?)
    };
    changes.print(Some(&result), format)
}

/// A node's folder whose keys are valid and belong together.
struct NodeFolder<'a> {
    path: &'a Path,
    member: Member,
    cluster: Cluster,
    trust: Trust,
}

impl<'a> NodeFolder<'a> {
    fn read(path: &'a Path) -> Result<Self, Failure> {
        for name in [CONFIG_FILE, CLUSTER_FILE, NODE_KEY, NODE_CREDENTIALS] {
            let file = path.join(name);
            let hint = "name a node's folder that quarry cluster files has made, such as meta-1";
            fs::metadata(&file).map_err(|error| Failure::of_file(&file, &error).hint(hint))?;
        }
        let cluster = Cluster::from_file(path.join(CLUSTER_FILE))?;
        let trust = Trust::mutual(&path.join(NODE_CREDENTIALS), cluster.uuid, cluster.root).map_err(Failure::of)?;
        let number_as = |role| Some(trust.identity()?.node_as(role)?.0);
        let mismatch = || Failure::error(format!("the keys in {} do not belong to one node", path.display()));
        let member = match (number_as(Role::Meta), number_as(Role::DataNode)) {
            (Some(number), _) => Member::Meta(number),
            (None, Some(number)) => Member::Data(number),
            (None, None) => return Err(mismatch()),
        };
        let signer = Signer::read(&path.join(NODE_KEY), role_of(member), cluster.uuid, cluster.root);
        if signer.map_err(Failure::of)?.node() != member.node() {
            return Err(mismatch());
        }
        Ok(Self { path, member, cluster, trust })
    }

    fn text(&self, name: &str) -> Result<String, Failure> {
        let file = self.path.join(name);
        fs::read_to_string(&file).map_err(|error| Failure::of_file(&file, &error))
    }

    /// The folder from which the unit reads the node's files.
    fn destination(&self) -> PathBuf {
        Path::new(CONFIG_ROOT).join(self.member.to_string())
    }

    /// The configuration as the installed node will see it.
    fn config<T: ConfigFile>(&self) -> Result<T, Failure> {
        let mut file: T = config::parse(&self.text(CONFIG_FILE)?, &self.path.join(CONFIG_FILE)).map_err(Failure::of)?;
        file.resolve_paths(&self.destination());
        Ok(file)
    }
}

fn check_host(source: &NodeFolder<'_>, unit: &Unit, is_dry_run: bool) -> Result<(), Failure> {
    if !systemd::is_running() {
        let hint = "under another service manager, run quarry meta or quarry datanode with --config";
        return Err(Failure::error("systemd does not run on this host").hint(hint));
    }
    if !is_dry_run && !rustix::process::geteuid().is_root() {
        return Err(Failure::error("only root can install a node").hint("use sudo, or --dry-run to see the changes"));
    }
    // An installed unit may name another program.
    if !Path::new(PROGRAM).exists() && !Path::new(UNIT_FOLDER).join(&unit.template_name).exists() {
        let hint = "unpack the release's archive into /usr, or put a symbolic link there";
        return Err(Failure::new(Code::NotFound, format!("the unit starts {PROGRAM}, which is missing")).hint(hint));
    }
    let cluster_file = Path::new(CONFIG_ROOT).join(CLUSTER_FILE);
    if cluster_file.exists() {
        let installed = Cluster::from_file(&cluster_file)?.uuid;
        if installed != source.cluster.uuid {
            let what = format!("this host is in cluster {installed}, but the folder in {}", source.cluster.uuid);
            let hint = format!("use the first cluster's files, or uninstall its nodes and remove {CONFIG_ROOT}");
            return Err(Failure::new(Code::Conflict, what).hint(hint));
        }
    }
    Ok(())
}

/// Refuses a new data node whose `labels.host` differs from that of one under `root`. A list gives them different labels
/// if it names the host by several addresses, and the host could then get all copies of a value.
fn check_host_label(root: &Path, label: &str) -> Result<(), Failure> {
    for entry in fs::read_dir(root).into_iter().flatten().flatten() {
        let path = entry.path().join(CONFIG_FILE);
        let Ok(text) = fs::read_to_string(&path) else { continue };
        if let Ok(other) = config::parse::<DataNodeFile>(&text, &path)
            && other.labels.host != label
        {
            let what = format!(
                "labels.host is {label:?}, but {:?} in {}: this host could get all copies of a value",
                other.labels.host,
                path.display()
            );
            let hint = "give both nodes one labels.host in the list, and run quarry cluster files --update; \
                        if the other node is retired, remove that folder";
            return Err(Failure::new(Code::Conflict, what).hint(hint));
        }
    }
    Ok(())
}

/// The changes to this host so far.
struct Installation<'a> {
    args: &'a InstallArgs,
    source: NodeFolder<'a>,
    unit: Unit,
    changes: Changes,
    /// Whether systemd must read its units again.
    changes_units: bool,
    /// Whether a running node would not notice some of the changes.
    needs_restart: bool,
}

impl Installation<'_> {
    /// Adds the nodes' user, and this node's folders.
    async fn add_user(&mut self) -> Result<(), Failure> {
        if systemd::node_account().await.is_err() {
            let rule = IfDifferent::Keep("it must create the user quarry");
            self.changes.file(Path::new(SYSUSERS_FILE), Access::Everyone, systemd::SYSUSERS, rule)?;
            self.changes.run(&["systemd-sysusers", SYSUSERS_FILE]);
        }
        for root in [CONFIG_ROOT, DATA_ROOT].map(Path::new) {
            let folder = root.join(self.source.member.to_string());
            self.changes.folder(root, Access::Everyone);
            self.changes.folder(&folder, Access::Node);
            self.adopt_if_empty(&folder);
        }
        Ok(())
    }

    /// Gives the node a folder that root has prepared for it, such as a mount point. Returns whether it is one.
    fn adopt_if_empty(&mut self, folder: &Path) -> bool {
        let is_roots = fs::symlink_metadata(folder).is_ok_and(|found| found.is_dir() && found.uid() == 0);
        if !is_roots || host_check::has_files(folder) {
            return false;
        }
        self.changes.give_to_node(folder);
        true
    }

    fn add_keys(&mut self) -> Result<(), Failure> {
        let source = &self.source;
        let key = source.destination().join(NODE_KEY);
        let rule = IfDifferent::Keep("an installation never replaces a signing key");
        self.changes.file(&key, Access::Node, &source.text(NODE_KEY)?, rule)?;

        // An old copy of the folder must not undo a renewal.
        let credentials = source.destination().join(NODE_CREDENTIALS);
        let expiry = |trust: &Trust| trust.status().map(|status| status.expires_at_ms);
        let installed = Trust::mutual(&credentials, source.cluster.uuid, source.cluster.root);
        let rule = if installed.is_ok_and(|installed| expiry(&installed) > expiry(&source.trust)) {
            IfDifferent::Keep("it expires later than the folder's, so remove it first if you want that one")
        } else {
            IfDifferent::Replace
        };
        self.changes.file(&credentials, Access::Node, &source.text(NODE_CREDENTIALS)?, rule)?;
        Ok(())
    }

    /// Adds the cluster file and the configuration.
    async fn add_configuration(&mut self) -> Result<(), Failure> {
        let rule = IfDifferent::of_update(self.args.update);
        let cluster_file = Path::new(CONFIG_ROOT).join(CLUSTER_FILE);
        self.changes.file(&cluster_file, Access::Everyone, &self.source.text(CLUSTER_FILE)?, rule)?;
        let path = self.source.destination().join(CONFIG_FILE);
        let text = self.source.text(CONFIG_FILE)?;
        let is_written = self.changes.file(&path, Access::Everyone, &text, rule)?;
        let is_installed = fs::read_to_string(&path).is_ok_and(|installed| installed == text);
        if !is_written && !is_installed {
            // The operator has changed the installed configuration, so the folder's says nothing about this host.
            return Ok(());
        }

        let (problems, node) = match self.source.member {
            Member::Meta(_) => {
                let file: MetaFile = self.source.config()?;
                (host_check::of_meta(&file), file.node)
            }
            Member::Data(_) => {
                let file: DataNodeFile = self.source.config()?;
                if !path.exists() {
                    check_host_label(Path::new(CONFIG_ROOT), &file.labels.host)?;
                }
                self.add_data_folders(&file)?;
                (host_check::of_data_node(&file), file.node)
            }
        };
        for problem in problems {
            if problem.prevents_start && !self.args.no_start {
                let what = format!("{} cannot run on this host: {}", self.source.member, problem.text);
                let hint = "if this is the right host, mend the list and run quarry cluster files --update";
                return Err(Failure::error(what).hint(hint));
            }
            self.changes.warn(problem.text);
        }
        if let Some(address) = &node.advertise
            && let Err(why) = check_own_address(address).await
        {
            self.changes.warn(format!("others reach {} at {address}, which {why}", self.source.member));
        }
        self.needs_restart |= is_written;
        Ok(())
    }

    /// Lets a data node write to the folders that its configuration names.
    fn add_data_folders(&mut self, file: &DataNodeFile) -> Result<(), Failure> {
        if let Some(cache) = &file.cache.folder {
            // The unit's sandbox opens only the folders that exist when the node starts.
            self.needs_restart |= self.adopt_if_empty(cache);
        }
        let folder = Path::new(UNIT_FOLDER).join(format!("{}.service.d", self.unit.name));
        let path = folder.join("folders.conf");
        let drop_in = systemd::folders_drop_in(file.cache.folder.as_deref(), file.origin.folder.as_deref());
        if drop_in.is_some() || path.exists() {
            self.changes.folder(&folder, Access::Everyone);
            let rule = IfDifferent::of_update(self.args.update);
            self.changes_units |= self.changes.file(&path, Access::Everyone, &drop_in.unwrap_or_default(), rule)?;
        }
        Ok(())
    }

    async fn add_unit(&mut self) -> Result<(), Failure> {
        let Self { unit, changes, .. } = self;
        let path = Path::new(UNIT_FOLDER).join(&unit.template_name);
        let rule = IfDifferent::Keep("remove it first if you want the unit of this release");
        self.changes_units |= changes.file(&path, Access::Everyone, unit.template, rule)?;
        if self.changes_units {
            changes.run(&["systemctl", "daemon-reload"]);
        }
        let state = unit.property("SubState").await?;
        let is_running = ["start-pre", "start", "running"].contains(&state.as_str());
        if is_running && self.needs_restart {
            changes.warn(format!("the changes take effect after: systemctl restart {}", unit.name));
        }
        if self.args.no_start {
            return Ok(());
        }
        if unit.property("UnitFileState").await? != "enabled" {
            changes.run(&["systemctl", "enable", &unit.name]);
        }
        if state == "failed" || state == "auto-restart" {
            // Earlier failures count against the unit's limit of starts.
            changes.run(&["systemctl", "reset-failed", &unit.name]);
            changes.run(&["systemctl", "stop", &unit.name]);
        }
        if !is_running {
            changes.run(&["systemctl", "start", "--no-block", &unit.name]);
        }
        Ok(())
    }
}

/// A failure is only worth a warning, because a router may translate the address.
async fn check_own_address(address: &str) -> Result<(), &'static str> {
    let Ok(Ok(mut resolved)) = timeout(LOOKUP_TIMEOUT, lookup_host(address)).await else {
        return Err("does not resolve here");
    };
    if resolved.all(|socket| host_check::is_foreign(socket.ip())) {
        return Err("is not an address of this host");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_data_node_of_a_host_needs_the_label_of_the_first() {
        let root = tempfile::tempdir().unwrap();
        let node = "[node]\ncluster = 'c'\nkey = 'k'\ndata_dir = 'd'\nlisten = '127.0.0.1:1'\n";
        let install = |name: &str, settings: &str| {
            fs::create_dir(root.path().join(name)).unwrap();
            fs::write(root.path().join(name).join(CONFIG_FILE), format!("version = 1\n{settings}\n{node}")).unwrap();
        };
        install("meta-1", "");
        check_host_label(root.path(), "192.0.2.2").unwrap();

        install("data-101", "labels.host = '192.0.2.1'\nmemory.region_bytes = '1GiB'");
        check_host_label(root.path(), "192.0.2.1").unwrap();
        let refusal = check_host_label(root.path(), "192.0.2.2").unwrap_err().to_string();
        assert!(refusal.contains("data-101") && refusal.contains("all copies"), "{refusal}");
    }
}
