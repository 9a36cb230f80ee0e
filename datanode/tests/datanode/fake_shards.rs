//! The shards of the fake meta node in the offer dialogue. They keep every page until a test adds an order.

use crate::support::FakeMetaState;
use parking_lot::Mutex;
use quarry_proto::{
    fakes::{Durability, Reply},
    v1::{self, report_pages_reply::Verdict},
};
use std::sync::Arc;
use tonic::{Request, Response};

pub(crate) struct FakeShards(pub(crate) Arc<Mutex<FakeMetaState>>);

impl Durability for FakeShards {
    async fn report_pages(&self, request: Request<v1::ReportPagesRequest>) -> Reply<v1::ReportPagesReply> {
        let (request, mut state) = (request.into_inner(), self.0.lock());
        state.orders.retain(|name| !request.forgotten.contains(name));
        let verdicts = vec![Verdict::Keep.into(); request.offered.len()];
        state.reports.push(request);
        Ok(Response::new(v1::ReportPagesReply { verdicts, orders: state.orders.clone(), ..Default::default() }))
    }
}
