//! [`RunningStep`], through which a step and its consumer talk to each other.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;

use super::Message;

/// Progress is cut to this many bytes, because each write rewrites the message's notes.
const MAX_PROGRESS_BYTES: usize = 200;

/// Lets a *step*, the code that a consumer runs before a message's transaction, report its progress and see that it
/// should stop. [`Message::step`] returns it.
///
/// ```
/// use std::time::Duration;
/// use inbox_core::{BoxError, Error, Message};
/// # async fn export_page(_: &str, _: u32) -> Result<(), BoxError> { Ok(()) }
///
/// async fn export(user: String, _: &(), message: &Message) -> Result<(), BoxError> {
///     for page in 1..=40 {
///         if message.step().is_stopping() {
///             return Err(Error::postpone(Duration::ZERO, "the service is restarting").into());
///         }
///         export_page(&user, page).await?;
///         message.step().report_progress(format!("{page} of 40 pages"));
///     }
///     Ok(())
/// }
/// ```
///
/// Clone it to use it in another task or in `spawn_blocking`. Outside a consumer's step, as in a handler or a unit test,
/// it ignores progress and never stops.
#[derive(Clone, Default)]
pub struct RunningStep(Option<Arc<Shared>>);

#[derive(Default)]
struct Shared {
    progress: Mutex<Option<String>>,
    is_stopping: AtomicBool,
    stopped: Notify,
}

impl Shared {
    fn progress(&self) -> MutexGuard<'_, Option<String>> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl RunningStep {
    /// Reports how far the step has got, such as `42` or `3 of 40 pages`. [`MessageStatus::progress`], the CLI and the
    /// web UI show the text, so keep secrets out of it. Only its first 200 bytes are kept.
    ///
    /// This call does no I/O, so make it as often as you like. The consumer stores the latest text each time it renews
    /// the message's lease, which is **every ten seconds** by default, or every third of the duration that you pass to
    /// `leased`. A step that ends sooner may never show progress. Progress belongs to one run, so a retry starts without.
    ///
    /// Only a message that runs from the store has a place for progress: a job, a timer's message, a retry, or any
    /// message with a leased step. Reports for other messages are ignored.
    ///
    /// [`MessageStatus::progress`]: crate::MessageStatus::progress
    pub fn report_progress(&self, progress: impl fmt::Display) {
        let Some(shared) = &self.0 else { return };
        let mut text = progress.to_string();
        let fits = (0..=MAX_PROGRESS_BYTES).rfind(|end| text.is_char_boundary(*end));
        text.truncate(fits.unwrap_or_default());
        *shared.progress() = Some(text);
    }

    /// Returns whether the step should stop, because its consumer has begun to shut down.
    ///
    /// A step that goes on has nine tenths of the consumer's `shutdown_timeout` to finish, and is then dropped. To stop
    /// without using up an attempt, return [`Error::postpone`](crate::Error::postpone).
    ///
    /// This also returns `true` once the step has returned or was dropped, for example because it timed out or its job
    /// was [canceled](crate::Inbox::cancel). Work in `spawn_blocking`, which cannot be dropped, can end by checking it.
    pub fn is_stopping(&self) -> bool {
        (self.0.as_ref()).is_some_and(|shared| shared.is_stopping.load(Ordering::SeqCst))
    }

    /// Waits until [`is_stopping`](Self::is_stopping) returns `true`. This is cancel safe.
    pub async fn stopping(&self) {
        let Some(shared) = &self.0 else {
            return std::future::pending().await;
        };
        let stopped = shared.stopped.notified();
        if !self.is_stopping() {
            stopped.await;
        }
    }
}

/// All values are equal, so that a running message still equals the one that was published or saved.
impl PartialEq for RunningStep {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for RunningStep {}

impl fmt::Debug for RunningStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RunningStep")
            .field("is_stopping", &self.is_stopping())
            .finish_non_exhaustive()
    }
}

/// The consumer's side of a [`RunningStep`]. Dropping it tells the step to stop.
pub struct StepControl(Arc<Shared>);

impl StepControl {
    /// Connects the [`step`](Message::step) of `message` to a new control.
    pub fn attach(message: &mut Message) -> Self {
        let shared = Arc::<Shared>::default();
        message.step = RunningStep(Some(Arc::clone(&shared)));
        Self(shared)
    }

    /// Disconnects `message` from its control, so that its handler does not see a step that has ended.
    pub fn detach(message: &mut Message) {
        message.step = RunningStep::default();
    }

    /// Returns what the step has last reported.
    pub fn progress(&self) -> Option<String> {
        self.0.progress().clone()
    }

    /// Tells the step to stop.
    pub fn stop(&self) {
        self.0.is_stopping.store(true, Ordering::SeqCst);
        self.0.stopped.notify_waiters();
    }
}

impl Drop for StepControl {
    fn drop(&mut self) {
        self.stop();
    }
}

impl fmt::Debug for StepControl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StepControl").finish_non_exhaustive()
    }
}

impl Message {
    /// Returns the handle through which this message's step reports its progress and sees that it should stop.
    pub const fn step(&self) -> &RunningStep {
        &self.step
    }
}
