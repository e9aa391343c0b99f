//! [`Drain`]: tells a consumer that runs [until drained](crate::Consumer::until_drained) when no due message is left.
//!
//! An empty dequeue is the usual sign. It may never come if messages keep failing, because one can be due again by the
//! time another has failed. We therefore also watch for a *cycle*: a message returns to the store twice, and none has
//! finished in between. A lane is dequeued in the order of due times, so the lane's other messages have then had their
//! turn, and we stop dequeuing from it.

use foldhash::{HashMap, HashSet};
use inbox_core::{Error, ErrorKind, MessageId};
use parking_lot::Mutex;
use tokio::sync::oneshot;

#[derive(Default)]
pub(crate) struct Drain(Mutex<State>);

#[derive(Default)]
struct State {
    /// Increases when a message finishes, and when we begin to look for due messages. Either can reveal new work.
    epoch: u64,
    finished: u64,
    /// The messages that failed or were postponed, each with the `epoch` in which that last happened.
    returned: HashMap<MessageId, u64>,
    /// The lanes that have had a cycle in this `epoch`.
    cycles: HashSet<String>,
    waiter: Option<oneshot::Sender<()>>,
    /// Whether we have asked for a dequeue on behalf of the `waiter`. An earlier dequeue proves nothing.
    has_polled: bool,
    /// The first error that has left due work undone.
    error: Option<Error>,
}

/// What has become of a message.
pub(crate) enum Turn {
    /// It is processed or a dead letter.
    Finished,
    /// It failed or was postponed, and will be due again. Has the name of the lane that it came from.
    Returned(MessageId, String),
}

impl State {
    fn next_epoch(&mut self) {
        self.epoch += 1;
        self.cycles.clear();
    }
}

impl Drain {
    pub(crate) fn record(&self, turn: Turn) {
        let state = &mut *self.0.lock();
        match turn {
            Turn::Finished => {
                state.finished += 1;
                state.next_epoch();
            }
            Turn::Returned(id, lane) => {
                if state.returned.insert(id, state.epoch) == Some(state.epoch) {
                    state.cycles.insert(lane);
                }
            }
        }
    }

    /// Records that `error` keeps some due work from running. The consumer finishes the rest, and then fails.
    pub(crate) fn fail(&self, error: Error) {
        self.0.lock().error.get_or_insert(error);
    }

    /// Returns the error with which a stopped consumer must end. Its launcher sees only the result, and would otherwise
    /// take the run for a success.
    pub(crate) fn take_error(&self, is_available: bool) -> Option<Error> {
        let outage = "the worker was stopped while its store was unavailable, so due work may be left; nothing is lost, \
                      and the next launch runs it";
        let error = self.0.lock().error.take();
        error.or_else(|| (!is_available).then(|| Error::new(ErrorKind::Unavailable, outage)))
    }

    /// Returns a number that grows when a message finishes, or returns to the store for the first time.
    pub(crate) fn progress(&self) -> u64 {
        let state = self.0.lock();
        state.finished + state.returned.len() as u64
    }

    /// Returns a future that completes once every message that is due has had its turn, or the group is paused.
    pub(crate) fn wait(&self) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        let state = &mut *self.0.lock();
        (state.waiter, state.has_polled) = (Some(sender), false);
        receiver
    }

    /// Returns whether the main loop must ask for a dequeue now. A dequeue skips unavailable shards, so we need another
    /// one after an outage.
    pub(crate) fn needs_poll(&self, is_available: bool) -> bool {
        let state = &mut *self.0.lock();
        if !is_available {
            state.has_polled = false;
        } else if state.waiter.is_some() && !state.has_polled {
            state.has_polled = true;
            state.next_epoch();
            return true;
        }
        false
    }

    /// Returns whether all due messages of a lane have had their turn.
    pub(crate) fn has_cycle(&self, lane: &str) -> bool {
        self.0.lock().cycles.contains(lane)
    }

    /// Ends the [`wait`](Self::wait), unless it still needs a dequeue. Call this while no message is in progress.
    pub(crate) fn report_idle(&self, is_paused: bool) {
        let state = &mut *self.0.lock();
        if let Some(waiter) = state.waiter.take_if(|_| state.has_polled || is_paused) {
            let _ = waiter.send(());
        }
    }
}
