//! Shares the space in the journals among puts. `ObjectWriter` reserves a known length here and reports its progress. A
//! put that the directory tells to give way is aborted, which frees its space for the others.
//!
//! The directory leader decides.

use super::page_writer::PageWriter;
use crate::{
    error::{CallError, PutError, untrusted},
    limits::TimeLimit,
    objects::error::{ObjectError, is_transient},
    session::control::DIRECTORY,
};
use quarry_proto::{
    rpc,
    v1::{self, reserve_room_reply::Outcome, reserve_room_request::Phase},
};
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

/// Interval of a running put's reports. A shorter put sends none.
const REPORT_PERIOD: Duration = Duration::from_secs(1);
/// A put that only waits for its turn repeats its report this often. The directory forgets it after 7 s of silence.
const REPEAT_PERIOD: Duration = Duration::from_secs(3);

/// Waits until the put may store `length` bytes. The timeout starts anew while the puts and uploads ahead advance.
pub(crate) async fn reserve(pages: &PageWriter, length: u64, limit: TimeLimit) -> Result<(), ObjectError> {
    let began = Instant::now();
    let mut deadline = limit.step();
    let mut last = None;
    loop {
        let wait = match send(pages, Some(length), Phase::Waiting, deadline).await {
            Ok(Outcome::Proceed(_)) => return Ok(()),
            Ok(Outcome::Wait(wait)) => wait,
            Ok(Outcome::GiveWay(resource)) => return Err(no_space(resource)),
            // At the deadline, report the previous reply: it names the cause, and the timeout does not.
            Err(error) if is_transient(&error) => return Err(last.unwrap_or_else(|| error.into())),
            Err(error) => return Err(error.into()),
        };
        if wait.advancing {
            deadline = limit.step();
        }
        let error = no_space(wait.resource);
        if !pages.session.pause(began, deadline).await {
            return Err(error);
        }
        last = Some(error);
    }
}

/// Reports the put's progress until it must give way, and then ends it. `reserved` is its reserved length, if any.
///
/// A put that is only slow must not add to the load. It is stalled only while the client waits for space, and it
/// reports nothing while it neither holds nor lacks room.
pub(crate) async fn report(pages: Arc<PageWriter>, reserved: Option<u64>) {
    let session = &pages.session;
    let client = &session.shards.session;
    let deadline = || Instant::now() + client.options.attempt_timeout;
    let mut accepted: Option<(u64, Instant)> = None;
    let resource = loop {
        let stored_bytes = pages.stored_bytes();
        let was_busy = pages.is_busy();
        if pages.halt.guard(sleep(REPORT_PERIOD)).await.is_err() {
            return;
        }
        let lacks_space = client.counters.has_waited_for_space(REPORT_PERIOD + client.options.attempt_timeout);
        let is_stalled = lacks_space && was_busy && pages.stored_bytes() == stored_bytes;
        if !is_stalled && reserved.is_none() && pages.stored_bytes() == 0 {
            continue;
        }
        if !is_stalled
            && accepted.is_some_and(|(bytes, at)| bytes == pages.stored_bytes() && at.elapsed() < REPEAT_PERIOD)
        {
            continue;
        }

        accepted = None;
        let sent = (pages.stored_bytes(), Instant::now());
        match send(&pages, reserved, if is_stalled { Phase::Stalled } else { Phase::Writing }, deadline()).await {
            Ok(Outcome::GiveWay(resource)) => break resource,
            Ok(Outcome::Wait(wait)) if wait.advancing => pages.extend_deadlines(),
            Ok(Outcome::Proceed(_)) => accepted = Some(sent),
            Ok(Outcome::Wait(_)) => {}
            Err(error) => tracing::debug!(key = %session.key, %error, "progress not reported"),
        }
    };
    pages.halt.fail(no_space(resource));
    // The application may not call its writer for a long time.
    if let Err(error) = session.abort(deadline()).await {
        tracing::debug!(key = %session.key, %error, "session not aborted");
    }
}

async fn send(
    pages: &PageWriter,
    reserved: Option<u64>,
    phase: Phase,
    deadline: Instant,
) -> Result<Outcome, CallError> {
    let shards = &pages.session.shards;
    let key = &pages.session.key;
    let session = Some(pages.session.message(shards.shard_of(key)));
    let length = reserved.unwrap_or(0);
    let request = v1::ReserveRoomRequest { session, length, stored_bytes: pages.stored_bytes(), phase: phase.into() };
    let reply = Box::pin(shards.control().call_leader(DIRECTORY, rpc::reserve_room(&request), deadline)).await?;
    reply.outcome.ok_or_else(|| untrusted("the reply has no outcome"))
}

fn no_space(resource: String) -> ObjectError {
    PutError::NoSpace { resource, retry_after: Some(REPORT_PERIOD) }.into()
}
