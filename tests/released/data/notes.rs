//! What `write_notes.rs` stores, and `check_notes.rs` expects. This file also compiles with the commit 45e2041.

use std::time::Duration;

use inbox_consumer::{Route, Routes};
use inbox_core::{BoxError, Inbox, Message, Pending, PendingMessage};

/// A group with one pending message, in whose error a consumer has left a note.
#[derive(Clone, Copy)]
pub(crate) struct Noted {
    pub(crate) group: &'static str,
    pub(crate) note: &'static str,
}

/// It has failed once, and was then in a crash.
pub(crate) const INTERRUPTED: Noted = Noted {
    group: "interrupted",
    note: "an attempt was interrupted, perhaps by a crash. no such product",
};

/// The store has taken it over at its third delivery.
pub(crate) const SUSPECT: Noted = Noted {
    group: "suspect",
    note: "the broker has delivered it several times, so it may crash its process",
};

/// It has not used its only attempt.
pub(crate) const AWAITING_TURN: Noted = Noted {
    group: "awaiting-turn",
    note: "it waits for its turn under a rate limit",
};

pub(crate) const UNKNOWN_TYPE: Noted = Noted {
    group: "unknown-type",
    note: "it waits for a consumer that knows its type. Seconds so far: ",
};

impl Noted {
    /// Returns the group's message, if it is the only one and has the note.
    pub(crate) async fn find<S: Pending>(self, inbox: &Inbox<S>) -> Option<PendingMessage> {
        let mut all = inbox.list_pending(None, None, 2).await.unwrap();
        all.pop()
            .filter(|last| all.is_empty() && last.error.contains(self.note))
    }
}

/// Returns a route with a rate limit, and a leased step that may begin only once.
pub(crate) fn route_with_one_attempt<Tx: Send + 'static>(subject: &str) -> Routes<Tx, ()> {
    let route = Route::subject(subject)
        .attempts(1)
        .rate_limit(1, Duration::from_millis(900));
    Routes::new(())
        .on_prepared(route, step, handle)
        .leased(Duration::from_secs(30))
}

async fn step((): (), (): &(), _: &Message) -> Result<(), BoxError> {
    Ok(())
}

async fn handle<Tx>(_: &mut Tx, (): ()) -> Result<(), BoxError> {
    Ok(())
}
