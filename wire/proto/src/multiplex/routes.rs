//! The calls that travel on a multiplexed stream, and their way to the services.

use super::decode;
use crate::v1;
use bytes::Bytes;
use prost::Message as _;
use std::sync::Arc;
use tonic::{Request, Status};

/// Passes the table of multiplexed calls to the macro `$then`. A new row changes both the client and the server.
///
/// `true` marks a call that usually finishes without waiting, so that the server tries it without a task.
#[macro_export]
macro_rules! multiplexed_calls {
    ($then:ident) => {
        $then! {
            control: control_server::Control, control_client::ControlClient {
                Resolve resolve(ResolveRequest) -> ResolveReply, true;
                Publish publish(PublishRequest) -> PublishReply, false;
                Pin pin(PinRequest) -> PinReply, false;
                RenewPin renew_pin(RenewPinRequest) -> RenewPinReply, false;
                ReleasePin release_pin(ReleasePinRequest) -> ReleasePinReply, false;
                Lookup lookup(LookupRequest) -> LookupReply, true;
                KeepPins keep_pins(KeepPinsRequest) -> KeepPinsReply, false;
                Exists exists(ExistsRequest) -> ExistsReply, false;
                Delete delete(DeleteRequest) -> DeleteReply, false;
                Grant grant(GrantRequest) -> GrantReply, false;
                Seal seal(SealRequest) -> SealReply, false;
            }
            data_node: data_node_server::DataNode, data_node_client::DataNodeClient {
                Commit commit(CommitRequest) -> CommitReply, false;
                Confirm confirm(ConfirmRequest) -> ConfirmReply, true;
                Arm arm(ArmRequest) -> ArmReply, false;
                Close close(CloseRequest) -> CloseReply, false;
            }
            durability: durability_server::Durability, durability_client::DurabilityClient {
                GrantWith grant_with(GrantWithRequest) -> GrantReply, false;
                Locate locate(LocateRequest) -> LocateReply, false;
            }
            objects: objects_server::Objects, objects_client::ObjectsClient {
                OpenObject open_object(OpenObjectRequest) -> OpenObjectReply, false;
                OpenObjects open_objects(OpenObjectsRequest) -> OpenObjectsReply, false;
                GrantPages grant_pages(GrantWithRequest) -> GrantReply, false;
                PublishObject publish_object(PublishObjectRequest) -> PublishObjectReply, false;
                PublishObjects publish_objects(PublishObjectsRequest) -> PublishObjectsReply, false;
                StatObjects stat_objects(ObjectKeys) -> StatObjectsReply, false;
            }
        }
    };
}

/// One multiplexed call.
#[derive(Debug)]
pub struct Route {
    /// `/package.Service/Method`.
    pub path: &'static str,
    /// Whether the call usually finishes without waiting.
    pub is_immediate: bool,
}

impl Route {
    /// The route of the call at `path`, if it is multiplexed.
    #[must_use]
    pub fn at(path: &str) -> Option<&'static Self> {
        ROUTES.iter().find(|route| route.path == path)
    }
}

/// Runs the calls of a stream, once they are checked and admitted.
#[tonic::async_trait]
pub trait Dispatch: Send + Sync {
    /// Runs the call at `path`, and returns its encoded reply.
    async fn dispatch(&self, path: &'static str, request: Request<Bytes>) -> Result<Bytes, Status>;
}

macro_rules! services {
    ($($field:ident: $module:ident::$service:ident, $client_module:ident::$client:ident {
        $($name:ident $method:ident($request:ident) -> $reply:ident, $is_immediate:literal;)*
    })*) => {
        const ROUTES: &[Route] = &[$($(Route {
            path: concat!("/quarry.v1.", stringify!($service), "/", stringify!($name)),
            is_immediate: $is_immediate,
        },)*)*];

        /// The services of one node. The calls of an absent one reply `Unimplemented`.
        #[derive(Default)]
        pub struct Services {
            $(
                #[doc = concat!("The `", stringify!($service), "` service.")]
                pub $field: Option<Arc<dyn v1::$module::$service>>,
            )*
        }

        #[tonic::async_trait]
        impl Dispatch for Services {
            async fn dispatch(&self, path: &'static str, request: Request<Bytes>) -> Result<Bytes, Status> {
                let (metadata, extensions, body) = request.into_parts();
                $(if let Some(service) = &self.$field {
                    $(if path == concat!("/quarry.v1.", stringify!($service), "/", stringify!($name)) {
                        let reply = service.$method(Request::from_parts(metadata, extensions, decode(body)?));
                        return Ok(reply.await?.get_ref().encode_to_vec().into());
                    })*
                })*
                Err(Status::unimplemented(format!("unknown method {path}")))
            }
        }
    };
}
multiplexed_calls!(services);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::calls::Call;

    #[test]
    fn every_route_is_a_unary_call() {
        for route in ROUTES {
            assert!(Call::at(route.path).is_some_and(|call| !call.is_streamed), "{route:?}");
        }
    }
}
