//! `quarry cluster files --kubernetes`: makes the keys of a cluster's pods, and packs them into Secrets.
//!
//! The folder's `pods.toml` takes the place of a list of hosts, and the flags change it. The command never calls
//! Kubernetes, and no Secret has the root key.

use super::{
    changes::{Access, IfDifferent},
    folder::{self, ADMIN_CREDENTIALS, CLIENT_CREDENTIALS, CLIENT_ROLES, ClusterFolder, PLAN_FILE, PODS_FILE},
    manifests::{self, Entries},
    node::CLUSTER_FILE,
    pods::{Pod, PodSet, Pods},
    syntax,
};
use crate::{
    cli::{FilesArgs, PodArgs},
    commands::keys::{self, NODE_KEY},
};
use quarry_admin::BootstrapPlan;
use quarry_daemon::config::NODE_CREDENTIALS;
use quarry_tools_common::{
    exit::{Code, Failure, Format},
    output::shell_word,
};
use quarry_wire::ids::CertificateSerial;
use std::{fs, path::Path};

const DEFAULT_POD_COUNT: usize = 3;
const SECRETS_FOLDER: &str = "secrets";
const NAMESPACES_FILE: &str = "namespaces.yaml";
const VALUES_FILE: &str = "values.yaml";
const GATEWAY_CREDENTIALS: &str = "gateway.pem";
/// The operator adds these two files to the folder, for encryption and for gateways.
const MASTER_KEY: &str = "master.key";
const ACCESS_KEYS: &str = "access-keys.toml";

pub(super) async fn run(args: &FilesArgs, format: Format) -> Result<(), Failure> {
    let out = args.out.as_deref().unwrap_or_else(|| Path::new(folder::DEFAULT_NAME));
    // Two commands at once could give one number to two pods.
    let _lock = keys::lock_folder_of(nearest_lockable(out))?;
    let plan = folder::read_plan(out)?;
    let shards = args.pods.shards.unwrap_or_else(|| plan.as_ref().map_or(1, |plan| plan.shards));
    folder::check_shards(plan.as_ref(), shards, args.update)?;
    let earlier = read_pods(out, args, plan.as_ref())?;
    let pods = changed(earlier.clone(), &args.pods).map_err(Failure::usage)?;
    let nodes = pods.nodes().map_err(Failure::usage)?;

    let mut folder = ClusterFolder::open(out, args.root.as_deref(), keys::validity(&args.lasting))?;
    folder.renews = args.renew;
    folder.outdated = IfDifferent::Replace;
    // The map comes before the keys, so that the next command completes an interrupted one.
    folder.add_derived(PODS_FILE, &toml::to_string(&pods).map_err(Failure::error)?)?;
    folder.add_all(&nodes, shards)?;
    let limit_steps = add_secrets(&mut folder, &pods)?;
    let namespaces: String = pods.namespaces().into_iter().map(|name| manifests::namespace(name)).collect();
    folder.add_derived(NAMESPACES_FILE, &namespaces)?;
    folder.add_derived(VALUES_FILE, &manifests::chart_values(&pods, shards))?;

    let mut result = vec![folder.summary(&nodes)];
    let mut apply = "apply the Secrets with: kubectl apply".to_owned();
    if folder.is_new || pods.namespaces() != earlier.namespaces() {
        apply += &format!(" -f {}", shell_word(&out.join(NAMESPACES_FILE)));
    }
    result.push(format!("{apply} -f {}", shell_word(&out.join(SECRETS_FOLDER))));
    if !folder.is_new {
        result.extend(pods.steps_since(&earlier));
    }
    result.extend(limit_steps);
    folder.finish(&result.join("\n"), args.dry_run, format).await
}

/// `out` itself, unless the folders above it have yet to be created.
fn nearest_lockable(out: &Path) -> &Path {
    out.ancestors().find(|path| quarry_crashsafe::parent_dir(path).is_dir()).unwrap_or(out)
}

/// The pods before this command. A new cluster has none.
fn read_pods(out: &Path, args: &FilesArgs, plan: Option<&BootstrapPlan>) -> Result<Pods, Failure> {
    let named = args.pods.kubernetes.as_ref().and_then(Option::as_deref);
    let needs_cluster = named.is_none() || args.renew || !args.pods.replace.is_empty();
    if needs_cluster && plan.is_none() {
        let hint = "name the cluster's folder with --out; --kubernetes NAMESPACE alone makes a new cluster";
        return Err(folder::no_cluster(out).hint(hint));
    }

    let existing = folder::members(out)?;
    let path = out.join(PODS_FILE);
    let mut pods: Pods = if path.exists() || out.join(SECRETS_FOLDER).exists() {
        // A map that is lost cannot be guessed, because pods may have been replaced.
        let bytes = fs::read(&path).map_err(|error| Failure::of_file(&path, &error))?;
        syntax::parse(&bytes, &path).map_err(Failure::error)?
    } else {
        let unnamed =
            || Failure::usage(format!("{} has no {PODS_FILE} yet: write --kubernetes NAMESPACE", out.display()));
        let pods = Pods::counted(named.ok_or_else(unnamed)?, &existing);
        if let Some(plan) = plan {
            check_takeover(&pods, plan)?;
        }
        pods
    };
    if named.is_some_and(|named| named != pods.namespace) {
        let what = format!("the cluster in {} has the namespace {}", out.display(), pods.namespace);
        return Err(Failure::new(Code::Conflict, what).hint("another cluster needs another folder: name it with --out"));
    }
    pods.retire_others(&existing);
    Ok(pods)
}

/// Refuses the folder of a cluster that runs on hosts, or in another namespace.
fn check_takeover(pods: &Pods, plan: &BootstrapPlan) -> Result<(), Failure> {
    for meta in &plan.metas {
        let runs_it =
            |pod: &Pod| pod.member.node().0 == meta.node && pods.meta_address(pod).to_string() == meta.address;
        if !pods.of(PodSet::Meta).iter().any(runs_it) {
            let what = format!(
                "{PLAN_FILE} has node {} at {}, but the folder has no keys of such a pod in the namespace {}",
                meta.node, meta.address, pods.namespace
            );
            return Err(Failure::new(Code::Conflict, what));
        }
    }
    Ok(())
}

fn changed(mut pods: Pods, args: &PodArgs) -> Result<Pods, String> {
    for name in &args.replace {
        pods.replace(name)?;
    }
    for (set, count) in [(PodSet::Meta, args.meta_nodes), (PodSet::Data, args.data_nodes)] {
        match count {
            Some(count) => pods.scale(set, count.into()),
            None if pods.of(set).is_empty() => pods.scale(set, DEFAULT_POD_COUNT),
            None => {}
        }
    }
    pods.add_clients(&args.client_namespaces);
    Ok(pods)
}

/// Adds a file for each namespace, so that a team can be given its own. Returns what the operator must do for
/// each limit that has changed.
fn add_secrets(folder: &mut ClusterFolder<'_>, pods: &Pods) -> Result<Vec<String>, Failure> {
    let mut steps = Vec::new();
    let secrets = folder.path.join(SECRETS_FOLDER);
    folder.changes.folder(&secrets, Access::Caller);
    for namespace in pods.namespaces() {
        let yaml = if *namespace == pods.namespace {
            node_objects(folder, pods)? + &optional_secrets(folder, namespace)?
        } else {
            let credentials = format!("client-{namespace}.pem");
            match pods.limits.get(namespace) {
                Some(limit) => {
                    let replaced = folder.add_limited_client(&credentials, namespace, limit)?;
                    steps.extend(replaced.map(|serial| limit_step(namespace, serial)));
                }
                None => folder.add_client(&credentials, CLIENT_ROLES, namespace)?,
            }
            client_secret(folder, namespace, &credentials)?
        };
        folder.changes.file(&secrets.join(format!("{namespace}.yaml")), Access::Caller, &yaml, IfDifferent::Replace)?;
    }
    Ok(steps)
}

/// A running client keeps the limit with which it started.
fn limit_step(namespace: &str, replaced: CertificateSerial) -> String {
    format!(
        "{namespace} has a new limit: after applying, restart its pods, and revoke serial {} with quarry keys revoke, because the earlier credentials stay valid",
        replaced.0
    )
}

/// The objects without which no node starts. Each role has its own Secret, so a data node never sees a meta node's key.
fn node_objects(folder: &ClusterFolder<'_>, pods: &Pods) -> Result<String, Failure> {
    let mut yaml =
        manifests::config_map(&pods.namespace, "quarry-cluster", &entries(folder, &[CLUSTER_FILE, PLAN_FILE])?);
    for set in PodSet::ALL {
        let mut keys = Entries::new();
        for Pod { name, member } in pods.of(set) {
            keys.push((name, member.to_string()));
            for file in [NODE_KEY, NODE_CREDENTIALS] {
                keys.push((format!("{member}.{file}"), folder.text(&format!("{member}/{file}"))?));
            }
        }
        yaml += &manifests::secret(&pods.namespace, &format!("{}-keys", set.name()), &keys);
    }
    Ok(yaml)
}

/// The Secrets whose files the folder may lack. Applying the others then leaves them as they are in Kubernetes.
fn optional_secrets(folder: &mut ClusterFolder<'_>, namespace: &str) -> Result<String, Failure> {
    let mut yaml = String::new();
    for (name, file) in [("quarry-admin", ADMIN_CREDENTIALS), ("quarry-master-key", MASTER_KEY)] {
        if folder.has(file) {
            yaml += &manifests::secret(namespace, name, &entries(folder, &[file])?);
        }
    }
    if folder.has(CLIENT_CREDENTIALS) {
        yaml += &client_secret(folder, namespace, CLIENT_CREDENTIALS)?;
    }
    if folder.has(ACCESS_KEYS) {
        folder.add_client(GATEWAY_CREDENTIALS, CLIENT_ROLES, "quarry-gateway")?;
        let mut files = entries(folder, &[ACCESS_KEYS])?;
        files.push((CLIENT_CREDENTIALS.to_owned(), folder.text(GATEWAY_CREDENTIALS)?));
        yaml += &manifests::secret(namespace, "quarry-gateway", &files);
    }
    Ok(yaml)
}

fn client_secret(folder: &ClusterFolder<'_>, namespace: &str, credentials: &str) -> Result<String, Failure> {
    let mut files = entries(folder, &[CLUSTER_FILE])?;
    files.push((CLIENT_CREDENTIALS.to_owned(), folder.text(credentials)?));
    Ok(manifests::secret(namespace, "quarry-client", &files))
}

fn entries(folder: &ClusterFolder<'_>, files: &[&str]) -> Result<Entries, Failure> {
    files.iter().map(|&file| Ok((file.to_owned(), folder.text(file)?))).collect()
}
