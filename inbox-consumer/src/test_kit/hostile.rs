//! [`Hostile`]: rolls back the first transaction in which a message's handler succeeds, and repeats its step.

use std::collections::{HashMap, HashSet};
use std::mem;
use std::sync::Arc;

use async_trait::async_trait;
use inbox_core::{BoxError, Error, ErrorKind, Message, MessageId, NewMessage};
use parking_lot::Mutex;

use crate::engine::job::Stepped;
use crate::engine::parts::Parts;
use crate::engine::store::AnyTx;
use crate::handler::erased::AnyHandler;

/// A delivery ends with an error after this many skipped delays, or runs of one message.
pub(super) const LIMIT: usize = 1_000;

/// The runs of each message in one delivery.
pub(super) struct Runs {
    is_hostile: bool,
    /// The original ids of the messages that come from the broker.
    delivered: HashSet<String>,
    messages: Mutex<HashMap<MessageId, Seen>>,
}

#[derive(Default)]
struct Seen {
    steps: usize,
    calls: usize,
    has_finished_step: bool,
    has_succeeded: bool,
}

impl Runs {
    pub(super) fn new(is_hostile: bool, delivered: &[NewMessage]) -> Self {
        Self {
            is_hostile,
            delivered: delivered.iter().map(|new| new.message.original_id.clone()).collect(),
            messages: Mutex::default(),
        }
    }

    pub(super) fn never_end(&self) -> bool {
        self.messages
            .lock()
            .values()
            .any(|seen| seen.steps.max(seen.calls) > LIMIT)
    }

    fn is_step_repeated(&self, id: MessageId) -> bool {
        self.is_hostile && !mem::replace(&mut self.messages.lock().entry(id).or_default().has_finished_step, true)
    }

    fn is_rolled_back(&self, id: MessageId) -> bool {
        self.is_hostile && !mem::replace(&mut self.messages.lock().entry(id).or_default().has_succeeded, true)
    }
}

pub(super) struct Hostile {
    pub(super) handler: Arc<dyn AnyHandler>,
    pub(super) runs: Arc<Runs>,
    pub(super) parts: Arc<Parts>,
}

impl Hostile {
    /// Returns whether production can repeat the step, although the kit's duplicate will not.
    fn needs_second_step(&self, message: &Message) -> bool {
        let options = &self.parts.options;
        if options.is_leased() {
            !options.begins_step_once(options.policy_of(message).as_deref())
        } else {
            !self.runs.delivered.contains(&message.original_id)
        }
    }
}

#[async_trait]
impl AnyHandler for Hostile {
    async fn step(&self, message: &Message) -> Result<Stepped, BoxError> {
        self.runs.messages.lock().entry(message.id).or_default().steps += 1;
        let stepped = self.handler.step(message).await?;
        let has_step = stepped.0.is_some();
        if has_step && self.needs_second_step(message) && self.runs.is_step_repeated(message.id) {
            return Err(run_again("the test kit repeats this step on purpose"));
        }
        Ok(stepped)
    }

    async fn call(&self, tx: &mut AnyTx, messages: &[&Message], stepped: &Stepped) -> Result<(), BoxError> {
        self.runs.messages.lock().entry(messages[0].id).or_default().calls += 1;
        self.handler.call(tx, messages, stepped).await?;
        if self.runs.is_rolled_back(messages[0].id) {
            return Err(run_again("the test kit rolls this transaction back on purpose"));
        }
        Ok(())
    }
}

/// A conflict runs again at once, and is no attempt.
fn run_again(why: &'static str) -> BoxError {
    Error::new(ErrorKind::Conflict, why).into()
}
