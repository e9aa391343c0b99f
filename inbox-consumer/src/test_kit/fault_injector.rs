//! [`FaultInjector`]: makes a message's code run twice, as it can in production. It rolls back the first transaction in
//! which the handler succeeds. It also repeats the route's *step*, the code that runs before the transaction.

use std::collections::HashMap;
use std::mem;
use std::sync::Arc;

use async_trait::async_trait;
use inbox_core::{BoxError, Error, ErrorKind, Message, MessageId};
use parking_lot::Mutex;

use super::timeline::Ages;
use crate::engine::job::Stepped;
use crate::engine::parts::Parts;
use crate::engine::store::AnyTx;
use crate::handler::erased::AnyHandler;

/// `TestKit::deliver` fails after skipping this many delays, or running one message this many times, to catch endless
/// loops.
pub(super) const MAX_ITERATIONS: usize = 1_000;

/// Counts, for each message, how often its handler and its pre-transaction step have run during one test kit call.
pub(super) struct RunTracker {
    is_hostile: bool,
    messages: Mutex<HashMap<MessageId, RunCounts>>,
}

#[derive(Default)]
struct RunCounts {
    steps: usize,
    calls: usize,
    has_finished_step: bool,
    has_succeeded: bool,
}

impl RunTracker {
    pub(super) fn new(is_hostile: bool) -> Self {
        Self {
            is_hostile,
            messages: Mutex::default(),
        }
    }

    pub(super) fn exceeds_limit(&self) -> bool {
        self.messages
            .lock()
            .values()
            .any(|counts| counts.steps.max(counts.calls) > MAX_ITERATIONS)
    }

    fn should_repeat_step(&self, id: MessageId) -> bool {
        self.is_hostile && !mem::replace(&mut self.messages.lock().entry(id).or_default().has_finished_step, true)
    }

    fn should_roll_back(&self, id: MessageId) -> bool {
        self.is_hostile && !mem::replace(&mut self.messages.lock().entry(id).or_default().has_succeeded, true)
    }
}

pub(super) struct FaultInjector {
    pub(super) handler: Arc<dyn AnyHandler>,
    pub(super) runs: Arc<RunTracker>,
    pub(super) parts: Arc<Parts>,
    pub(super) ages: Ages,
}

impl FaultInjector {
    /// Returns whether the message's step can run twice in production. A leased step with only one attempt cannot.
    fn needs_second_step(&self, message: &Message) -> bool {
        let options = &self.parts.options;
        !options.is_step_at_most_once(options.policy_for(message).as_deref())
    }
}

#[async_trait]
impl AnyHandler for FaultInjector {
    async fn step(&self, message: &Message) -> Result<Stepped, BoxError> {
        self.runs.messages.lock().entry(message.id).or_default().steps += 1;
        let stepped = self.handler.step(&self.ages.apply(message)).await?;
        let has_step = stepped.0.is_some();
        if has_step && self.needs_second_step(message) && self.runs.should_repeat_step(message.id) {
            return Err(conflict_error("the test kit repeats this step on purpose"));
        }
        Ok(stepped)
    }

    async fn call(&self, tx: &mut AnyTx, messages: &[&Message], stepped: &Stepped) -> Result<(), BoxError> {
        self.runs.messages.lock().entry(messages[0].id).or_default().calls += 1;
        // The kit never runs batch handlers, so each call has one message.
        self.handler.call(tx, &[&self.ages.apply(messages[0])], stepped).await?;
        if self.runs.should_roll_back(messages[0].id) {
            return Err(conflict_error("the test kit rolls this transaction back on purpose"));
        }
        Ok(())
    }
}

/// Returns the error for an injected fault. Its kind is `Conflict`, because the consumer retries a conflict immediately
/// and does not count it as a failed attempt.
fn conflict_error(reason: &'static str) -> BoxError {
    Error::new(ErrorKind::Conflict, reason).into()
}
