//! Enqueues new messages by writing both their record and their pending row.

use std::time::Duration;

use inbox_core::{Claim, Delivery, Enqueued, Error, Key, MessageId, PendingMessage, Result};

use super::park::rows_of;
use crate::schema::row::Stage;
use crate::transaction::TxOps;

impl TxOps<'_, '_> {
    /// Enqueues a batch of messages, by writing a deduplication record and a pending row for each.
    ///
    /// A record without its row would make the message look processed. A handler may ignore our error and commit
    /// anyway, so any error between the two writes must be one that ends the transaction.
    pub(crate) async fn enqueue(&mut self, messages: &[(&PendingMessage, Duration)]) -> Result<Vec<Result<Enqueued>>> {
        let Some(&(PendingMessage { group, .. }, _)) = messages.first() else {
            return Ok(Vec::new());
        };
        let rows = rows_of(messages)?;
        let deliveries: Vec<Delivery> = messages.iter().map(|(message, _)| message.delivery()).collect();
        let ids: Vec<MessageId> = deliveries.iter().map(Delivery::id).collect();
        let existing = self.read_existing(group, &ids).await?;
        let mut held = ids.iter().filter_map(|id| existing.held(*id));
        if let Some(leased) = held.find(|row| row.state == Stage::Leased) {
            return Err(Error::not_enqueued(&Key::new(group.clone(), leased.id())));
        }

        // The ids need no sorting to avoid deadlocks, because MongoDB aborts on a conflict instead of waiting.
        let claims = self.claim(group, &deliveries).await?;
        let new = rows.into_iter().zip(&claims).filter(|(_, claim)| claim.is_new());
        let new: Vec<_> = new.map(|(row, _)| row).collect();
        let parked = new.iter().map(|(row, _)| row.id()).collect();
        self.insert(group, new, &existing).await?;
        self.track_parked(group, parked).await?;

        let to_result = |(&(message, _), claim): (&(&PendingMessage, Duration), Claim)| match claim {
            Claim::New => Ok(Ok(Enqueued::New)),
            Claim::Duplicate(record) => Ok(Enqueued::duplicate_of(message, record)),
            Claim::InFlight(_) => Err(Error::not_enqueued(&message.key())),
        };
        messages.iter().zip(claims).map(to_result).collect()
    }
}
