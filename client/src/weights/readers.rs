//! Tells the directory's leader of a hold or a server, and renews that entry until it is dropped.

use super::{
    error::WeightsError,
    model::{Model, Seen},
};
use crate::session::{Session, control::DIRECTORY};
use quarry_head::VersionId;
use quarry_proto::{rpc, v1};
use quarry_wire::limits::{READER_ERROR_BYTES_MAX, READER_TTL, SERVER_NAME_BYTES_MAX};
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

const RENEWAL_PERIOD: Duration = Duration::from_secs(2);
/// The timeout of one renewal.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(4);
/// An entry that is not removed in this time expires.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(1);
// An entry outlasts a renewal that fails.
const _: () = assert!(2 * (RENEWAL_PERIOD.as_secs() + RENEWAL_TIMEOUT.as_secs()) < READER_TTL.as_secs());

/// An entry among the readers of a head. Dropping it removes the entry in the background.
#[derive(Debug)]
pub(super) struct Entry(watch::Sender<v1::HeadReader>);

impl Entry {
    /// Also returns the head as it was after the leader had recorded the entry.
    pub(super) async fn open(model: &Model, reader: v1::HeadReader) -> Result<(Self, Seen), WeightsError> {
        let session = &model.namespace.shared().session;
        let number = session.options.entropy.bits().max(1);
        let request = v1::WatchHeadRequest { number, reader: Some(reader.clone()), ..model.watch_request() };
        let head = session.control.call_leader(DIRECTORY, rpc::watch_head(&request), session.deadline()?).await?;
        let (sender, receiver) = watch::channel(reader);
        session.tasks.spawn(renew(Arc::clone(session), request, receiver));
        Ok((Self(sender), head.try_into()?))
    }
}

async fn renew(session: Arc<Session>, mut request: v1::WatchHeadRequest, mut reader: watch::Receiver<v1::HeadReader>) {
    let send = |request: &v1::WatchHeadRequest, timeout| {
        session.control.call_leader(DIRECTORY, rpc::watch_head(request), Instant::now() + timeout)
    };
    let until_dropped = async {
        loop {
            tokio::select! {
                changed = reader.changed() => if changed.is_err() { return },
                () = sleep(RENEWAL_PERIOD) => {}
            }
            request.reader = Some(reader.borrow_and_update().clone());
            if let Err(error) = send(&request, RENEWAL_TIMEOUT).await {
                tracing::debug!(model = request.name, %error, "reader of weights not renewed");
            }
        }
    };
    tokio::select! {
        () = until_dropped => {}
        () = session.closing() => {}
    }
    request.reader = None;
    drop(send(&request, REMOVAL_TIMEOUT).await);
}

/// Keeps a server in the list of [`Weights::servers`](super::Weights::servers), until it is dropped.
#[derive(Debug)]
pub struct Reporter(Entry);

impl Reporter {
    pub(super) async fn open(model: &Model, server: &str) -> Result<Self, WeightsError> {
        if server.is_empty() || server.len() > SERVER_NAME_BYTES_MAX {
            let why = format!("a server's name has 1 to {SERVER_NAME_BYTES_MAX} bytes, not {}", server.len());
            return Err(WeightsError::invalid(why));
        }
        let reader = v1::HeadReader { server: server.to_owned(), follows: model.follows_text(), ..Default::default() };
        let (entry, _) = Entry::open(model, reader).await?;
        Ok(Self(entry))
    }

    /// Reports in the background which version the server serves, and why it lacks a newer one. A long `error` is cut.
    pub fn set(&self, version: Option<VersionId>, error: &str) {
        self.report(version, error, 0);
    }

    /// Like [`set`](Self::set), if the server will never take the version `refused`. A
    /// [wait](super::Weights::wait_until_served) that needs this server then fails at once.
    pub fn refuse(&self, version: Option<VersionId>, refused: VersionId, error: &str) {
        self.report(version, error, refused.random);
    }

    fn report(&self, version: Option<VersionId>, error: &str, refused: u64) {
        self.0.0.send_modify(|reader| {
            (reader.step, reader.version) = version.map_or((0, 0), |id| (id.step, id.random));
            error[..error.floor_char_boundary(READER_ERROR_BYTES_MAX - reader.follows.len())]
                .clone_into(&mut reader.error);
            reader.refused = refused;
        });
    }
}
