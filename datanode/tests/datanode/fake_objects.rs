//! The `Objects` service of the fake meta node. A data node asks it only for policies.

use crate::support::FakeMetaState;
use parking_lot::Mutex;
use quarry_proto::v1::{self, objects_server::Objects};
use std::sync::Arc;
use tonic::{Request, Response, Status};

pub(crate) struct FakeObjects(pub(crate) Arc<Mutex<FakeMetaState>>);

type Reply<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl Objects for FakeObjects {
    async fn describe_objects(&self, _: Request<v1::DescribeObjectsRequest>) -> Reply<v1::DescribeObjectsReply> {
        let mut state = self.0.lock();
        state.policy_fetches += 1;
        Ok(Response::new(v1::DescribeObjectsReply { policies: state.policies.clone() }))
    }
    async fn create_object_namespace(
        &self,
        _: Request<v1::CreateObjectNamespaceRequest>,
    ) -> Reply<v1::CreateNamespaceReply> {
        Err(Status::unimplemented("not supported by the fake"))
    }
    async fn open_object(&self, _: Request<v1::OpenObjectRequest>) -> Reply<v1::OpenObjectReply> {
        Err(Status::unimplemented("not supported by the fake"))
    }
    async fn grant_pages(&self, _: Request<v1::GrantWithRequest>) -> Reply<v1::GrantReply> {
        Err(Status::unimplemented("not supported by the fake"))
    }
    async fn renew_object(&self, _: Request<v1::ObjectSession>) -> Reply<v1::RenewObjectReply> {
        Err(Status::unimplemented("not supported by the fake"))
    }
    async fn abort_object(&self, _: Request<v1::ObjectSession>) -> Reply<v1::AbortObjectReply> {
        Err(Status::unimplemented("not supported by the fake"))
    }
    async fn publish_object(&self, _: Request<v1::PublishObjectRequest>) -> Reply<v1::PublishObjectReply> {
        Err(Status::unimplemented("not supported by the fake"))
    }
    async fn stat_objects(&self, _: Request<v1::ObjectKeys>) -> Reply<v1::StatObjectsReply> {
        Err(Status::unimplemented("not supported by the fake"))
    }
    async fn list_objects(&self, _: Request<v1::ListRequest>) -> Reply<v1::ListObjectsReply> {
        Err(Status::unimplemented("not supported by the fake"))
    }
    async fn persist_objects(&self, _: Request<v1::ObjectKeys>) -> Reply<v1::StatObjectsReply> {
        Err(Status::unimplemented("not supported by the fake"))
    }
    async fn delete_objects(&self, _: Request<v1::DeleteObjectsRequest>) -> Reply<v1::DeleteObjectsReply> {
        Err(Status::unimplemented("not supported by the fake"))
    }
    async fn objects_status(&self, _: Request<v1::ObjectsStatusRequest>) -> Reply<v1::ObjectsStatusReply> {
        Err(Status::unimplemented("not supported by the fake"))
    }
}
