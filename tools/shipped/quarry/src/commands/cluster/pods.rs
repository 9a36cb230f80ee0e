//! Decides which node each pod of a cluster in Kubernetes runs. No I/O.
//!
//! A StatefulSet reuses the names of its pods, but a cluster never reuses a node's number. A pod that returns without
//! its volume therefore gets a new number, and the old one is *retired*.

use super::{
    address::Address,
    list::META_PORT,
    node::{Node, check_together},
};
use quarry_tools_common::member::Member;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// One of the two StatefulSets.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum PodSet {
    Meta,
    Data,
}

impl PodSet {
    pub(super) const ALL: [Self; 2] = [Self::Meta, Self::Data];

    /// Its Service has the same name.
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Meta => "quarry-meta",
            Self::Data => "quarry-datanode",
        }
    }

    const fn first_number(self) -> u64 {
        match self {
            Self::Meta => 1,
            Self::Data => 101,
        }
    }

    const fn member(self, number: u64) -> Member {
        match self {
            Self::Meta => Member::Meta(number),
            Self::Data => Member::Data(number),
        }
    }
}

pub(super) struct Pod {
    pub(super) name: String,
    pub(super) member: Member,
}

/// The contents of `pods.toml`.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Pods {
    pub(super) namespace: String,
    pub(super) client_namespaces: BTreeSet<String>,
    /// The nodes' numbers, in the order of their pods.
    meta: Vec<u64>,
    data: Vec<u64>,
    retired: BTreeSet<u64>,
    /// Quarry's namespaces with their roles, for each client namespace whose credentials are limited.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) limits: BTreeMap<String, Vec<String>>,
}

impl Pods {
    /// The pods of manifests without a map, which count up from nodes 1 and 101. `existing` are the nodes that have keys.
    pub(super) fn counted(namespace: &str, existing: &[Member]) -> Self {
        let mut pods = Self { namespace: namespace.to_owned(), ..Self::default() };
        for set in PodSet::ALL {
            let numbers = (set.first_number()..).take_while(|number| existing.contains(&set.member(*number)));
            pods.numbers_mut(set).extend(numbers);
        }
        pods
    }

    /// Retires those of the `existing` nodes that no pod runs, because their keys may have been used.
    pub(super) fn retire_others(&mut self, existing: &[Member]) {
        for number in existing.iter().map(|member| member.node().0) {
            if !self.runs(number) {
                self.retired.insert(number);
            }
        }
    }

    pub(super) fn of(&self, set: PodSet) -> Vec<Pod> {
        let numbers = match set {
            PodSet::Meta => &self.meta,
            PodSet::Data => &self.data,
        };
        let pod = |(ordinal, &number)| Pod { name: format!("{}-{ordinal}", set.name()), member: set.member(number) };
        numbers.iter().enumerate().map(pod).collect()
    }

    /// Adds or removes pods at the end, as a StatefulSet does.
    pub(super) fn scale(&mut self, set: PodSet, count: usize) {
        while self.numbers_mut(set).len() < count {
            let number = self.unused_number(set);
            self.numbers_mut(set).push(number);
        }
        let removed = self.numbers_mut(set).split_off(count);
        self.retired.extend(removed);
    }

    /// Gives the pod with this name a new node.
    pub(super) fn replace(&mut self, name: &str) -> Result<(), String> {
        for set in PodSet::ALL {
            if let Some(ordinal) = self.of(set).iter().position(|pod| pod.name == name) {
                let new = self.unused_number(set);
                let old = std::mem::replace(&mut self.numbers_mut(set)[ordinal], new);
                self.retired.insert(old);
                return Ok(());
            }
        }
        Err(format!("the cluster has no pod {name:?}: name one such as quarry-meta-0 or quarry-datanode-0"))
    }

    /// Adds the values of `--client-namespace`. A list replaces an earlier command's, and a bare name keeps that.
    pub(super) fn add_clients(&mut self, values: &[String]) {
        let mut limits: BTreeMap<String, Vec<String>> = BTreeMap::new();
        let split = |list: &str| list.split(',').map(str::to_owned).collect::<Vec<_>>();
        for value in values {
            match value.split_once('=') {
                Some((name, list)) => limits.entry(name.to_owned()).or_default().extend(split(list)),
                None => self.client_namespaces.extend(split(value)),
            }
        }
        self.client_namespaces.extend(limits.keys().cloned());
        self.limits.extend(limits);
    }

    /// The nodes that need keys. Refuses the mistakes of an edited file.
    pub(super) fn nodes(&self) -> Result<Vec<Node>, String> {
        for name in self.namespaces() {
            check_namespace(name)?;
        }
        for (name, list) in &self.limits {
            if *name == self.namespace {
                return Err(format!("{name} is the nodes' namespace, and cannot be limited: give the clients another"));
            }
            if !self.client_namespaces.contains(name) || list.is_empty() {
                return Err(format!("the limit of {name} is empty, or that is no client namespace: remove the limit"));
            }
        }
        if let Some(number) = self.retired.iter().find(|number| self.runs(**number)) {
            return Err(format!("node {number} is retired, so no pod can run it"));
        }
        let meta = |pod: Pod| Node { member: pod.member, address: Some(self.meta_address(&pod)), config: None };
        let data = |pod: Pod| Node { member: pod.member, address: None, config: None };
        let mut nodes: Vec<Node> = self.of(PodSet::Meta).into_iter().map(meta).collect();
        nodes.extend(self.of(PodSet::Data).into_iter().map(data));
        check_together(&nodes)?;
        Ok(nodes)
    }

    /// The namespaces of the nodes and of the clients.
    pub(super) fn namespaces(&self) -> BTreeSet<&String> {
        self.client_namespaces.iter().chain([&self.namespace]).collect()
    }

    pub(super) fn meta_address(&self, pod: &Pod) -> Address {
        Address { host: format!("{}.{}.{}.svc", pod.name, PodSet::Meta.name(), self.namespace), port: META_PORT }
    }

    /// What the operator must do for each pod that has changed, because Kubernetes changes no membership.
    pub(super) fn steps_since(&self, earlier: &Self) -> Vec<String> {
        let mut steps = Vec::new();
        for set in PodSet::ALL {
            let before = earlier.of(set);
            let after = self.of(set);
            for (old, new) in before.iter().zip(&after) {
                if old.member != new.member {
                    steps.push(self.replacement_step(old.member, new));
                }
            }
            steps.extend(after.iter().skip(before.len()).map(|pod| self.addition_step(pod)));
            steps.extend(before.iter().skip(after.len()).map(removal_step));
        }
        steps
    }

    fn replacement_step(&self, old: Member, pod: &Pod) -> String {
        let new = pod.member.node().0;
        let command = match old {
            Member::Meta(old) => format!("member replace {old} {new} {}", self.meta_address(pod)),
            Member::Data(old) => format!("node forget {old}"),
        };
        format!(
            "{} becomes node {new}: after applying, delete its claims and the pod, and run raft-admin {command}",
            pod.name
        )
    }

    fn addition_step(&self, pod: &Pod) -> String {
        match pod.member {
            Member::Meta(new) => format!(
                "{} is node {new}: once it runs, run raft-admin member add {new} {}, then raft-admin member promote {new}",
                pod.name,
                self.meta_address(pod)
            ),
            Member::Data(new) => format!("{} is node {new}: it needs empty claims, and registers by itself", pod.name),
        }
    }

    fn runs(&self, number: u64) -> bool {
        self.meta.contains(&number) || self.data.contains(&number)
    }

    /// Leaves gaps alone, because an operator may have deleted the folder of a retired node.
    fn unused_number(&self, set: PodSet) -> u64 {
        let is_of_set = |number: &&u64| (**number < PodSet::Data.first_number()) == (set == PodSet::Meta);
        let highest = self.meta.iter().chain(&self.data).chain(&self.retired).filter(is_of_set).max();
        let mut number = highest.copied().unwrap_or_else(|| set.first_number());
        while self.runs(number) || self.retired.contains(&number) {
            number += 1;
        }
        number
    }

    const fn numbers_mut(&mut self, set: PodSet) -> &mut Vec<u64> {
        match set {
            PodSet::Meta => &mut self.meta,
            PodSet::Data => &mut self.data,
        }
    }
}

fn removal_step(pod: &Pod) -> String {
    let command = match pod.member {
        Member::Meta(old) => format!("member remove {old}"),
        Member::Data(old) => format!("node decommission {old}"),
    };
    format!("{} loses its keys: apply only after raft-admin {command}, then scale down and delete its claims", pod.name)
}

fn check_namespace(name: &str) -> Result<(), String> {
    let is_allowed = |letter: char| letter.is_ascii_lowercase() || letter.is_ascii_digit() || letter == '-';
    if (1..=63).contains(&name.len()) && name.chars().all(is_allowed) && name.trim_matches('-') == name {
        return Ok(());
    }
    Err(format!("a Kubernetes namespace has 1 to 63 lower-case letters, digits and inner hyphens, found {name:?}"))
}
