//! [`Hostile`]: rolls back the first transaction in which a message's handler succeeds.

use std::collections::HashMap;
use std::mem;
use std::sync::Arc;

use futures_util::TryFutureExt;
use inbox_core::{BoxError, Error, ErrorKind, Message, MessageId, boxed};
use parking_lot::Mutex;

use super::LIMIT;
use crate::handler::Handler;
use crate::handler::application::Threaded;
use crate::handler::plan::Stepped;

/// The runs of each message in one delivery.
pub(super) struct Runs {
    rolls_back: bool,
    messages: Mutex<HashMap<MessageId, Seen>>,
}

#[derive(Default)]
struct Seen {
    runs: usize,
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
        self.messages.lock().values().any(|seen| seen.runs > LIMIT)
    }

    fn is_rolled_back(&self, id: MessageId) -> bool {
        self.rolls_back && !mem::replace(&mut self.messages.lock().entry(id).or_default().has_succeeded, true)
    }
}

pub(super) struct Hostile<H>(pub(super) Arc<H>, pub(super) Arc<Runs>);

impl<Tx: Send, H: Handler<Tx>> Threaded<Tx> for Hostile<H> {
    const MESSAGES_PER_CALL: usize = 1;

    fn prepare(&self, message: &Message) -> impl Future<Output = Result<Stepped, BoxError>> + Send {
        self.1.messages.lock().entry(message.id).or_default().runs += 1;
        self.0.route_step(message)
    }

    async fn handle(&self, tx: &mut Tx, messages: &[&Message], prepared: &[&Stepped]) -> Result<(), BoxError> {
        self.0.route_handle(tx, messages[0], prepared[0]).map_err(boxed).await?;
        if self.1.is_rolled_back(messages[0].id) {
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
