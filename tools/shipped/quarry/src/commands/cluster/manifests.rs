//! Formats the Kubernetes objects and the chart's values that `quarry cluster files --kubernetes` writes. No I/O.
//!
//! Names are quoted, because YAML reads a namespace such as `no` or `123` as another type.

use super::pods::{PodSet, Pods};
use serde_json::json;

/// The files of a Secret or a ConfigMap, each as its name and its text.
pub(super) type Entries = Vec<(String, String)>;

pub(super) fn namespace(name: &str) -> String {
    format!("---\napiVersion: v1\nkind: Namespace\nmetadata: {{ name: \"{name}\" }}\n")
}

pub(super) fn config_map(namespace: &str, name: &str, entries: &Entries) -> String {
    object("ConfigMap", namespace, name, entries, str::to_owned)
}

/// It has `data`, because `kubectl apply` would not remove a retired node's keys from `stringData`.
pub(super) fn secret(namespace: &str, name: &str, entries: &Entries) -> String {
    object("Secret", namespace, name, entries, |text| base64_simd::STANDARD.encode_to_string(text))
}

fn object(kind: &str, namespace: &str, name: &str, entries: &Entries, encode: fn(&str) -> String) -> String {
    let mut yaml = format!("---\napiVersion: v1\nkind: {kind}\n");
    yaml += &format!("metadata: {{ name: {name}, namespace: \"{namespace}\" }}\ndata:\n");
    for (file, text) in entries {
        yaml += &format!("  {file}: {}\n", json!(encode(text)));
    }
    yaml
}

/// The values that must agree with the Secrets.
pub(super) fn chart_values(pods: &Pods, shards: u32) -> String {
    format!(
        "# quarry cluster files rewrites this file. Keep your own values in another.\n\
         meta: {{ replicas: {}, shards: {shards} }}\n\
         datanode: {{ replicas: {} }}\n\
         clusterNamespace: {}\n\
         clientNamespaces: {}\n",
        pods.of(PodSet::Meta).len(),
        pods.of(PodSet::Data).len(),
        json!(pods.namespace),
        json!(pods.client_namespaces)
    )
}
