//! Progress reporting and Ctrl-C handling for long-running bulk operations.

use std::cell::Cell;
use std::pin::pin;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};
use tokio::sync::Notify;

use crate::failure::{Failure, Result};
use crate::interrupts::Interrupts;
use crate::text::count;

/// Shows a progress bar on a terminal. If the work is interrupted or fails, reports how much was done.
pub(crate) struct Progress {
    bar: ProgressBar,
    /// The kind of item being changed, such as `record`.
    noun: &'static str,
    /// What is done to each item, in the past tense, such as `deleted`.
    verb: &'static str,
    done: Cell<u64>,
    batch_done: Notify,
}

impl Progress {
    pub(crate) fn new(total: Option<u64>, noun: &'static str, verb: &'static str) -> Self {
        let (bar, template) = match total {
            Some(total) => (ProgressBar::new(total), "{pos} of {len} {msg} {wide_bar} {eta}"),
            None => (ProgressBar::new_spinner(), "{spinner} {pos} {msg}"),
        };
        let style = ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar());
        Self {
            bar: bar.with_style(style).with_message(format!("{noun}s {verb}")),
            noun,
            verb,
            done: Cell::new(0),
            batch_done: Notify::new(),
        }
    }

    /// Returns a progress callback for the next part of the work, such as one consumer group. Call it after each batch
    /// with the number of items that this part has finished so far.
    pub(crate) fn part(&self) -> impl FnMut(u64) {
        let before = self.done.get();
        move |finished| {
            self.done.set(before + finished);
            self.bar.set_position(before + finished);
            self.batch_done.notify_waiters();
        }
    }

    pub(crate) async fn run<T>(&self, work: impl Future<Output = inbox::Result<T>>) -> Result<T> {
        let (mut work, mut interrupts) = (pin!(work), Interrupts::new()?);
        let code = tokio::select! {
            result = &mut work => return self.finish(result),
            code = interrupts.next() => code,
        };
        // We were interrupted. Give the current batch up to 5 seconds to finish, so that the count we report is
        // accurate.
        let batch_done = self.batch_done.notified();
        tokio::select! {
            biased;
            () = batch_done => {}
            result = work => return self.finish(result),
            () = tokio::time::sleep(Duration::from_secs(5)) => {}
        }
        self.bar.finish_and_clear();
        Err(Failure::new(
            code,
            format!("interrupted: {}; run the command again to continue", self.so_far()),
        ))
    }

    fn finish<T>(&self, result: inbox::Result<T>) -> Result<T> {
        self.bar.finish_and_clear();
        result.map_err(|error| match (self.done.get(), Failure::from(error)) {
            (0, failure) => failure,
            (_, Failure { code, message }) => Failure::new(
                code,
                format!(
                    "{}, and then the store failed: {message}; run the command again to continue",
                    self.so_far()
                ),
            ),
        })
    }

    /// Describes the progress so far, such as `12 records deleted`.
    fn so_far(&self) -> String {
        format!("{} {}", count(self.done.get(), self.noun), self.verb)
    }
}
