//! The folder of a cluster's files: adds the keys and credentials that it still lacks, for hosts and for pods alike.
//!
//! The root key and the signing keys are never replaced. Credentials are replaced only with `--renew`, or for a new limit.

use super::{
    changes::{Access, Changes, IfDifferent},
    node::{CLUSTER_FILE, CONFIG_FILE, Node, parse_name, role_of},
};
use crate::commands::keys::{self, NODE_KEY};
use quarry_admin::{BootstrapPlan, PlannedMeta};
use quarry_client::Cluster;
use quarry_daemon::config::NODE_CREDENTIALS;
use quarry_keys::{
    credentials::{self, Validity},
    identity::{Identity as Signer, Root},
};
use quarry_tools_common::{
    exit::{Code, Failure, Format},
    member::Member,
    output::plural,
};
use quarry_trust::{Identity, revoked::Issued};
use quarry_wire::{certificate::Role, ids::CertificateSerial};
use std::{fs, path::Path};

pub(super) const DEFAULT_NAME: &str = "cluster";
pub(super) const ROOT_KEY: &str = "root.key";
pub(super) const PLAN_FILE: &str = "bootstrap.toml";
/// Only a cluster in Kubernetes has this file.
pub(super) const PODS_FILE: &str = "pods.toml";
pub(super) const ADMIN_CREDENTIALS: &str = "admin.pem";
pub(super) const CLIENT_CREDENTIALS: &str = "client.pem";
pub(super) const CLIENT_ROLES: &[Role] = &[Role::Writer, Role::Reader];

/// The folder of a cluster's files, and the changes to it so far.
pub(super) struct ClusterFolder<'a> {
    pub(super) path: &'a Path,
    root: Root,
    /// Whether no earlier command has completed here.
    pub(super) is_new: bool,
    validity: Validity,
    pub(super) renews: bool,
    /// The rule for files that no longer match the list.
    pub(super) outdated: IfDifferent,
    pub(super) changes: Changes,
}

impl<'a> ClusterFolder<'a> {
    /// Reads the root key, or generates one for a new cluster.
    pub(super) fn open(path: &'a Path, named_root: Option<&Path>, validity: Validity) -> Result<Self, Failure> {
        let mut changes = Changes::default();
        changes.folder(path, Access::Everyone);
        let own_root = path.join(ROOT_KEY);
        let is_new = !path.join(CLUSTER_FILE).exists();
        let root = if named_root.is_some() || own_root.exists() {
            Root::read(named_root.unwrap_or(&own_root)).map_err(Failure::of)?
        } else if is_new {
            let root = Root::generate().map_err(Failure::error)?;
            changes.file(&own_root, Access::Caller, &root.text(), IfDifferent::Keep("it is a root key"))?;
            root
        } else {
            let what = format!("{} holds a cluster, but not its {ROOT_KEY}", path.display());
            return Err(Failure::new(Code::NotFound, what).hint("name the root key with --root"));
        };
        if is_new && named_root.is_some() {
            changes.warn(format!(
                "{} holds no cluster yet, so all nodes get new signing keys: if the cluster exists, name its folder with --out",
                path.display()
            ));
        }
        if !is_new {
            let cluster = Cluster::from_file(path.join(CLUSTER_FILE))?;
            if cluster.uuid != root.cluster || cluster.root != root.public() {
                let what = format!("the root key is not that of cluster {} in {}", cluster.uuid, path.display());
                return Err(Failure::new(Code::Conflict, what));
            }
        }
        Ok(Self { path, root, is_new, validity, renews: false, outdated: IfDifferent::of_update(false), changes })
    }

    pub(super) fn add_all(&mut self, nodes: &[Node], shards: u32) -> Result<(), Failure> {
        let mut metas = Vec::new();
        for node in nodes {
            let signer = self.add_keys(node)?;
            if let (Member::Meta(number), Some(address)) = (node.member, &node.address) {
                metas.push(PlannedMeta { node: number, address: address.to_string(), certificate: signer.certificate });
            }
        }
        if metas.len().is_multiple_of(2) {
            let count = metas.len();
            self.changes.warn(format!("{count} meta nodes tolerate no more failures than {}: use 3 or 5", count - 1));
        }
        if metas.len() == nodes.len() {
            self.changes.warn("the cluster has no data node, so it cannot store values yet".to_owned());
        }
        let addresses = metas.iter().map(|meta| meta.address.clone()).collect();
        let cluster_file = Cluster::new(self.root.cluster, self.root.public(), addresses)?.to_toml();
        for node in nodes {
            if let Some(config) = &node.config {
                self.add_derived(&format!("{}/{CONFIG_FILE}", node.member), config)?;
                self.add_derived(&format!("{}/{CLUSTER_FILE}", node.member), &cluster_file)?;
            }
        }
        // An operator who has moved these away does not expect them back when a node is added.
        if self.is_new || self.renews {
            self.add_client(ADMIN_CREDENTIALS, &[Role::Admin], "operator")?;
            self.add_client(CLIENT_CREDENTIALS, CLIENT_ROLES, "client")?;
        }
        let plan = BootstrapPlan { cluster: self.root.cluster, root: self.root.public(), shards, metas };
        self.add_derived(PLAN_FILE, &plan.text())?;
        // This file comes last, because it marks the folder as complete.
        self.add_derived(CLUSTER_FILE, &cluster_file)
    }

    /// Adds a file that follows from the list.
    pub(super) fn add_derived(&mut self, name: &str, text: &str) -> Result<(), Failure> {
        self.changes.file(&self.path.join(name), Access::Everyone, text, self.outdated)?;
        Ok(())
    }

    /// Adds a node's folder with its two keys. Returns the signing key.
    fn add_keys(&mut self, node: &Node) -> Result<Signer, Failure> {
        let member = node.member;
        let namesake = match member {
            Member::Meta(number) => Member::Data(number),
            Member::Data(number) => Member::Meta(number),
        };
        if self.path.join(namesake.to_string()).exists() {
            let what = format!("{member} has the number of {namesake} in {}", self.path.display());
            return Err(Failure::new(Code::Conflict, what).hint("a node's number is never reused: choose a new one"));
        }
        let folder = self.path.join(member.to_string());
        self.changes.folder(&folder, Access::Caller);
        let role = role_of(member);
        let key = folder.join(NODE_KEY);
        let signer = if key.exists() {
            keys::read_signing_key(&self.root, role, member.node(), &key)?
        } else {
            let signer = keys::new_signing_key(&self.root, role, member.node())?;
            self.changes.file(&key, Access::Caller, &signer.text(), IfDifferent::Keep("it is a signing key"))?;
            signer
        };
        let identity = Identity::node(self.root.cluster, role, member.node()).map_err(Failure::error)?;
        let hosts: Vec<String> = node.address.iter().map(|address| address.host.clone()).collect();
        self.add_credentials(&folder.join(NODE_CREDENTIALS), &identity, &hosts)?;
        Ok(signer)
    }

    pub(super) fn add_client(&mut self, file: &str, roles: &[Role], name: &str) -> Result<(), Failure> {
        let path = self.path.join(file);
        let identity = self.client_identity(self.existing_client(&path)?.as_ref(), roles, name)?;
        self.add_credentials(&path, &identity, &[])
    }

    /// Like [`Self::add_client`], but replaces credentials that have another limit, and then returns their serial.
    pub(super) fn add_limited_client(
        &mut self,
        file: &str,
        name: &str,
        limit: &[String],
    ) -> Result<Option<CertificateSerial>, Failure> {
        let path = self.path.join(file);
        let existing = self.existing_client(&path)?;
        let identity = self.client_identity(existing.as_ref(), CLIENT_ROLES, name)?.limited_to(limit);
        let identity = identity.map_err(|error| Failure::usage(format!("the limit of {name} is invalid: {error}")))?;
        let outdated = existing.filter(|issued| *issued.identity != identity);
        if outdated.is_some() {
            self.issue(&path, &identity, &[])?;
        } else {
            self.add_credentials(&path, &identity, &[])?;
        }
        Ok(outdated.map(|issued| issued.serial))
    }

    fn existing_client(&self, path: &Path) -> Result<Option<Issued>, Failure> {
        let issued = fs::read(path).ok().and_then(|pem| Issued::from_pem(&pem));
        if issued.as_ref().is_some_and(|it| it.identity.cluster() != self.root.cluster) {
            return Err(Failure::new(Code::Conflict, format!("{} belongs to another cluster", path.display())));
        }
        Ok(issued)
    }

    fn client_identity(&self, existing: Option<&Issued>, roles: &[Role], name: &str) -> Result<Identity, Failure> {
        match existing {
            // A renewal must not widen credentials that the operator has narrowed.
            Some(issued) => Ok(Identity::clone(&issued.identity)),
            None => Identity::client(self.root.cluster, roles, name).map_err(Failure::error),
        }
    }

    fn add_credentials(&mut self, path: &Path, identity: &Identity, hosts: &[String]) -> Result<(), Failure> {
        keys::check_replaceable(path)?;
        if self.renews || !path.exists() {
            self.issue(path, identity, hosts)?;
        }
        Ok(())
    }

    fn issue(&mut self, path: &Path, identity: &Identity, hosts: &[String]) -> Result<(), Failure> {
        let pem = credentials::issue(&self.root, identity, hosts, self.validity).map_err(Failure::of)?;
        self.changes.file(path, Access::Caller, &pem, IfDifferent::Replace)?;
        Ok(())
    }

    /// Whether the folder will have this file after the changes.
    pub(super) fn has(&self, name: &str) -> bool {
        let path = self.path.join(name);
        self.changes.new_text(&path).is_some() || path.exists()
    }

    /// The text that a file will have after the changes.
    pub(super) fn text(&self, name: &str) -> Result<String, Failure> {
        let path = self.path.join(name);
        match self.changes.new_text(&path) {
            Some(text) => Ok(text.to_owned()),
            None => fs::read_to_string(&path).map_err(|error| Failure::of_file(&path, &error)),
        }
    }

    /// Applies the changes, and prints them with the `result`. A dry run only prints the changes.
    pub(super) async fn finish(&self, result: &str, is_dry_run: bool, format: Format) -> Result<(), Failure> {
        self.changes.print_warnings();
        if is_dry_run {
            return self.changes.print(None, format);
        }
        self.changes.apply().await?;
        self.changes.print(Some(result), format)
    }

    pub(super) fn summary(&self, nodes: &[Node]) -> String {
        let metas = nodes.iter().filter(|node| matches!(node.member, Member::Meta(_))).count();
        let summary = format!(
            "{}: the files of cluster {}, for {} and {}",
            self.path.display(),
            self.root.cluster,
            plural(metas, "meta node"),
            plural(nodes.len() - metas, "data node")
        );
        let root_key = self.path.join(ROOT_KEY);
        if self.has(ROOT_KEY) { format!("{summary}; move {} to a safe place", root_key.display()) } else { summary }
    }
}

/// `None` for a new cluster.
pub(super) fn read_plan(folder: &Path) -> Result<Option<BootstrapPlan>, Failure> {
    let path = folder.join(PLAN_FILE);
    if !path.exists() {
        return Ok(None);
    }
    BootstrapPlan::read(&path).map(Some).map_err(Failure::of)
}

/// A running cluster cannot change its number of shards, so that takes `--update`.
pub(super) fn check_shards(plan: Option<&BootstrapPlan>, shards: u32, is_update: bool) -> Result<(), Failure> {
    if let Some(plan) = plan
        && plan.shards != shards
        && !is_update
    {
        let what = format!("raft.shards would be {shards}, but {PLAN_FILE} has {}", plan.shards);
        return Err(Failure::new(Code::Conflict, what).hint("before the bootstrap or a restore, --update changes it"));
    }
    Ok(())
}

/// The nodes that have a subfolder, including those that have left the cluster.
pub(super) fn members(folder: &Path) -> Result<Vec<Member>, Failure> {
    let mut members = Vec::new();
    if folder.exists() {
        for entry in fs::read_dir(folder).map_err(|error| Failure::of_file(folder, &error))? {
            let name = entry.map_err(|error| Failure::of_file(folder, &error))?.file_name();
            members.extend(parse_name(&name.to_string_lossy()));
        }
    }
    Ok(members)
}

pub(super) fn no_cluster(folder: &Path) -> Failure {
    Failure::new(Code::NotFound, format!("the folder {} holds no cluster", folder.display()))
}
