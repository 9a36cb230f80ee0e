//! The `Objects` service of the fake meta node. A data node asks it only for policies.

use crate::support::FakeMetaState;
use parking_lot::Mutex;
use quarry_proto::{
    fakes::{Objects, Reply},
    v1,
};
use std::sync::Arc;
use tonic::{Request, Response};

pub(crate) struct FakeObjects(pub(crate) Arc<Mutex<FakeMetaState>>);

impl Objects for FakeObjects {
    async fn describe_objects(&self, _: Request<v1::DescribeObjectsRequest>) -> Reply<v1::DescribeObjectsReply> {
        let mut state = self.0.lock();
        state.policy_fetches += 1;
        Ok(Response::new(v1::DescribeObjectsReply { policies: state.policies.clone(), ..Default::default() }))
    }
}
