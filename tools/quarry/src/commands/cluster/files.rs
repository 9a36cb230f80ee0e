//! `quarry cluster files`: makes the files of a cluster that its folder still lacks.
//!
//! The root key and the signing keys are never replaced. Credentials are replaced only with `--renew`, and the files
//! that follow from the list only with `--update`.
//!
//! The *list* is the operator's TOML file of the nodes, their hosts and their settings.

use super::{
    address::Address,
    changes::{Access, Changes, IfDifferent},
    list::List,
    node::{CLUSTER_FILE, CONFIG_FILE, Node, check_together, parse_number, role_of},
};
use crate::{
    cli::{ClusterKeysArgs, FilesArgs},
    commands::keys::{self, NODE_KEY},
};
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
    stdout::line,
};
use quarry_trust::{Identity, revoked::Issued};
use quarry_wire::certificate::Role;
use std::{fs, path::Path};

const ROOT_KEY: &str = "root.key";
const PLAN_FILE: &str = "bootstrap.toml";

pub(super) async fn from_list(args: &FilesArgs, format: Format) -> Result<(), Failure> {
    let text = fs::read_to_string(&args.list).map_err(|error| Failure::of_file(&args.list, &error))?;
    let out = args.out.clone().unwrap_or_else(|| args.list.with_file_name("cluster"));
    // Two commands at once would each generate a root key.
    let _lock = keys::lock_folder_of(&args.list)?;
    let planned_shards = planned_shards(&out)?;
    let list = List::parse(&text, &args.list, planned_shards.unwrap_or(1)).map_err(Failure::error)?;
    if let Some(planned) = planned_shards
        && planned != list.shards
        && !args.update
    {
        let what = format!("the list sets raft.shards to {}, but {PLAN_FILE} has {planned}", list.shards);
        return Err(Failure::new(Code::Conflict, what).hint("before the bootstrap or a restore, --update changes it"));
    }

    let mut folder = ClusterFolder::open(&out, args.root.as_deref(), keys::validity(&args.lasting))?;
    folder.renews = args.renew;
    folder.outdated = IfDifferent::of_update(args.update);
    folder.add_all(&list)?;
    folder.changes.print_warnings();
    if args.dry_run {
        return folder.changes.print(None, format);
    }
    folder.changes.apply().await?;
    folder.changes.print(Some(&folder.summary(&list)), format)
}

/// Serves `deploy/cluster-files`, which names the nodes on its command line.
pub(super) async fn keys_only(args: &ClusterKeysArgs) -> Result<(), Failure> {
    let list = List { nodes: named_nodes(args).map_err(Failure::usage)?, shards: args.shards };
    if args.out.join(ROOT_KEY).exists() || args.out.join(CLUSTER_FILE).exists() {
        return Err(Failure::error(format!("{} holds a cluster already", args.out.display())));
    }
    let mut folder = ClusterFolder::open(&args.out, None, keys::validity(&args.lasting))?;
    folder.add_all(&list)?;
    folder.changes.print_warnings();
    folder.changes.apply().await?;
    Ok(line(folder.summary(&list))?)
}

fn named_nodes(args: &ClusterKeysArgs) -> Result<Vec<Node>, String> {
    let mut nodes = Vec::new();
    for meta in &args.metas {
        let Some((number, address)) = meta.split_once('=') else {
            return Err(format!("expected NUMBER=HOST:PORT, found {meta:?}; put -- before the data nodes"));
        };
        let address = Some(Address::parse(address, None)?);
        nodes.push(Node { member: Member::Meta(parse_number(number)?), address, config: None });
    }
    for number in &args.data_nodes {
        nodes.push(Node { member: Member::Data(parse_number(number)?), address: None, config: None });
    }
    check_together(&nodes)?;
    Ok(nodes)
}

fn planned_shards(out: &Path) -> Result<Option<u32>, Failure> {
    let path = out.join(PLAN_FILE);
    if !path.exists() {
        return Ok(None);
    }
    Ok(Some(BootstrapPlan::read(&path).map_err(Failure::of)?.shards))
}

/// The folder of a cluster's files, and the changes to it so far.
struct ClusterFolder<'a> {
    path: &'a Path,
    root: Root,
    /// Whether no earlier command has completed here.
    is_new: bool,
    validity: Validity,
    renews: bool,
    /// The rule for files that no longer match the list.
    outdated: IfDifferent,
    changes: Changes,
}

impl<'a> ClusterFolder<'a> {
    /// Reads the root key, or generates one for a new cluster.
    fn open(path: &'a Path, named_root: Option<&Path>, validity: Validity) -> Result<Self, Failure> {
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
        if !is_new {
            let cluster = Cluster::from_file(path.join(CLUSTER_FILE))?;
            if cluster.uuid != root.cluster || cluster.root != root.public() {
                let what = format!("the root key is not that of cluster {} in {}", cluster.uuid, path.display());
                return Err(Failure::new(Code::Conflict, what));
            }
        }
        Ok(Self { path, root, is_new, validity, renews: false, outdated: IfDifferent::of_update(false), changes })
    }

    fn add_all(&mut self, list: &List) -> Result<(), Failure> {
        let mut metas = Vec::new();
        for node in &list.nodes {
            let signer = self.add_keys(node)?;
            if let (Member::Meta(number), Some(address)) = (node.member, &node.address) {
                metas.push(PlannedMeta { node: number, address: address.to_string(), certificate: signer.certificate });
            }
        }
        if metas.len().is_multiple_of(2) {
            let count = metas.len();
            self.changes.warn(format!("{count} meta nodes tolerate no more failures than {}: use 3 or 5", count - 1));
        }
        if metas.len() == list.nodes.len() {
            self.changes.warn("the cluster has no data node, so it cannot store values yet".to_owned());
        }
        let addresses = metas.iter().map(|meta| meta.address.clone()).collect();
        let cluster_file = Cluster::new(self.root.cluster, self.root.public(), addresses)?.to_toml();
        for node in &list.nodes {
            if let Some(config) = &node.config {
                self.add_derived(&format!("{}/{CONFIG_FILE}", node.member), config)?;
                self.add_derived(&format!("{}/{CLUSTER_FILE}", node.member), &cluster_file)?;
            }
        }
        // An operator who has moved these away does not expect them back when a node is added.
        if self.is_new || self.renews {
            self.add_client("admin.pem", &[Role::Admin], "operator")?;
            self.add_client("client.pem", &[Role::Writer, Role::Reader], "client")?;
        }
        let plan = BootstrapPlan { cluster: self.root.cluster, root: self.root.public(), shards: list.shards, metas };
        self.add_derived(PLAN_FILE, &plan.text())?;
        // This file comes last, because it marks the folder as complete.
        self.add_derived(CLUSTER_FILE, &cluster_file)
    }

    /// Adds a file that follows from the list.
    fn add_derived(&mut self, name: &str, text: &str) -> Result<(), Failure> {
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

    fn add_client(&mut self, file: &str, roles: &[Role], name: &str) -> Result<(), Failure> {
        let path = self.path.join(file);
        // A renewal must not widen credentials that the operator has narrowed.
        if let Some(issued) = fs::read(&path).ok().and_then(|pem| Issued::from_pem(&pem)) {
            if issued.identity.cluster() != self.root.cluster {
                return Err(Failure::new(Code::Conflict, format!("{} belongs to another cluster", path.display())));
            }
            return self.add_credentials(&path, &issued.identity, &[]);
        }
        let identity = Identity::client(self.root.cluster, roles, name).map_err(Failure::error)?;
        self.add_credentials(&path, &identity, &[])
    }

    fn add_credentials(&mut self, path: &Path, identity: &Identity, hosts: &[String]) -> Result<(), Failure> {
        keys::check_replaceable(path)?;
        if self.renews || !path.exists() {
            let pem = credentials::issue(&self.root, identity, hosts, self.validity).map_err(Failure::of)?;
            self.changes.file(path, Access::Caller, &pem, IfDifferent::Replace)?;
        }
        Ok(())
    }

    fn summary(&self, list: &List) -> String {
        let metas = list.nodes.iter().filter(|node| matches!(node.member, Member::Meta(_))).count();
        let summary = format!(
            "{}: the files of cluster {}, for {} and {}",
            self.path.display(),
            self.root.cluster,
            plural(metas, "meta node"),
            plural(list.nodes.len() - metas, "data node")
        );
        let root_key = self.path.join(ROOT_KEY);
        if root_key.exists() { format!("{summary}; move {} to a safe place", root_key.display()) } else { summary }
    }
}
