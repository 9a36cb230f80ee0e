//! `CreateNamespace` and `CreateObjectNamespace`.

use crate::{
    calls::{
        refusals,
        refusals::{not_bootstrapped, unexpected_outcome},
    },
    groups::Groups,
    replica::{grants::request_refused, proposer::AppliedCommand},
    service::{
        messages::namespace,
        validate::{parse_u8, request_id},
    },
};
use quarry_meta_state::{
    Directory, RequestRefusal,
    directory::{
        DirectoryCommand, DirectoryOutcome, NamespaceClass, NamespaceCommand, Policy, namespaces::NamespaceRefusal,
    },
};
use quarry_proto::{
    convert::{self, required},
    refusal::Refusal,
    v1,
};
use quarry_wire::{
    grant::Class,
    limits::{COPIES_MAX, NAMESPACE_NAME_BYTES_MAX},
};
use tokio::time::Instant;

pub(crate) async fn create(
    groups: &Groups,
    request: v1::CreateNamespaceRequest,
    deadline: Instant,
) -> Result<v1::CreateNamespaceReply, Refusal> {
    let request_id = request_id(request.request, 0)?;
    let policy = policy(groups, &request)?;
    let command = DirectoryCommand::CreateNamespace { request: request_id, name: request.name.clone(), policy };
    reply(groups, request.name, groups.directory.propose(command, deadline).await?)
}

pub(crate) async fn create_objects(
    groups: &Groups,
    request: v1::CreateObjectNamespaceRequest,
    deadline: Instant,
) -> Result<v1::CreateNamespaceReply, Refusal> {
    let overwrite = request.overwrite;
    let objects = required("policy", request.policy)?.try_into()?;
    let request = required("namespace", request.namespace)?;
    let request_id = request_id(request.request, 0)?;
    let policy = policy(groups, &request)?;
    let name = request.name;
    if policy.slab_class() != Class::Durable {
        return Err(Refusal::malformed("class", "durable, in a namespace of objects", "cache"));
    }
    groups.directory.leads()?;
    let command = if overwrite {
        let create = NamespaceCommand::CreateOverwriting { request: request_id, name: name.clone(), policy, objects };
        DirectoryCommand::Namespace(create)
    } else {
        DirectoryCommand::CreateObjectNamespace { request: request_id, name: name.clone(), policy, objects }
    };
    reply(groups, name, groups.directory.propose_checked(command, deadline).await?)
}

fn policy(groups: &Groups, request: &v1::CreateNamespaceRequest) -> Result<Policy, Refusal> {
    let copies = parse_u8("copies", request.copies)?;
    let mut policy = if request.class() == v1::Class::Memory {
        Policy { class: NamespaceClass::Memory, ..Policy::new(Class::Cache, copies) }
    } else {
        Policy::new(convert::class(request.class)?, copies)
    };
    if request.least != 0 {
        policy.least = parse_u8("least", request.least)?;
    }
    policy.quota_bytes = if request.quota_bytes > 0 { Some(request.quota_bytes) } else { None };
    check_quota(policy, groups.directory.read(Directory::shards))?;
    groups.directory.read(|directory| check_name_is_released(directory, &request.name))?;
    Ok(policy)
}

/// Delays a create while a deleted namespace still has the name.
fn check_name_is_released(directory: &Directory, name: &str) -> Result<(), Refusal> {
    if directory.running_removals().any(|(namespace, phase)| phase.is_final() && namespace.name == name) {
        let why = format!("the namespace {name:?} is still being deleted, which quarry namespace delete waits for");
        return Err(refusals::not_ready(why, refusals::RETRY));
    }
    Ok(())
}

/// Checks that each shard's share of the quota holds a value, and that the class `memory` has a quota.
pub(crate) fn check_quota(policy: Policy, shards: u32) -> Result<(), Refusal> {
    if policy.is_memory() && policy.quota_bytes.is_none() {
        return Err(Refusal::malformed("the quota", "set in the class memory, which never evicts", "none"));
    }
    let least = policy.quota_least(shards);
    // The directory reports an invalid number of copies.
    let copies_fit = usize::from(policy.copies) <= COPIES_MAX;
    if let Some(found) = policy.quota_bytes.filter(|quota| copies_fit && *quota < least) {
        let expected = format_args!("0, or at least {least}: each of {shards} shards allows an even share of it");
        return Err(Refusal::malformed("quota_bytes", expected, found));
    }
    Ok(())
}

fn reply(
    groups: &Groups,
    name: String,
    done: AppliedCommand<DirectoryOutcome>,
) -> Result<v1::CreateNamespaceReply, Refusal> {
    let id = match done.outcome {
        DirectoryOutcome::Namespace(Ok(id)) => id,
        DirectoryOutcome::Namespace(Err(refusal)) => {
            return Err(match refusal {
                NamespaceRefusal::Request(refusal) => request_refused(refusal, done.at),
                // The table of outcomes also has those of changes and deletes.
                NamespaceRefusal::Unknown | NamespaceRefusal::OldVersion => {
                    request_refused(RequestRefusal::Taken, done.at)
                }
                NamespaceRefusal::NotInitialised => not_bootstrapped(),
                NamespaceRefusal::Exists { id } => Refusal::NamespaceExists(v1::NamespaceExists { id: id.0, name }),
                NamespaceRefusal::Name { found } => {
                    let characters = "ASCII letters, digits, '-', '_' and '.'";
                    let expected = format_args!("1 to {NAMESPACE_NAME_BYTES_MAX} of {characters}");
                    Refusal::malformed("name", expected, format_args!("{found:?}"))
                }
                NamespaceRefusal::Copies { copies, .. } if !(1..=COPIES_MAX).contains(&copies.into()) => {
                    Refusal::malformed("copies", format_args!("1 to {COPIES_MAX}"), copies)
                }
                NamespaceRefusal::Copies { copies, least } => {
                    Refusal::malformed("least", format_args!("1 to {copies}, the copies of the namespace"), least)
                }
                NamespaceRefusal::TooMany { most } => Refusal::TooManyRequests(v1::TooManyRequests {
                    resource: "namespaces of this generation".to_owned(),
                    limit: most.into(),
                    found: u64::from(most) + 1,
                    retry_after_ms: 0,
                }),
            });
        }
        other => return Err(unexpected_outcome(&other)),
    };
    let created = groups
        .directory
        .read(|directory| directory.namespace(id).or_else(|| directory.deleted_namespace(id)).map(namespace));
    Ok(v1::CreateNamespaceReply { namespace: created, applied_ms: done.at.0 })
}
