//! Ends a daemon after a panic in its background work, so that its supervisor starts a complete one (*No lost task*).
//!
//! A panic ends only its own task or thread. A node would go on without its evictor or its heartbeats, and look healthy.
//! The panic hook sees every task and thread, including those of libraries, so none needs a watcher of its own.
//!
//! A panic within a call fails only that call. Otherwise one bad request could stop each node that its client tries.

use quarry_proto::call_id::CallId;
use quarry_tools_common::exit::Failure;
use std::{panic, sync::LazyLock};
use tokio::sync::watch;

/// The description of the first panic outside a call. Later ones are usually its consequences.
static FIRST: LazyLock<watch::Sender<Option<String>>> = LazyLock::new(|| watch::Sender::new(None));

/// Begins to record panics for [`in_background`]. The present hook goes on logging them.
pub fn watch() {
    let log = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        log(panic);
        if CallId::current().is_some() || quarry_gateway::is_serving_connection() {
            return;
        }

        let place = panic.location().map(|it| format!(" in {it}")).unwrap_or_default();
        let why = format!("a background task panicked{place}: {}", panic.payload_as_str().unwrap_or("no message"));
        FIRST.send_modify(|first| {
            first.get_or_insert(why);
        });
    }));
}

/// Waits until a task or thread has panicked outside a call, and describes that panic.
pub async fn in_background() -> String {
    let mut first = FIRST.subscribe();
    let found = first.wait_for(Option::is_some).await.expect("the sender is static");
    found.clone().expect("checked by wait_for")
}

/// Like [`in_background`], but returns the failure with which `daemon` exits.
pub async fn failure_of(daemon: &str) -> Failure {
    let why = in_background().await;
    Failure::error(format!("the {daemon} failed and must not go on: {why}"))
        .hint("start it again, and report this message with its log")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_first_panic_outside_a_call_is_fatal() {
        watch();
        assert!(tokio::spawn(CallId::new(1).scope(async { panic!("a handler") })).await.is_err());
        assert_eq!(*FIRST.borrow(), None);

        assert!(tokio::spawn(async { panic!("the evictor") }).await.is_err());
        assert!(tokio::spawn(async { panic!("a consequence") }).await.is_err());
        assert!(FIRST.borrow().is_some());
        let why = in_background().await;
        assert!(why.contains("panics.rs") && why.ends_with("the evictor"), "{why}");
    }
}
