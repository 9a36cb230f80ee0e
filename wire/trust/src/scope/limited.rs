//! Checks the requests of a client whose certificate lists namespaces, and removes all other namespaces from its
//! replies. The `Scope` layer calls it for unary calls, and the multiplexer for the calls on a stream.
//!
//! It also removes the read keys from the directory's feed. That is all it does for an administrator who is no reader.

use super::{
    Scope,
    access::{Access, access},
    unary::Unary,
};
use crate::{guard::forbidden, identity::Identity, permissions::is_for_readers};
use bytes::Bytes;
use prost::{DecodeError, Message as _};
use quarry_proto::{calls::Call, multiplex::Dispatch, records, refusal::Refusal, v1};
use quarry_wire::ids::NamespaceId;
use std::sync::Arc;
use tonic::{Request, Status, body::Body};

/// A client that may not read everything, and the checks of its calls.
pub(crate) struct Limited {
    pub(super) identity: Arc<Identity>,
    pub(super) scope: Scope,
}

impl Limited {
    /// Checks, runs and filters one call of a multiplexed stream.
    pub(crate) async fn dispatch(
        &self,
        services: &dyn Dispatch,
        path: &'static str,
        request: Request<Bytes>,
    ) -> Result<Bytes, Status> {
        let (call, access) = self.classify(path)?;
        if access == Access::Named {
            self.check_namespaces(call, request.get_ref()).await?;
        }
        let reply = services.dispatch(path, request).await?;
        if call.reply.is_empty() { Ok(reply) } else { self.filter_message(call, access, &reply).map(Bytes::from) }
    }

    /// Checks a call outside a multiplexed stream. Only an `Access::Named` request has namespace IDs, so only its body
    /// is read, and then put back for the service.
    pub(super) async fn admit(
        &self,
        request: http::Request<Body>,
    ) -> Result<(&'static Call, Access, http::Request<Body>), Status> {
        let (head, mut body) = request.into_parts();
        let (call, access) = self.classify(head.uri.path())?;
        if access == Access::Named {
            let unary = Unary::read(body).await?;
            self.check_namespaces(call, unary.message().unwrap_or_default()).await?;
            body = Body::new(unary);
        }
        Ok((call, access, http::Request::from_parts(head, body)))
    }

    fn classify(&self, path: &str) -> Result<(&'static Call, Access), Status> {
        let refuse = || self.refuse(path, "a client that is not limited to namespaces".to_owned());
        if !self.identity.is_limited() {
            return Call::at(path).zip(Some(Access::Cluster)).ok_or_else(refuse);
        }
        Call::at(path).zip(access(path)).ok_or_else(refuse)
    }

    async fn check_namespaces(&self, call: &Call, request: &[u8]) -> Result<(), Status> {
        let ids = call.namespaces(request);
        let ids = ids.map_err(|error| Refusal::malformed("the request", "a valid message", error))?;
        if ids.is_empty() {
            return Err(Refusal::malformed("namespace", "the ID of a namespace", "none").into());
        }
        for id in ids {
            let name = match self.scope.names.name(id) {
                Some(name) => name,
                None => self.scope.names.discover(id).await?,
            };
            if !self.identity.may_use(&name) {
                // The refusal omits the name: otherwise a caller could list all namespaces by trying their IDs.
                let expected = format!("a client with credentials for {id} (quarry keys client --namespace)");
                return Err(self.refuse(call.path, expected));
            }
            if !self.identity.may_write(&name) && !is_for_readers(call.path) {
                let expected = format!("a writer of the namespace {name:?}, which these credentials may only read");
                return Err(self.refuse(call.path, expected));
            }
        }
        Ok(())
    }

    fn refuse(&self, path: &str, expected: String) -> Status {
        forbidden(path, &self.identity, vec![expected]).into()
    }

    /// Removes other namespaces from a reply. `call.reply` lists the reply's fields that concern namespaces, so a reply
    /// without such fields passes unread.
    pub(super) async fn filter(
        &self,
        call: &Call,
        access: Access,
        reply: http::Response<Body>,
    ) -> Result<http::Response<Body>, Status> {
        if call.reply.is_empty() {
            return Ok(reply);
        }
        let (head, body) = reply.into_parts();
        let mut unary = Unary::read(body).await?;
        if let Some(message) = unary.message() {
            let filtered = self.filter_message(call, access, message)?;
            unary.set_message(&filtered);
        }
        Ok(http::Response::from_parts(head, Body::new(unary)))
    }

    fn filter_message(&self, call: &Call, access: Access, reply: &[u8]) -> Result<Vec<u8>, Status> {
        let filtered = match access {
            Access::Policies => self.own_policies(reply),
            _ => call.edit_changes(reply.to_vec(), &|changes| self.keep_own(changes)),
        };
        filtered.map_err(|error| Status::internal(format!("invalid reply: {error}")))
    }

    fn keep_own(&self, changes: &mut v1::Changes) {
        changes.namespaces.retain(|namespace| self.identity.may_use(&namespace.name));
        changes.deleted_namespaces.retain(|id| self.may_use(*id));
        changes.keyless_records = records::withhold_keys(&mut changes.records);
    }

    fn own_policies(&self, reply: &[u8]) -> Result<Vec<u8>, DecodeError> {
        let mut reply = v1::DescribeObjectsReply::decode(reply)?;
        // The pattern is exhaustive, so that a new field cannot be forgotten.
        let v1::DescribeObjectsReply { policies, folders, deleted_namespaces, overwriting } = &mut reply;
        policies.retain(|id, _| self.may_use(*id));
        deleted_namespaces.retain(|id| self.may_use(*id));
        overwriting.retain(|id| self.may_use(*id));
        // Only data nodes use the folders.
        folders.clear();
        Ok(reply.encode_to_vec())
    }

    fn may_use(&self, id: u32) -> bool {
        self.scope.names.name(NamespaceId(id)).is_some_and(|name| self.identity.may_use(&name))
    }
}
