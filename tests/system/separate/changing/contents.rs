//! [`Contents`]: what a script must carry over.

use std::time::{Duration, SystemTime};

use inbox::store::stored_ordering_key;
use inbox::{Checkpoint, ConsumerGroup, Fingerprint, Inbox, PendingFilter, PendingMessage, from_ticks, to_ticks};

use crate::databases::Store;
use crate::service::{DELIVERED, id};

/// What the library reads of a group, in a form that depends on neither its name nor its store.
#[derive(Debug, PartialEq)]
pub(crate) struct Contents {
    records: Vec<(Option<SystemTime>, Option<Fingerprint>)>,
    answers: Vec<Option<Vec<u8>>>,
    pending: Vec<PendingMessage>,
    checkpoints: Vec<Checkpoint>,
}

impl Contents {
    pub(crate) async fn of(inbox: &Inbox<impl Store>) -> Self {
        let mut contents = Self {
            records: Vec::new(),
            answers: Vec::new(),
            pending: Vec::new(),
            checkpoints: inbox.checkpoints().await.unwrap(),
        };
        assert_eq!(contents.checkpoints.len(), 1);
        for name in DELIVERED.into_iter().chain(["answer", "empty answer"]) {
            let record = inbox.find(id(name)).await.unwrap().unwrap();
            contents.records.push((record.processed_at, record.fingerprint));
            contents.answers.push(inbox.find_answer(id(name)).await.unwrap());
        }
        for suffix in ["", "/inbox-timers", "-outbox", "-outbox/inbox-timers"] {
            let part = inbox.for_group(format!("{}{suffix}", inbox.group())).unwrap();
            assert!(part.count_pending().await.unwrap().waiting > 0, "{}", part.group());
            let mut scan = part.export(&PendingFilter::new());
            while let Some(mut pending) = scan.next().await.unwrap() {
                pending.group = ConsumerGroup::new(format!("any{suffix}")).unwrap();
                pending.ordering_key = pending.ordering_key.as_deref().map(as_in_postgres);
                contents.pending.push(pending);
            }
        }
        contents
    }

    /// Rounds each `created_at` down to `resolution`, because the SQLite import adds microseconds to break ties.
    pub(crate) fn created_in_units_of(mut self, resolution: Duration) -> Self {
        for pending in &mut self.pending {
            pending.created_at = from_ticks(to_ticks(pending.created_at, resolution), resolution).unwrap();
        }
        self
    }
}

fn as_in_postgres(key: &str) -> String {
    stored_ordering_key(&key.replace('\0', "\u{fffd}")).into_owned()
}
