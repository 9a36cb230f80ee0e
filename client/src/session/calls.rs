//! Call IDs. Each public call gets an ID that tags its log lines on the client and on every server.
//!
//! A spawned task inherits the call's [`Scope`]. Work that several calls share uses the ID of the first.

use crate::session::Session;
use quarry_proto::call_id::CallId;
use tokio::time::Instant;
use tracing::{Instrument as _, Span, error_span};

/// Runs the public call `name` under a new call ID.
pub(crate) async fn call<T>(session: &Session, name: &'static str, work: impl Future<Output = T>) -> T {
    let id = CallId::new(session.next_call_id());
    // The span has error level so that every enabled log line carries the ID.
    let span = error_span!("client", request = %id, call = name);
    let began = Instant::now();
    let logged = async {
        let result = work.await;
        tracing::debug!(elapsed = ?began.elapsed(), "done");
        result
    };
    id.scope(logged).instrument(span).await
}

/// The ID and tracing span of a call, for propagation to another task.
#[derive(Clone, Debug)]
pub(crate) struct Scope {
    id: Option<CallId>,
    span: Span,
}

impl Scope {
    /// The scope of the current task.
    pub(crate) fn current() -> Self {
        Self { id: CallId::current(), span: Span::current() }
    }

    pub(crate) const fn id(&self) -> Option<&CallId> {
        self.id.as_ref()
    }

    pub(crate) const fn span(&self) -> &Span {
        &self.span
    }

    /// Runs `work` in this scope.
    pub(crate) async fn run<T>(self, work: impl Future<Output = T>) -> T {
        let work = work.instrument(self.span);
        match self.id {
            Some(id) => id.scope(work).await,
            None => work.await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_spawned_task_inherits_the_call_id() {
        let id = CallId::new(5);
        let scope = id.clone().scope(async { Scope::current() }).await;
        let inside = tokio::spawn(scope.run(async { CallId::current() }));
        assert_eq!(inside.await.unwrap(), Some(id));
        let outside = tokio::spawn(Scope::current().run(async { CallId::current() }));
        assert_eq!(outside.await.unwrap(), None);
    }
}
