//! The layer of a node's gRPC server that confines a client to the namespaces in its certificate. It passes the calls
//! of a client that may not read everything through [`Limited`], and all other calls straight to the service.

use super::{NamespaceNames, limited::Limited};
use crate::guard::Caller;
use bytes::Bytes;
use futures::future::{BoxFuture, Either};
use std::{
    error::Error,
    sync::Arc,
    task::{Context, Poll},
};
use tonic::{Status, body::Body};
use tower::{Layer, Service};

/// A layer that confines limited clients. It belongs inside [`crate::Guard`] and [`crate::Admission`].
#[derive(Clone)]
pub struct Scope {
    pub(super) names: Arc<dyn NamespaceNames>,
}

impl Scope {
    /// Creates the layer.
    #[must_use]
    pub fn new(names: Arc<dyn NamespaceNames>) -> Self {
        Self { names }
    }

    /// The checks for the caller of `request`, unless it may read everything.
    pub(crate) fn limited<B>(&self, request: &http::Request<B>) -> Option<Limited> {
        match request.extensions().get::<Caller>()? {
            Caller::Known(it) if !it.reads_everything() => {
                Some(Limited { identity: Arc::clone(it), scope: self.clone() })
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
        let client = match self.scope.limited(&request) {
            Some(client) if !request.uri().path().starts_with("/grpc.health.") => client,
            _ => return Either::Left(self.inner.call(request)),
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        identity::Identity,
        permissions::callers,
        scope::{access::access, unary::Unary},
    };
    use prost::Message as _;
    use quarry_proto::{calls::CALLS, refusal::Refusal, v1};
    use quarry_wire::{
        certificate::Role,
        ids::{ClusterUuid, NamespaceId},
    };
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
        let head = http::Request::builder().uri(path).extension(caller);
        let request = head.body(request).unwrap();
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
    async fn a_read_only_namespace_admits_exactly_the_calls_of_a_reader() {
        for it in CALLS.iter().filter(|it| access(it.path).is_some()) {
            let is_read = callers(it.path).unwrap().contains(&Role::Reader);
            for field in it.request {
                let send = |ids: &[u32]| {
                    let request: Vec<u8> = ids.iter().flat_map(|id| field.message_with(NamespaceId(*id))).collect();
                    call(&["ours", "theirs:reader"], it.path, body(&request), Vec::new())
                };
                assert!(send(&[1, 3]).await.is_ok(), "{}", it.path);
                for ids in [&[2][..], &[1, 2], &[2, 1]] {
                    let refusal = send(ids).await.err().map(|refusal| refusal.to_string());
                    assert_eq!(refusal.is_none(), is_read, "{}", it.path);
                    assert!(refusal.is_none_or(|it| it.contains("\"theirs\", which these credentials may only read")));
                }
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
