//! The shards of the fake meta node in the offer dialogue. They keep every page until a test adds an order.

use crate::support::FakeMetaState;
use parking_lot::Mutex;
use quarry_proto::v1::{self, durability_server::Durability, report_pages_reply::Verdict};
use std::sync::Arc;
use tonic::{Request, Response, Status};

pub(crate) struct FakeShards(pub(crate) Arc<Mutex<FakeMetaState>>);

type Reply<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl Durability for FakeShards {
    async fn report_pages(&self, request: Request<v1::ReportPagesRequest>) -> Reply<v1::ReportPagesReply> {
        let (request, mut state) = (request.into_inner(), self.0.lock());
        state.orders.retain(|name| !request.forgotten.contains(name));
        let verdicts = vec![Verdict::Keep.into(); request.offered.len()];
        state.reports.push(request);
        Ok(Response::new(v1::ReportPagesReply { verdicts, orders: state.orders.clone(), ..Default::default() }))
    }
    async fn grant_with(&self, _: Request<v1::GrantWithRequest>) -> Reply<v1::GrantReply> {
        Err(Status::unimplemented("not supported by the fake"))
    }
    async fn locate(&self, _: Request<v1::LocateRequest>) -> Reply<v1::LocateReply> {
        Err(Status::unimplemented("not supported by the fake"))
    }
    async fn evacuate(&self, _: Request<v1::EvacuateRequest>) -> Reply<v1::EvacuateReply> {
        Err(Status::unimplemented("not supported by the fake"))
    }
    async fn list_orphans(&self, _: Request<v1::ListOrphansRequest>) -> Reply<v1::ListOrphansReply> {
        Err(Status::unimplemented("not supported by the fake"))
    }
    async fn decide_orphans(&self, _: Request<v1::DecideOrphansRequest>) -> Reply<v1::DecideOrphansReply> {
        Err(Status::unimplemented("not supported by the fake"))
    }
}
