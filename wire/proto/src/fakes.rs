//! The services as traits for test doubles. A fake implements the calls that its test needs, and all other calls reply
//! `Unimplemented`. A new call therefore changes no fake.
//!
//! Each trait has the name of its service, and a type that implements it also implements that service. Production code
//! implements the traits of [`v1`] directly, so it does not compile while it lacks a call.

use crate::v1;
use std::future::ready;
use tonic::{Request, Response, Status};

/// The result of a call.
pub type Reply<T> = Result<Response<T>, Status>;

/// The reply of a streaming call.
pub type Stream<T> = tonic::codegen::BoxStream<T>;

/// Defines the trait of one service. A streaming call also names its associated type in the service's trait.
macro_rules! fake {
    ($module:ident::$service:ident; $($call:ident($request:ty) -> $reply:ty $(, $stream:ident)?;)*) => {
        #[doc = concat!("A fake of the `", stringify!($service), "` service.")]
        pub trait $service: Send + Sync + 'static {
            $(fn $call(&self, _: Request<$request>) -> impl Future<Output = Reply<$reply>> + Send {
                ready(Err(Status::unimplemented(concat!("the fake does not implement ", stringify!($call)))))
            })*
        }

        #[tonic::async_trait]
        impl<T: $service> v1::$module::$service for T {
            $(
                $(type $stream = $reply;)?

                async fn $call(&self, request: Request<$request>) -> Reply<$reply> {
                    <T as $service>::$call(self, request).await
                }
            )*
        }
    };
}

include!(concat!(env!("OUT_DIR"), "/fakes.rs"));

#[cfg(test)]
mod tests {
    use super::*;
    use tonic::Code;

    struct OnlySeals;

    impl Control for OnlySeals {
        async fn seal(&self, _: Request<v1::SealRequest>) -> Reply<v1::SealReply> {
            Ok(Response::new(v1::SealReply { applied_ms: 7 }))
        }
    }

    #[tokio::test]
    async fn a_fake_serves_its_own_calls_and_replies_unimplemented_to_the_others() {
        let service: &dyn v1::control_server::Control = &OnlySeals;
        let sealed = service.seal(Request::new(v1::SealRequest::default())).await;
        assert_eq!(sealed.unwrap().into_inner().applied_ms, 7);
        let granted = service.grant(Request::new(v1::GrantRequest::default())).await;
        assert_eq!(granted.unwrap_err().code(), Code::Unimplemented);
    }
}
