//! Keeps the key of the staging area, which holds the pages of all namespaces, from clients that get no read keys.
//! Their pages are streamed.

use crate::{calls::refusals::not_ready, membership::sync::ClusterSync};
use futures::{StreamExt as _, stream::BoxStream};
use quarry_proto::v1;
use quarry_trust::Caller;
use std::sync::Arc;
use tonic::{Request, Status};

/// The check of one read of a page.
pub(crate) struct KeyCheck {
    cluster: Arc<ClusterSync>,
    caller: Caller,
}

impl KeyCheck {
    pub(crate) fn new<T>(cluster: &Arc<ClusterSync>, request: &Request<T>) -> Self {
        Self { cluster: Arc::clone(cluster), caller: Caller::of(request.extensions()) }
    }

    /// Makes the read ask for a stream, if its caller gets no key.
    pub(crate) fn restrict(&self, options: &mut Option<v1::ReadOptions>) {
        if let Some(options) = options {
            options.by_rdma &= !self.is_withheld();
        }
    }

    /// Fails the reply if it has a key after all, because the upgrade was finished while the read waited.
    pub(crate) fn guard<P: Send + 'static>(
        self,
        parts: BoxStream<'static, Result<P, Status>>,
        has_key: fn(&P) -> bool,
    ) -> BoxStream<'static, Result<P, Status>> {
        if self.caller.reads_everything() {
            return parts;
        }
        let check = move |part: Result<P, Status>| match part {
            Ok(part) if has_key(&part) && self.is_withheld() => Err(not_ready("read keys are withheld now", 0).into()),
            part => part,
        };
        parts.map(check).boxed()
    }

    fn is_withheld(&self) -> bool {
        self.cluster.view().withholds_keys_from(&self.caller)
    }
}
