//! The client's calls that create and open namespaces of objects, and check origins.
//!
//! A namespace's *policy* is its origin and its defaults for objects. The client caches it until the namespace's
//! revision rises in its *view*, which is its copy of the directory.

use super::{
    Objects,
    error::{ObjectError, OriginFailure},
    options::ObjectsSpec,
    requests::origin::failover::{Miss, ask, no_live_node},
    types::{OriginCheck, OriginStep},
};
use crate::{
    boxed,
    client::Client,
    error::{CallError, NamespaceError, untrusted},
    limits::resources::CachedPolicy,
    session::{calls, control::DIRECTORY, request_ids::Duplicate, retry::Fault, view::NamespaceInfo},
    shared::Shared,
};
use futures::future::join_all;
use quarry_proto::{rpc, v1};
use quarry_wire::{
    grant::Class,
    ids::{NamespaceId, NodeId},
    object::{ObjectPolicy, OriginUrl},
};
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;

impl Client {
    /// Creates a namespace of objects. If it has an origin, a data node must be able to list that origin.
    ///
    /// # Errors
    /// Inside [`ObjectError::Namespace`], [`NamespaceError::Exists`] if the name is taken,
    /// [`NamespaceError::Invalid`] if the origin overlaps that of another namespace, and
    /// [`NamespaceError::OriginNotEmpty`]; [`ObjectError::Origin`] if the check fails; [`ObjectError::InvalidOption`].
    pub async fn create_objects(&self, spec: ObjectsSpec) -> Result<Objects, ObjectError> {
        calls::call(&self.shared().session, "create_objects", Box::pin(self.send_create_objects(spec))).await
    }

    #[boxed]
    async fn send_create_objects(&self, spec: ObjectsSpec) -> Result<Objects, ObjectError> {
        let shared = self.shared();
        let policy = spec.check()?;
        let session = &shared.session;
        let control = &shared.session.control;
        let name = &spec.namespace.name;
        // Another client may have deleted it.
        if control.view().read().namespace(name).is_some() {
            check_name_is_free(shared, name).await?;
        }
        if let Some(origin) = &policy.origin {
            let deadline = session.deadline()?;
            let find_object = spec.is_origin_default;
            let request = &v1::CheckOriginRequest { origin: origin.to_string(), read_only: true, find_object };
            let attempt = |node| async move {
                let reply = check(shared, node, request, deadline).await?;
                let failure = reply.steps.into_iter().next().and_then(|list| list.failure);
                failure.map_or(Ok(reply.has_objects), |failure| Err(Miss::Origin(failure)))
            };
            // Random bits choose the data node that is asked first.
            let has_objects = ask(shared, session.options.entropy.bits(), deadline, attempt).await?;
            if has_objects {
                // Another client may have just created the namespace, and uploaded them.
                check_name_is_free(shared, name).await?;
                return Err(NamespaceError::OriginNotEmpty { name: name.clone(), origin: origin.to_string() }.into());
            }
        }
        let deadline = session.deadline()?;
        let make = |request| v1::CreateObjectNamespaceRequest {
            namespace: Some(spec.namespace.request(request)),
            policy: Some((&policy).into()),
            overwrite: spec.overwrite,
        };
        let result = control
            .command(DIRECTORY, Duplicate::Harmful, |id| rpc::create_object_namespace(&make(id)), deadline)
            .await;
        Ok(Objects::new(Arc::clone(shared), self.adopt_namespace(result, deadline).await?, policy, spec.overwrite))
    }

    /// Opens a namespace of objects by name, with its present settings. See [`namespace`](Self::namespace).
    ///
    /// # Errors
    /// [`ObjectError::NotObjects`] if it holds values; [`CallError::UnknownNamespace`] inside [`ObjectError::Call`] if
    /// it does not exist.
    pub async fn objects(&self, name: &str) -> Result<Objects, ObjectError> {
        let info = self.namespace(name).await?.info().clone();
        let policy = self.policy_of(&info).await?.ok_or_else(|| ObjectError::NotObjects { name: name.to_owned() })?;
        let overwrites = self.shared().objects.overwriting.lock().contains(&info.id);
        Ok(Objects::new(Arc::clone(self.shared()), info, policy, overwrites))
    }

    /// The policy of a namespace of objects; `None` if the namespace holds values.
    ///
    /// # Errors
    /// [`CallError::UnknownNamespace`] inside [`ObjectError::Call`] if the namespace does not exist.
    pub async fn object_policy(&self, name: &str) -> Result<Option<ObjectPolicy>, ObjectError> {
        self.policy_of(self.namespace(name).await?.info()).await
    }

    #[boxed]
    async fn policy_of(&self, info: &NamespaceInfo) -> Result<Option<ObjectPolicy>, ObjectError> {
        let session = &self.shared().session;
        let cache = &self.shared().objects.policies;
        if info.class != Class::Durable {
            return Ok(None);
        }
        let revision = session.control.view().read().revision(info.id);
        if cache.lock().get(&info.id).is_none_or(|cached| cached.revision < revision) {
            calls::call(session, "object_policy", Box::pin(fetch_policies(self.shared(), session.deadline()?))).await?;
        }
        // The cache drops deleted namespaces, so it is read before that check.
        let policy = cache.lock().get(&info.id).and_then(|cached| cached.policy.clone());
        if session.control.view().read().is_deleted(info.id) {
            return Err(CallError::NamespaceDeleted { name: info.name.clone(), id: info.id }.into());
        }
        Ok(policy)
    }

    /// Lets every live data node try each kind of request on `origin`. Unless `read_only`, the nodes write and delete a
    /// small object there. Returns one result per node, in ascending order.
    ///
    /// # Errors
    /// [`ObjectError::Call`] if the cluster does not answer or has no live data node.
    pub async fn check_origin(&self, origin: &OriginUrl, read_only: bool) -> Result<Vec<OriginCheck>, ObjectError> {
        let shared = self.shared();
        let session = &self.shared().session;
        let work = async {
            let deadline = session.deadline()?;
            session.control.describe(deadline).await?;
            let nodes = session.control.view().read().live_nodes();
            let request = &v1::CheckOriginRequest { origin: origin.to_string(), read_only, find_object: false };
            let checks = nodes.into_iter().map(|node| async move {
                let (steps, error) = match check(shared, node, request, deadline).await {
                    Ok(reply) => (reply.steps.into_iter().map(decode_step).collect(), None),
                    Err(fault) => (Vec::new(), Some(fault.into_error(&node.to_string()))),
                };
                OriginCheck { node, steps, error }
            });
            let checks = join_all(checks).await;
            if checks.is_empty() { Err(no_live_node()) } else { Ok(checks) }
        };
        calls::call(session, "check_origin", Box::pin(work)).await
    }
}

/// Fails if the directory has a namespace of this name now.
async fn check_name_is_free(shared: &Shared, name: &str) -> Result<(), ObjectError> {
    let control = &shared.session.control;
    control.describe_confirmed(shared.session.deadline()?).await?;
    if control.view().read().namespace(name).is_some() {
        return Err(NamespaceError::Exists { name: name.to_owned() }.into());
    }
    Ok(())
}

/// Caches the policies of all namespaces in the view.
async fn fetch_policies(shared: &Shared, deadline: Instant) -> Result<(), CallError> {
    let control = &shared.session.control;
    let (seen, revisions) = {
        let view = control.view().read();
        (
            view.seen(),
            view.namespaces().map(|namespace| (namespace.id, view.revision(namespace.id))).collect::<Vec<_>>(),
        )
    };
    let request = v1::DescribeObjectsRequest { seen };
    let mut reply = control.call_leader(DIRECTORY, rpc::describe_objects(&request), deadline).await?;
    for id in reply.deleted_namespaces {
        control.view().write().remove_namespace(NamespaceId(id));
    }
    for (id, revision) in revisions {
        let policy = reply.policies.remove(&id.0).map(ObjectPolicy::try_from).transpose();
        let policy = policy.map_err(|error| untrusted(&error.to_string()))?;
        let mut policies = shared.objects.policies.lock();
        if reply.overwriting.contains(&id.0) {
            shared.objects.overwriting.lock().insert(id);
        } else {
            shared.objects.overwriting.lock().remove(&id);
        }
        policies.insert(id, CachedPolicy { revision, policy });
    }
    // A gateway outlives many buckets.
    let view = control.view().read();
    shared.objects.policies.lock().retain(|id, _| !view.is_deleted(*id));
    shared.objects.overwriting.lock().retain(|id| !view.is_deleted(*id));
    Ok(())
}

#[boxed]
async fn check(
    shared: &Shared,
    node: NodeId,
    request: &v1::CheckOriginRequest,
    deadline: Instant,
) -> Result<v1::CheckOriginReply, Fault> {
    shared.session.control.try_node(node, rpc::check_origin(request), deadline).await
}

fn decode_step(step: v1::check_origin_reply::Step) -> OriginStep {
    let failure = step.failure.map(OriginFailure::from_message);
    OriginStep { name: step.name, failure, duration: Duration::from_millis(step.took_ms) }
}
