//! Authorization: checks the caller's roles against the permission table on every call.

use crate::{identity::Identity, permissions::callers, stream::Connection};
use http::Extensions;
use quarry_proto::{refusal::Refusal, v1};
use quarry_wire::{
    certificate::Role,
    ids::{NodeId, WriterId},
};
use std::{
    future::{Ready, ready},
    net::IpAddr,
    sync::Arc,
    task::{Context, Poll},
};
use tonic::{Status, transport::server::TcpConnectInfo};
use tower::{Layer, Service};

/// The identity of a caller. [`Guard`] adds it to the extensions of every request that it allows.
#[derive(Clone, Debug, Default)]
pub enum Caller {
    /// Not authenticated, because the server runs without TLS.
    #[default]
    Unchecked,
    /// Authenticated by a certificate.
    Known(Arc<Identity>),
}

impl Caller {
    /// Reads the caller from request extensions.
    #[must_use]
    pub fn of(extensions: &Extensions) -> Self {
        extensions.get::<Self>().cloned().unwrap_or_default()
    }

    /// The caller's node id, if it is authenticated as a node with `role`.
    #[must_use]
    pub fn node_as(&self, role: Role) -> Option<NodeId> {
        match self {
            Self::Known(identity) => identity.node_as(role),
            Self::Unchecked => None,
        }
    }

    /// Whether the caller [may have read keys](Identity::reads_everything). Always true without TLS.
    #[must_use]
    pub fn reads_everything(&self) -> bool {
        match self {
            Self::Known(identity) => identity.reads_everything(),
            Self::Unchecked => true,
        }
    }

    /// Checks that the caller has a role that may call `path`. Always passes without TLS.
    pub(crate) fn may_call(&self, path: &str) -> Result<(), Status> {
        let Self::Known(peer) = self else { return Ok(()) };
        let roles = allowed_roles(path)?;
        if roles.iter().any(|role| peer.is(*role)) { Ok(()) } else { Err(forbidden(path, peer, names(roles)).into()) }
    }

    /// Checks that the caller is `node`. Always passes without TLS.
    ///
    /// # Errors
    /// [`Refusal::Forbidden`].
    pub fn is_node(&self, role: Role, node: NodeId, method: &str) -> Result<(), Refusal> {
        match self {
            Self::Known(identity) if identity.node_as(role) != Some(node) => {
                Err(forbidden(method, identity, vec![format!("the {role} {node} itself")]))
            }
            Self::Known(_) | Self::Unchecked => Ok(()),
        }
    }

    /// Checks that the caller is an administrator. Always passes without TLS.
    ///
    /// # Errors
    /// [`Refusal::Forbidden`].
    pub fn is_admin(&self, method: &str) -> Result<(), Refusal> {
        match self {
            Self::Known(identity) if !identity.is(Role::Admin) => {
                Err(forbidden(method, identity, vec![Role::Admin.to_string()]))
            }
            Self::Known(_) | Self::Unchecked => Ok(()),
        }
    }

    /// Checks that the caller owns `writer`. Always passes without TLS.
    ///
    /// # Errors
    /// [`Refusal::Forbidden`].
    pub fn is_writer(&self, writer: WriterId, method: &str) -> Result<(), Refusal> {
        match self {
            Self::Known(identity) if !identity.owns(writer) => {
                Err(forbidden(method, identity, vec![format!("the client that writer {writer} belongs to")]))
            }
            Self::Known(_) | Self::Unchecked => Ok(()),
        }
    }
}

/// The address from which the caller of `request` connects.
pub fn remote_host<T>(request: &tonic::Request<T>) -> Option<IpAddr> {
    request.remote_addr().map(|address| address.ip().to_canonical())
}

fn allowed_roles(path: &str) -> Result<&'static [Role], Status> {
    callers(path).ok_or_else(|| Status::unimplemented(format!("unknown method {path}")))
}

fn names(roles: &[Role]) -> Vec<String> {
    roles.iter().map(ToString::to_string).collect()
}

pub(crate) fn forbidden(method: &str, found: &Identity, expected: Vec<String>) -> Refusal {
    Refusal::Forbidden(v1::Forbidden { method: method.to_owned(), found: found.to_string(), expected })
}

/// A layer that authorizes calls to all services of a server.
#[derive(Clone, Copy, Debug)]
pub struct Guard {
    pub(crate) mutual: bool,
}

impl<S> Layer<S> for Guard {
    type Service = Guarded<S>;
    fn layer(&self, inner: S) -> Guarded<S> {
        Guarded { inner, mutual: self.mutual }
    }
}

/// A service wrapped by [`Guard`].
#[derive(Clone, Debug)]
pub struct Guarded<S> {
    inner: S,
    mutual: bool,
}

impl<S, In, Out> Service<http::Request<In>> for Guarded<S>
where
    S: Service<http::Request<In>, Response = http::Response<Out>>,
    Out: Default,
{
    type Response = http::Response<Out>;
    type Error = S::Error;
    type Future = futures::future::Either<S::Future, Ready<Result<Self::Response, S::Error>>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut request: http::Request<In>) -> Self::Future {
        match self.admit(&request) {
            Ok(caller) => {
                request.extensions_mut().insert(caller);
                if let Some(socket) = socket(request.extensions()) {
                    request.extensions_mut().insert(socket);
                }
                futures::future::Either::Left(self.inner.call(request))
            }
            Err(status) => futures::future::Either::Right(ready(Ok(status.into_http()))),
        }
    }
}

fn socket(extensions: &Extensions) -> Option<TcpConnectInfo> {
    extensions.get::<Connection<TcpConnectInfo>>().map(|it| it.socket.clone())
}

impl<S> Guarded<S> {
    fn admit<In>(&self, request: &http::Request<In>) -> Result<Caller, Status> {
        let connection = request.extensions().get::<Connection<TcpConnectInfo>>();
        // A connection over the listener's limit stays open briefly, only so that its calls get this refusal.
        if let Some(refusal) = connection.and_then(|it| it.state.as_ref()?.refusal.clone()) {
            return Err(refusal.into());
        }
        if !self.mutual {
            return Ok(Caller::Unchecked);
        }
        let path = request.uri().path();
        let Some(peer) = connection.and_then(|it| it.peer.clone()) else {
            let expected = names(allowed_roles(path)?);
            let found = "unauthenticated: the connection has no certificate".to_owned();
            return Err(Refusal::Forbidden(v1::Forbidden { method: path.to_owned(), found, expected }).into());
        };
        let caller = Caller::Known(peer);
        caller.may_call(path)?;
        Ok(caller)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_wire::ids::ClusterUuid;
    use tower::{ServiceExt as _, service_fn};

    const CLUSTER: ClusterUuid = ClusterUuid([3; 16]);

    async fn call(mutual: bool, path: &str, peer: Option<Identity>) -> Result<Caller, Status> {
        let server = service_fn(|request: http::Request<()>| async move {
            let caller = request.extensions().get::<Caller>().cloned();
            Ok::<_, std::convert::Infallible>(http::Response::new(caller))
        });
        let mut request = http::Request::builder().uri(path).body(()).unwrap();
        let socket = TcpConnectInfo { local_addr: None, remote_addr: None };
        request.extensions_mut().insert(Connection { peer: peer.map(Arc::new), socket, state: None });
        let response = Guard { mutual }.layer(server).oneshot(request).await.unwrap();
        match Status::from_header_map(response.headers()) {
            Some(status) => Err(status),
            None => Ok(response.into_body().expect("the guard sets the caller")),
        }
    }

    fn client(role: Role) -> Identity {
        Identity::client(CLUSTER, &[role], "x").unwrap()
    }

    #[tokio::test]
    async fn a_call_needs_an_allowed_role_and_the_refusal_names_it() {
        let grant = "/quarry.v1.Durability/GrantWith";
        assert!(matches!(call(true, grant, Some(client(Role::Writer))).await, Ok(Caller::Known(_))));
        for other in [Some(client(Role::Reader)), Some(client(Role::Admin)), None] {
            let status = call(true, grant, other.clone()).await.unwrap_err();
            let Some(Refusal::Forbidden(it)) = Refusal::from_status(&status) else { panic!("{status:?}") };
            assert_eq!((it.method.as_str(), it.expected), (grant, vec!["writer".to_owned()]));
            assert!(other.is_none_or(|other| it.found == other.to_string()), "{}", it.found);
        }
        let both = Identity::client(CLUSTER, &[Role::Reader, Role::Writer], "x").unwrap();
        assert!(call(true, grant, Some(both)).await.is_ok());
    }

    #[tokio::test]
    async fn unlisted_methods_are_denied_unless_tls_is_off() {
        let unlisted = "/quarry.v1.Control/Frobnicate";
        let status = call(true, unlisted, Some(client(Role::Admin))).await.unwrap_err();
        assert_eq!(status.code(), tonic::Code::Unimplemented);
        assert!(matches!(call(false, unlisted, None).await, Ok(Caller::Unchecked)));
    }

    #[test]
    fn a_caller_cannot_act_as_another_node_or_writer() {
        let known = |identity| Caller::Known(Arc::new(identity));
        let node = known(Identity::node(CLUSTER, Role::DataNode, NodeId(101)).unwrap());
        assert!(node.is_node(Role::DataNode, NodeId(101), "Heartbeat").is_ok());
        assert!(matches!(node.is_node(Role::DataNode, NodeId(102), "Heartbeat"), Err(Refusal::Forbidden(_))));
        assert!(node.is_node(Role::Meta, NodeId(101), "Link").is_err(), "an id in another role is another node");
        let writer = client(Role::Writer);
        let own = WriterId::owned_by([1; 8], writer.owner_hash());
        assert!(known(writer.clone()).is_writer(own, "Arm").is_ok());
        assert!(known(writer).is_writer(WriterId::anonymous([1; 8]), "Arm").is_err());
        assert!(Caller::Unchecked.is_writer(WriterId::anonymous([1; 8]), "Arm").is_ok());
    }
}
