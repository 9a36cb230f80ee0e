//! Confines a client to the namespaces that its certificate lists. Keeps *Namespaces stay apart*.
//!
//! The layer checks a request before its service sees it, and removes other namespaces from the reply. It reads no
//! message of an unlimited caller. `access` classifies the calls, and `unary` buffers their bodies.

mod access;
mod unary;

use crate::{
    guard::{Caller, forbidden},
    identity::Identity,
};
use access::{Access, access};
use bytes::Bytes;
use futures::future::{BoxFuture, Either};
use prost::{DecodeError, Message as _};
use quarry_proto::{calls::Call, multiplex::Dispatch, refusal::Refusal, v1};
use quarry_wire::ids::NamespaceId;
use std::{
    error::Error,
    sync::Arc,
    task::{Context, Poll},
};
use tonic::{Request, Status, body::Body};
use tower::{Layer, Service};
use unary::Unary;

/// A node's knowledge of the names of namespaces.
#[tonic::async_trait]
pub trait NamespaceNames: Send + Sync {
    /// The name of a present or deleted namespace, if this node knows it.
    fn name(&self, id: NamespaceId) -> Option<String>;

    /// Tries to learn a name that [`Self::name`] does not know.
    ///
    /// # Errors
    /// The refusal for the caller: [`Refusal::NotReady`] if the namespace may be too new for this node.
    async fn discover(&self, id: NamespaceId) -> Result<String, Refusal>;
}

/// A layer that confines limited clients. It belongs inside [`crate::Guard`] and [`crate::Admission`].
#[derive(Clone)]
pub struct Scope(Arc<dyn NamespaceNames>);

impl Scope {
    /// Creates the layer.
    #[must_use]
    pub fn new(names: Arc<dyn NamespaceNames>) -> Self {
        Self(names)
    }

    /// The checks for `caller`, if it is limited.
    pub(crate) fn limited(&self, caller: &Caller) -> Option<Limited> {
        match caller {
            Caller::Known(it) if it.is_limited() => {
                Some(Limited { identity: Arc::clone(it), names: Arc::clone(&self.0) })
            }
            Caller::Known(_) | Caller::Unchecked => None,
        }
    }
}

impl<S> Layer<S> for Scope {
    type Service = Scoped<S>;
    fn layer(&self, inner: S) -> Scoped<S> {
        Scoped { inner, scope: self.clone() }
    }
}

/// A service wrapped by [`Scope`].
#[derive(Clone)]
pub struct Scoped<S> {
    inner: S,
    scope: Scope,
}

impl<S, In> Service<http::Request<In>> for Scoped<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>> + Clone + Send + 'static,
    S::Future: Send,
    In: http_body::Body<Data = Bytes> + Send + 'static,
    In::Error: Into<Box<dyn Error + Send + Sync>>,
{
    type Response = http::Response<Body>;
    type Error = S::Error;
    type Future = Either<S::Future, BoxFuture<'static, Result<Self::Response, S::Error>>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: http::Request<In>) -> Self::Future {
        // The router would box the body anyway, and does not box it twice.
        let request = request.map(Body::new);
        let client = request.extensions().get::<Caller>().and_then(|caller| self.scope.limited(caller));
        let Some(client) = client.filter(|_| !request.uri().path().starts_with("/grpc.health.")) else {
            return Either::Left(self.inner.call(request));
        };
        // Only the instance that was polled is ready.
        let fresh = self.inner.clone();
        let mut inner = std::mem::replace(&mut self.inner, fresh);
        Either::Right(Box::pin(async move {
            let (call, access, request) = match client.admit(request).await {
                Ok(admitted) => admitted,
                Err(status) => return Ok(status.into_http()),
            };
            let reply = inner.call(request).await?;
            Ok(client.filter(call, access, reply).await.unwrap_or_else(Status::into_http))
        }))
    }
}

/// A limited client, and the checks of its calls.
pub(crate) struct Limited {
    identity: Arc<Identity>,
    names: Arc<dyn NamespaceNames>,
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

    async fn admit(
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
        Call::at(path).zip(access(path)).ok_or_else(refuse)
    }

    async fn check_namespaces(&self, call: &Call, request: &[u8]) -> Result<(), Status> {
        let ids = call.namespaces(request);
        let ids = ids.map_err(|error| Refusal::malformed("the request", "a valid message", error))?;
        if ids.is_empty() {
            return Err(Refusal::malformed("namespace", "the ID of a namespace", "none").into());
        }
        for id in ids {
            let name = match self.names.name(id) {
                Some(name) => name,
                None => self.names.discover(id).await?,
            };
            if !self.identity.may_use(&name) {
                // The refusal omits the name: otherwise a caller could list all namespaces by trying their IDs.
                let expected = format!("a client with credentials for {id} (quarry keys client --namespace)");
                return Err(self.refuse(call.path, expected));
            }
        }
        Ok(())
    }

    fn refuse(&self, path: &str, expected: String) -> Status {
        forbidden(path, &self.identity, vec![expected]).into()
    }

    async fn filter(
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
    }

    fn own_policies(&self, reply: &[u8]) -> Result<Vec<u8>, DecodeError> {
        let mut reply = v1::DescribeObjectsReply::decode(reply)?;
        // The pattern is exhaustive, so that a new field cannot be forgotten.
        let v1::DescribeObjectsReply { policies, folders, deleted_namespaces, overwriting, knows_overwrite: _ } =
            &mut reply;
        policies.retain(|id, _| self.may_use(*id));
        deleted_namespaces.retain(|id| self.may_use(*id));
        overwriting.retain(|id| self.may_use(*id));
        // Only data nodes use the folders.
        folders.clear();
        Ok(reply.encode_to_vec())
    }

    fn may_use(&self, id: u32) -> bool {
        self.names.name(NamespaceId(id)).is_some_and(|name| self.identity.may_use(&name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_proto::calls::CALLS;
    use quarry_wire::{certificate::Role, ids::ClusterUuid};
    use std::convert::Infallible;
    use tower::{ServiceExt as _, service_fn};

    /// Namespace 1 is "ours", 2 is "theirs", and 3 is a newer "ours" that the node must discover.
    struct Names;

    #[tonic::async_trait]
    impl NamespaceNames for Names {
        fn name(&self, id: NamespaceId) -> Option<String> {
            [(1, "ours"), (2, "theirs")].iter().find(|it| it.0 == id.0).map(|it| it.1.to_owned())
        }
        async fn discover(&self, id: NamespaceId) -> Result<String, Refusal> {
            if id.0 == 3 { Ok("ours".to_owned()) } else { Err(Refusal::NotReady(v1::NotReady::default())) }
        }
    }

    fn body(message: &[u8]) -> Body {
        let mut unary = Unary::default();
        unary.set_message(message);
        Body::new(unary)
    }

    /// Calls a service that answers `reply`, as a writer that is limited to `namespaces`.
    async fn call(namespaces: &[&str], path: &str, request: Body, reply: Vec<u8>) -> Result<Vec<u8>, Refusal> {
        let writer = Identity::client(ClusterUuid([3; 16]), &[Role::Writer], "x").unwrap();
        let caller = Caller::Known(Arc::new(writer.limited_to(namespaces).unwrap()));
        let service = service_fn(move |_: http::Request<Body>| {
            std::future::ready(Ok::<_, Infallible>(http::Response::new(body(&reply))))
        });
        let request = http::Request::builder().uri(path).extension(caller).body(request).unwrap();
        let response = Scope::new(Arc::new(Names)).layer(service).oneshot(request).await.unwrap();
        match Status::from_header_map(response.headers()) {
            Some(status) => Err(Refusal::from_status(&status).unwrap()),
            None => Ok(Unary::read(response.into_body()).await.unwrap().message().unwrap().to_vec()),
        }
    }

    #[tokio::test]
    async fn every_field_that_names_a_namespace_is_checked() {
        for it in CALLS.iter().filter(|it| access(it.path).is_some()) {
            for field in it.request {
                let send = |namespaces: &'static [&'static str], ids: &[u32]| {
                    let request: Vec<u8> = ids.iter().flat_map(|id| field.message_with(NamespaceId(*id))).collect();
                    call(namespaces, it.path, body(&request), Vec::new())
                };
                assert!(send(&["ours"], &[1, 3]).await.is_ok() && send(&[], &[2]).await.is_ok(), "{}", it.path);
                for ids in [&[2][..], &[1, 2], &[2, 1]] {
                    let refusal = send(&["ours"], ids).await.unwrap_err().to_string();
                    assert!(refusal.contains("ns-2 (quarry keys client") && !refusal.contains("theirs"), "{refusal}");
                }
                assert!(matches!(send(&["ours"], &[4]).await, Err(Refusal::NotReady(_))));
                assert!(matches!(send(&["ours"], &[]).await, Err(Refusal::Malformed(_))));
            }
        }
    }

    #[tokio::test]
    async fn an_unclassified_call_is_denied_only_to_limited_clients() {
        for path in ["/quarry.v1.Control/Frobnicate", "/quarry.v1.Admin/Status"] {
            assert!(matches!(call(&["ours"], path, body(&[]), Vec::new()).await, Err(Refusal::Forbidden(_))));
            assert!(call(&[], path, body(&[]), Vec::new()).await.is_ok());
        }
        assert!(call(&["ours"], "/grpc.health.v1.Health/Watch", body(&[]), Vec::new()).await.is_ok());
    }

    #[tokio::test]
    async fn a_body_must_be_one_whole_uncompressed_message() {
        let send = |bytes: &str| call(&["ours"], "/quarry.v1.Control/List", Body::new(bytes.to_owned()), Vec::new());
        let valid = "\0\0\0\0\x02\x10\x01";
        assert!(send(valid).await.is_ok());
        for invalid in [valid.repeat(2).as_str(), &valid[..6], &valid[..3], "\x01\0\0\0\x02\x10\x01", ""] {
            assert!(matches!(send(invalid).await, Err(Refusal::Malformed(_))), "{invalid:?}");
        }
    }

    #[tokio::test]
    async fn replies_show_only_the_allowed_namespaces() {
        let described = |ids: &[u32]| {
            let named = |&id| v1::Namespace { id, name: Names.name(NamespaceId(id)).unwrap(), ..Default::default() };
            let namespaces = ids.iter().map(named).collect();
            let changes = Some(v1::Changes { namespaces, deleted_namespaces: ids.to_vec(), ..Default::default() });
            v1::DescribeReply { shards: 4, changes, ..Default::default() }.encode_to_vec()
        };
        let reply = call(&["ours"], "/quarry.v1.Control/Describe", body(&[]), described(&[1, 2])).await;
        assert_eq!(reply, Ok(described(&[1])));

        let policies = |ids: &[u32], folders| {
            let mut reply = v1::DescribeObjectsReply::default();
            reply.policies.extend(ids.iter().map(|id| (*id, v1::ObjectPolicy::default())));
            reply.deleted_namespaces.extend(ids);
            reply.overwriting.extend(ids);
            reply.folders.resize(folders, v1::ExpectedFolder::default());
            reply.encode_to_vec()
        };
        let reply = call(&["ours"], "/quarry.v1.Objects/DescribeObjects", body(&[]), policies(&[1, 2], 1)).await;
        assert_eq!(reply, Ok(policies(&[1], 0)));
    }
}
