//! Answers the calls about heads.

use super::{
    readers::{ReaderId, Readers},
    table::ReaderTable,
};
use crate::{
    calls::{gate::Gate, refusals, refusals::unexpected_outcome},
    groups::Groups,
    service::validate::check_namespace,
};
use quarry_meta_state::{
    Directory, StateVersion,
    directory::{DirectoryCommand, DirectoryOutcome, HeadRefusal, HeadSwap},
};
use quarry_proto::{cause::Cause, convert, refusal::Refusal, services::Heads, v1};
use quarry_trust::Caller;
use quarry_wire::{
    ids::NamespaceId,
    limits::{
        HEAD_BYTES_MAX, HEAD_NAME_BYTES_MAX, HEADS_PER_NAMESPACE_MAX, READER_ERROR_BYTES_MAX,
        READERS_PER_NAMESPACE_MAX, SERVER_NAME_BYTES_MAX,
    },
};
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;
use tonic::{Request, Response, Status};

/// The longest wait of a watch. A node that stops waits for its calls.
const WAIT_MAX: Duration = Duration::from_secs(2);

/// The gRPC service for heads.
pub(crate) struct HeadsService {
    gate: Arc<Gate>,
    groups: Arc<Groups>,
    readers: Arc<ReaderTable>,
}

impl HeadsService {
    pub(crate) const fn new(gate: Arc<Gate>, groups: Arc<Groups>, readers: Arc<ReaderTable>) -> Self {
        Self { gate, groups, readers }
    }

    async fn swap(&self, request: v1::SwapHeadRequest, deadline: Instant) -> Result<v1::Head, Refusal> {
        let v1::SwapHeadRequest { name, expected, content, write_format, .. } = request;
        let namespace = NamespaceId(request.namespace);
        check_length("name", &name, HEAD_NAME_BYTES_MAX)?;
        check_length("content", &content, HEAD_BYTES_MAX)?;
        // A table that begins before the swap knows all readers of the version that the swap begins.
        self.with_readers(|_| ())?;

        let swap = HeadSwap { namespace, name: name.clone(), expected, content: content.into() };
        let command = if write_format == 0 {
            DirectoryCommand::SwapHead(swap)
        } else {
            self.require_write_formats(namespace, deadline).await?;
            DirectoryCommand::SwapHeadInFormat { swap, write_format }
        };
        match self.groups.directory.propose(command, deadline).await?.outcome {
            DirectoryOutcome::Head(Err(HeadRefusal::OldClient)) => Err(Refusal::malformed(
                &format!("a client that changes the model {name:?}"),
                "as new as the one that last published it (release 0.6.0 or later)",
                "an older one, which would delete versions that must stay: update this client",
            )),
            DirectoryOutcome::Head(Err(HeadRefusal::TooMany)) => {
                Err(refusals::too_large("models in a namespace", HEADS_PER_NAMESPACE_MAX, HEADS_PER_NAMESPACE_MAX + 1))
            }
            DirectoryOutcome::Head(_) => self.groups.directory.read(|directory| head(directory, namespace, name)),
            other => Err(unexpected_outcome(&other)),
        }
    }

    async fn watch(
        &self,
        request: v1::WatchHeadRequest,
        caller: Caller,
        deadline: Instant,
    ) -> Result<v1::Head, Refusal> {
        let v1::WatchHeadRequest { name, known, number, reader, .. } = request;
        let namespace = NamespaceId(request.namespace);
        let owner = convert::writer_id(&request.owner)?;
        caller.is_writer(owner, "WatchHead")?;
        check_length("name", &name, HEAD_NAME_BYTES_MAX)?;
        self.confirm(namespace, deadline).await?;

        // The reader is recorded before the head is read. A collector thus sees the hold, or the reader the retirement.
        let id = ReaderId { head: name.clone(), owner, number };
        match reader {
            _ if number == 0 => {}
            Some(reader) => self.record(namespace, id, reader)?,
            None => self.with_readers(|readers| readers.remove(namespace, &id))?,
        }
        let until = deadline.min(Instant::now() + WAIT_MAX.min(Duration::from_millis(request.wait_ms.into())));
        let has_changed = |state: &Directory| state.head(namespace, &name).map_or(0, |it| it.revision) != known;
        self.groups.directory.wait_for(until, has_changed).await;
        self.groups.directory.read(|directory| head(directory, namespace, name))
    }

    fn record(&self, namespace: NamespaceId, id: ReaderId, reader: v1::HeadReader) -> Result<(), Refusal> {
        check_length("server", &reader.server, SERVER_NAME_BYTES_MAX)?;
        check_length("follows", &reader.follows, READER_ERROR_BYTES_MAX)?;
        check_length("error", &reader.error, READER_ERROR_BYTES_MAX - reader.follows.len())?;
        if self.with_readers(|readers| readers.record(Instant::now(), namespace, id, reader))? {
            return Ok(());
        }
        let limit = READERS_PER_NAMESPACE_MAX;
        Err(refusals::too_large("readers of weights in a namespace", limit, limit + 1))
    }

    async fn heads(&self, namespace: NamespaceId, deadline: Instant) -> Result<v1::ListHeadsReply, Refusal> {
        self.confirm(namespace, deadline).await?;
        let heads = self.groups.directory.read(|directory| {
            let heads = directory.heads(namespace);
            heads
                .map(|(name, it)| v1::Head {
                    name: name.clone(),
                    revision: it.revision,
                    write_format: it.write_format,
                    ..Default::default()
                })
                .collect()
        });
        Ok(v1::ListHeadsReply { heads })
    }

    async fn readers(
        &self,
        request: v1::ListReadersRequest,
        deadline: Instant,
    ) -> Result<v1::ListReadersReply, Refusal> {
        let namespace = NamespaceId(request.namespace);
        self.confirm(namespace, deadline).await?;
        let listed = self.with_readers(|readers| readers.list(Instant::now(), namespace, &request.name))?;
        Ok(v1::ListReadersReply { has_write_formats: self.has_write_formats(), ..listed })
    }

    fn has_write_formats(&self) -> bool {
        self.groups.directory.read(|directory| directory.has_entered(StateVersion::V14))
    }

    async fn require_write_formats(&self, namespace: NamespaceId, deadline: Instant) -> Result<(), Refusal> {
        if !self.has_write_formats() {
            // A new leader may not have applied the upgrade yet.
            self.confirm(namespace, deadline).await?;
        }
        if self.has_write_formats() { Ok(()) } else { Err(Cause::StateVersion.refusal(14, 13)) }
    }

    /// Makes the following reads linearizable.
    async fn confirm(&self, namespace: NamespaceId, deadline: Instant) -> Result<(), Refusal> {
        self.groups.directory.read_linearized(deadline, |directory, _| check_namespace(directory, namespace)).await?
    }

    fn with_readers<R>(&self, work: impl FnOnce(&mut Readers) -> R) -> Result<R, Refusal> {
        self.readers.with(&self.groups, work)
    }
}

fn head(directory: &Directory, namespace: NamespaceId, name: String) -> Result<v1::Head, Refusal> {
    check_namespace(directory, namespace)?;
    let (revision, content) =
        directory.head(namespace, &name).map(|it| (it.revision, it.content.clone())).unwrap_or_default();
    Ok(v1::Head { name, revision, content: content.into(), ..Default::default() })
}

fn check_length(field: &str, value: impl AsRef<[u8]>, limit: usize) -> Result<(), Refusal> {
    let length = value.as_ref().len();
    if length > limit { Err(refusals::too_large(field, limit, length)) } else { Ok(()) }
}

impl Heads for HeadsService {
    async fn swap_head(&self, request: Request<v1::SwapHeadRequest>) -> Result<Response<v1::Head>, Status> {
        let deadline = self.gate.deadline(&request);
        self.gate.call(self.swap(request.into_inner(), deadline)).await
    }

    async fn watch_head(&self, request: Request<v1::WatchHeadRequest>) -> Result<Response<v1::Head>, Status> {
        let deadline = self.gate.deadline(&request);
        let caller = Caller::of(request.extensions());
        self.gate.call(self.watch(request.into_inner(), caller, deadline)).await
    }

    async fn list_heads(&self, request: Request<v1::ListHeadsRequest>) -> Result<Response<v1::ListHeadsReply>, Status> {
        let deadline = self.gate.deadline(&request);
        self.gate.call(self.heads(NamespaceId(request.get_ref().namespace), deadline)).await
    }

    async fn list_readers(
        &self,
        request: Request<v1::ListReadersRequest>,
    ) -> Result<Response<v1::ListReadersReply>, Status> {
        let deadline = self.gate.deadline(&request);
        self.gate.call(self.readers(request.into_inner(), deadline)).await
    }
}
