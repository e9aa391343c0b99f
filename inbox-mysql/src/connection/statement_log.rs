//! Keeps statements that contain payloads out of sqlx's statement log.
//!
//! sqlx logs the text of every statement: as a warning if the statement was slow, and otherwise at the `debug` level.
//! Only the pool's owner can turn that off. An enqueue [inlines its values](super::script::Protocol::Text), so it hides
//! its statements from `tracing`. If they would still reach a `log` logger, it [binds](super::contents) the contents.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::LazyLock;

use sqlx::ConnectOptions;
use sqlx::mysql::MySqlConnectOptions;
use tracing::level_filters::LevelFilter;
use tracing::{Dispatch, Event, Metadata, Subscriber, dispatcher, span};

/// Returns whether sqlx's events reach a `log` logger despite [`hidden`].
///
/// `tracing` sends events directly to that logger until the process has a subscriber, or always with its `log-always`
/// feature. Only the macro that its own events expand to can tell whether the application has enabled that feature.
pub(crate) fn bypasses_tracing() -> bool {
    // The pool's owner chooses the level of the statement log, so ask whether any level is enabled.
    tracing::if_log_enabled!(tracing::Level::ERROR, {
        log::log_enabled!(target: "sqlx::query", log::Level::Error)
    } else {
        false
    })
}

/// Turns the statement log off if it [bypasses `tracing`](bypasses_tracing). For the pools that the store opens.
pub(crate) fn off_if_bypassing(options: MySqlConnectOptions) -> MySqlConnectOptions {
    if bypasses_tracing() {
        options.disable_statement_logging()
    } else {
        options
    }
}

/// Runs `statements`, and discards the `tracing` events that they emit.
pub(crate) async fn hidden<F: Future>(statements: F) -> F::Output {
    // sqlx also logs a statement when its future is cancelled, so `WithSubscriber`, which covers only polls, is not
    // enough.
    struct Guard<F>(Option<Pin<Box<F>>>);

    impl<F> Drop for Guard<F> {
        fn drop(&mut self) {
            silently(|| self.0 = None);
        }
    }

    let mut guard = Guard(None);
    let statements = guard.0.insert(Box::pin(statements));
    poll_fn(|cx| silently(|| statements.as_mut().poll(cx))).await
}

fn silently<T>(work: impl FnOnce() -> T) -> T {
    static SILENT: LazyLock<Dispatch> = LazyLock::new(|| Dispatch::new(Silent));
    // Setting the process's first subscriber, even briefly, would permanently stop `tracing` from forwarding to `log`.
    if dispatcher::has_been_set() {
        dispatcher::with_default(&SILENT, work)
    } else {
        work()
    }
}

/// A subscriber that discards everything.
///
/// `Dispatch::none` is not registered with `tracing`, which could then cache sqlx's call sites as disabled for the
/// application too. A registered `NoSubscriber` would raise the process's maximum level to `TRACE`.
struct Silent;

impl Subscriber for Silent {
    fn enabled(&self, _: &Metadata<'_>) -> bool {
        false
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::OFF)
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}

    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}

    fn event(&self, _: &Event<'_>) {}

    fn enter(&self, _: &span::Id) {}

    fn exit(&self, _: &span::Id) {}
}
