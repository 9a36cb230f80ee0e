//! The services as traits with native `async fn`. A type that implements one also implements tonic's trait.
//!
//! Tonic's traits need `async_trait`, whose lifetime bounds defeat the compiler's cache of `Send` proofs. A node that
//! implemented them directly would spend most of its type checking on repeating those proofs.

use crate::v1;
use tonic::{Request, Response, Status};

/// The result of a call.
pub type Reply<T> = Result<Response<T>, Status>;

/// The reply of a streaming call.
pub type Stream<T> = tonic::codegen::BoxStream<T>;

/// Defines the trait of one service. A streaming call also names its associated type in tonic's trait.
macro_rules! service {
    ($module:ident::$service:ident; $($call:ident($request:ty) -> $reply:ty $(, $stream:ident)?;)*) => {
        #[doc = concat!("The `", stringify!($service), "` service.")]
        pub trait $service: Send + Sync + 'static {
            $(fn $call(&self, request: Request<$request>) -> impl Future<Output = Reply<$reply>> + Send;)*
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

include!(concat!(env!("OUT_DIR"), "/services.rs"));
