//! Lists the methods that may travel on a *multiplexed stream*, one long-lived gRPC call that carries many small calls.
//! The client checks the list before it uses a stream, and the server passes each call to its service through it.

use super::decode;
use crate::v1;
use bytes::Bytes;
use prost::Message as _;
use std::sync::Arc;
use tonic::{Request, Status};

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
    ($($field:ident: $module:ident::$service:ident {
        $($name:ident $method:ident, $is_immediate:literal;)*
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

// The multiplexed calls. `true` marks one that usually finishes without waiting, so that the server tries it without a
// task.
services! {
    control: control_server::Control {
        Resolve resolve, true;
        Publish publish, false;
        Pin pin, false;
        LookupShards lookup_shards, true;
        KeepPins keep_pins, false;
        Exists exists, false;
        Delete delete, false;
        Seal seal, false;
    }
    data_node: data_node_server::DataNode {
        Commit commit, false;
        Confirm confirm, true;
        Arm arm, false;
        Close close, false;
        ReadFrames read_frames, true;
    }
    durability: durability_server::Durability {
        GrantWith grant_with, false;
        Locate locate, false;
    }
    objects: objects_server::Objects {
        OpenObject open_object, false;
        OpenObjects open_objects, false;
        GrantPages grant_pages, false;
        PublishObject publish_object, false;
        PublishObjects publish_objects, false;
        StatObjects stat_objects, false;
    }
}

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
