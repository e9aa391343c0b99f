//! [`Hostile`]: rolls back the first transaction in which a message's handler succeeds.

use std::collections::HashMap;
use std::mem;
use std::sync::Arc;

use async_trait::async_trait;
use inbox_core::{BoxError, Error, ErrorKind, Message, MessageId};
use parking_lot::Mutex;

use crate::engine::job::Stepped;
use crate::engine::store::AnyTx;
use crate::handler::erased::AnyHandler;

/// A delivery ends with an error after this many skipped delays, or runs of one message.
pub(super) const LIMIT: usize = 1_000;

/// The runs of each message in one delivery.
pub(super) struct Runs {
    rolls_back: bool,
    messages: Mutex<HashMap<MessageId, Seen>>,
}

#[derive(Default)]
struct Seen {
    steps: usize,
    calls: usize,
    has_succeeded: bool,
}

impl Runs {
    pub(super) fn new(rolls_back: bool) -> Self {
        Self {
            rolls_back,
            messages: Mutex::default(),
        }
    }

    pub(super) fn never_end(&self) -> bool {
        self.messages
            .lock()
            .values()
            .any(|seen| seen.steps.max(seen.calls) > LIMIT)
    }

    fn is_rolled_back(&self, id: MessageId) -> bool {
        self.rolls_back && !mem::replace(&mut self.messages.lock().entry(id).or_default().has_succeeded, true)
    }
}

pub(super) struct Hostile {
    pub(super) handler: Arc<dyn AnyHandler>,
    pub(super) runs: Arc<Runs>,
}

#[async_trait]
impl AnyHandler for Hostile {
    async fn step(&self, message: &Message) -> Result<Stepped, BoxError> {
        self.runs.messages.lock().entry(message.id).or_default().steps += 1;
        self.handler.step(message).await
    }

    async fn call(&self, tx: &mut AnyTx, messages: &[&Message], stepped: &Stepped) -> Result<(), BoxError> {
        self.runs.messages.lock().entry(messages[0].id).or_default().calls += 1;
        self.handler.call(tx, messages, stepped).await?;
        if self.runs.is_rolled_back(messages[0].id) {
            // A conflict runs again at once, and is no attempt.
            return Err(Error::new(
                ErrorKind::Conflict,
                "the test kit rolls this transaction back on purpose",
            )
            .into());
        }
        Ok(())
    }
}
