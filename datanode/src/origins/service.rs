//! Routes the calls of the `Origins` service, and puts an origin's errors into their replies.

use super::{
    absent,
    config::{OriginConfig, TransferMemory},
    create_once::CreateOnceChecks,
    failure::respond,
    folders::Inspector,
    messages::change_reply,
    metrics,
    namespaces::Namespaces,
    read_through::{PageStream, ReadThrough, page_cache::PageCache},
    requests,
    upload::{part::PageSources, staging::Stager, throttle::Throttle},
};
use crate::{
    calls::deadlines::call_deadline,
    membership::sync::ClusterSync,
    staging::{Staging, restrict_to_stream},
};
use futures::{StreamExt as _, stream};
use quarry_origin::Settings;
use quarry_proto::{
    services::Origins,
    v1::{self, stage_part_reply::Outcome},
};
use quarry_trust::Caller;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};

type Reply<T> = Result<Response<T>, Status>;

/// The `Origins` service.
pub(crate) struct OriginService {
    namespaces: Arc<Namespaces>,
    inspector: Inspector,
    create_once: CreateOnceChecks,
    stager: Arc<Stager>,
    read_through: Arc<ReadThrough>,
}

impl OriginService {
    /// `stop` cancels the running parts.
    pub(crate) fn new(
        cluster: Arc<ClusterSync>,
        config: OriginConfig,
        sources: PageSources,
        throttle: Throttle,
        cache: Arc<PageCache>,
        staging: Arc<Staging>,
        stop: CancellationToken,
    ) -> Self {
        metrics::register();
        let reads = TransferMemory::of(config.reads);
        let uploads = TransferMemory::of(config.uploads);
        let settings = Arc::new(Settings::new(config.folder.clone()));
        Self {
            inspector: Inspector::new(Arc::clone(&settings)),
            create_once: CreateOnceChecks::default(),
            namespaces: Arc::new(Namespaces::new(cluster, config, settings)),
            stager: Arc::new(Stager::new(sources, throttle, uploads.node_bytes, stop)),
            read_through: Arc::new(ReadThrough::new(cache, staging, reads.node_bytes)),
        }
    }

    /// The task that keeps the namespaces' policies current, and removes the cached pages of deleted ones.
    pub(crate) fn follow_changes(&self) -> impl Future<Output = ()> + use<> {
        let namespaces = Arc::clone(&self.namespaces);
        let read_through = Arc::clone(&self.read_through);
        async move {
            loop {
                let present = namespaces.next_change().await;
                read_through.retain_pages(present);
            }
        }
    }
}

impl Origins for OriginService {
    async fn stat_origin(&self, request: Request<v1::StatOriginRequest>) -> Reply<v1::LookReply> {
        let deadline = call_deadline(request.metadata());
        let result = self.read_through.stat(&self.namespaces, request.into_inner(), deadline).await;
        respond(result, |failure| v1::LookReply { failure, ..Default::default() })
    }

    async fn read_origin(&self, request: Request<v1::ReadOriginRequest>) -> Reply<PageStream> {
        let deadline = call_deadline(request.metadata());
        let caller = Caller::of(request.extensions());
        let host = quarry_trust::remote_host(&request);
        let mut request = request.into_inner();
        restrict_to_stream(&mut request.options, &caller);
        let result = self.read_through.read(&self.namespaces, request, host, deadline).await;
        respond(result, |failure| stream::iter([Ok(v1::OriginPagePart { failure, ..Default::default() })]).boxed())
    }

    async fn list_origin(&self, request: Request<v1::ListOriginRequest>) -> Reply<v1::ListOriginReply> {
        let deadline = call_deadline(request.metadata());
        let result = requests::list(&self.namespaces, request.into_inner(), deadline).await;
        respond(result, |failure| v1::ListOriginReply { failure, ..Default::default() })
    }

    async fn check_origin(&self, request: Request<v1::CheckOriginRequest>) -> Reply<v1::CheckOriginReply> {
        let deadline = call_deadline(request.metadata());
        Ok(Response::new(requests::check(&self.namespaces, request.into_inner(), deadline).await?))
    }

    async fn inspect_folders(&self, request: Request<v1::InspectFoldersRequest>) -> Reply<v1::InspectFoldersReply> {
        let deadline = call_deadline(request.metadata());
        Ok(Response::new(self.inspector.inspect(request.into_inner(), deadline).await?))
    }

    async fn check_create_once(&self, request: Request<v1::CheckCreateOnceRequest>) -> Reply<v1::CheckCreateOnceReply> {
        let deadline = call_deadline(request.metadata());
        let result = self.create_once.check(&self.namespaces, request.into_inner(), deadline).await;
        respond(result, |failure| v1::CheckCreateOnceReply { failure, passed: false })
    }

    async fn look(&self, request: Request<v1::LookRequest>) -> Reply<v1::LookReply> {
        let deadline = call_deadline(request.metadata());
        let result = requests::head(&self.namespaces, request.into_inner(), deadline).await;
        respond(result, |failure| v1::LookReply { failure, ..Default::default() })
    }

    async fn find_absent(&self, request: Request<v1::FindAbsentRequest>) -> Reply<v1::FindAbsentReply> {
        let deadline = call_deadline(request.metadata());
        let result = absent::find(&self.namespaces, request.into_inner(), deadline).await;
        respond(result, |failure| v1::FindAbsentReply { failure, absent: Vec::new() })
    }

    async fn put_origin(&self, request: Request<v1::PutOriginRequest>) -> Reply<v1::PutOriginReply> {
        let deadline = call_deadline(request.metadata());
        let reply = self.stager.put_whole(&self.namespaces, request.into_inner(), deadline).await?;
        let change = Some(change_reply(reply.change));
        let etag = reply.etag.unwrap_or_default();
        Ok(Response::new(v1::PutOriginReply { change, etag }))
    }

    async fn begin_upload(&self, request: Request<v1::BeginUploadRequest>) -> Reply<v1::BeginUploadReply> {
        let deadline = call_deadline(request.metadata());
        let result = requests::begin(&self.namespaces, request.into_inner(), deadline).await;
        respond(result, |failure| v1::BeginUploadReply { failure, ..Default::default() })
    }

    async fn stage_part(&self, request: Request<v1::StagePartRequest>) -> Reply<v1::StagePartReply> {
        let deadline = call_deadline(request.metadata());
        let result = self.stager.stage_part(&self.namespaces, request.into_inner(), deadline).await;
        let result = result.map(|outcome| v1::StagePartReply { outcome: Some(outcome) });
        respond(result, |failure| v1::StagePartReply { outcome: failure.map(Outcome::Failure) })
    }

    async fn commit_upload(&self, request: Request<v1::CommitUploadRequest>) -> Reply<v1::ChangeReply> {
        let deadline = call_deadline(request.metadata());
        Ok(Response::new(change_reply(requests::commit(&self.namespaces, request.into_inner(), deadline).await?)))
    }

    async fn abort_upload(&self, request: Request<v1::AbortUploadRequest>) -> Reply<v1::AbortUploadReply> {
        let deadline = call_deadline(request.metadata());
        let result = requests::abort(&self.namespaces, request.into_inner(), deadline).await;
        respond(result, |failure| v1::AbortUploadReply { failure })
    }

    async fn delete_origin(&self, request: Request<v1::DeleteOriginRequest>) -> Reply<v1::ChangeReply> {
        let deadline = call_deadline(request.metadata());
        Ok(Response::new(change_reply(requests::delete(&self.namespaces, request.into_inner(), deadline).await?)))
    }
}
