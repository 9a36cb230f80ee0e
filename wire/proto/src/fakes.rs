//! The services as traits for test doubles. A fake implements the calls that its test needs, and all other calls reply
//! `Unimplemented`. A new call therefore changes no fake.
//!
//! Each trait has the name of its service, and a type that implements it also implements that service. Production code
//! implements the traits of [`services`], so it does not compile while it lacks a call.

pub use crate::services::{Reply, Stream};

use crate::{services, v1};
use std::future::ready;
use tonic::{Request, Status};

/// Defines the trait of one service.
macro_rules! service {
    ($module:ident::$service:ident; $($call:ident($request:ty) -> $reply:ty $(, $stream:ident)?;)*) => {
        #[doc = concat!("A fake of the `", stringify!($service), "` service.")]
        pub trait $service: Send + Sync + 'static {
            $(fn $call(&self, _: Request<$request>) -> impl Future<Output = Reply<$reply>> + Send {
                ready(Err(Status::unimplemented(concat!("the fake does not implement ", stringify!($call)))))
            })*
        }

        impl<T: $service> services::$service for T {
            $(fn $call(&self, request: Request<$request>) -> impl Future<Output = Reply<$reply>> + Send {
                <T as $service>::$call(self, request)
            })*
        }
    };
}

include!(concat!(env!("OUT_DIR"), "/services.rs"));

#[cfg(test)]
mod tests {
    use super::*;
    use tonic::{Code, Response};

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
        let pinned = service.pin(Request::new(v1::PinRequest::default())).await;
        assert_eq!(pinned.unwrap_err().code(), Code::Unimplemented);
    }
}
