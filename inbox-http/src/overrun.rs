//! Finishes a request whose handler has not taken `Tx`, after its transaction has timed out or failed.

use std::time::Duration;

use inbox_core::uuid::Uuid;
use inbox_core::{BoxError, InFlight, Outcome, Result, Transactions, for_consumers};
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::call::Call;
use crate::identity::Identity;
use crate::layer::IdempotencyLayer;
use crate::problem;
use crate::reply::Reply;
use crate::reservation::{LIFETIME, Reservation};

/// How long a handler can run on after the timeout, unless the timeout itself is longer. A handler that hangs would
/// otherwise hold its key until the process exits.
const MAX_OVERRUN: Duration = Duration::from_secs(10 * 60);

impl<S: Transactions> IdempotencyLayer<S> {
    /// Lets the handler finish under a [`Reservation`]. Returns its result, and the outcome of replacing the
    /// reservation: with the response if that should be stored, and otherwise with a released reservation.
    ///
    /// `tx` is the request's transaction if it is still open. It contains only the claim, and we commit it to free the
    /// connection and its locks.
    pub(crate) async fn finish_without_tx<E>(
        &self,
        call: Call<S, E>,
        tx: Option<S::Tx>,
        identity: &Identity,
    ) -> (Result<Reply, E>, Result<Outcome<()>>) {
        let (owner, finished) = (Uuid::new_v4(), Notify::new());
        let handle = async {
            let reply = timeout(MAX_OVERRUN.max(self.options.time_limit), call.finish()).await;
            finished.notify_one();
            reply.unwrap_or_else(|_| Ok(self.canceled(identity)))
        };
        // Never cancel a renewal, because its commit could then race with the response's.
        let reserve = async {
            let reservation = || Reservation::new(owner).encode(identity.content);
            let Some(tx) = tx else { return };
            let mut reserved = self.commit_answer(tx, identity, &reservation()).await;
            loop {
                let delay = match &reserved {
                    Ok(()) => LIFETIME / 3,
                    Err(error) => {
                        tracing::debug!(%error, "cannot reserve the request's key; trying again");
                        Duration::from_secs(1)
                    }
                };
                if timeout(delay, finished.notified()).await.is_ok() {
                    return;
                }
                reserved = self.replace_answer(identity, owner, &reservation()).await.map(drop);
            }
        };
        let (mut reply, ()) = tokio::join!(handle, reserve);
        let answer = match &mut reply {
            Ok(Reply {
                answer: Some(answer), ..
            }) => answer,
            _ => &mut Reservation::released(owner).encode(identity.content),
        };
        let outcome = self.replace_answer(identity, owner, answer).await;
        (reply, outcome)
    }

    /// Logs that a handler was canceled, and returns the reply for its client.
    fn canceled(&self, identity: &Identity) -> Reply {
        tracing::error!(
            code = "http_handler_canceled",
            group = %self.inbox.group(), message_id = %identity.id(),
            help = "Check whether the handler's calls to other services took effect, and give those calls a timeout. \
                    If the handler needs this long, use `IdempotencyLayer::leased`.",
            "canceled a handler without `Tx` that ran far past the timeout; responding with status 503, and a retry \
             can repeat its effects"
        );
        Reply::unstored(problem::unavailable())
    }

    async fn commit_answer(&self, mut tx: S::Tx, identity: &Identity, answer: &[u8]) -> Result<()> {
        // The deadline that was set for the handler's statements has passed.
        self.inbox.store().limit_statements(&mut tx, self.options.time_limit);
        for_consumers::answer(&self.inbox, self.inbox.write_answer(&mut tx, identity.id(), answer)).await?;
        for_consumers::commit(&self.inbox, tx).await
    }

    /// Stores `answer` for the request. Returns [`Outcome::InFlight`] instead if another run has taken the key over.
    async fn replace_answer(&self, identity: &Identity, owner: Uuid, answer: &[u8]) -> Result<Outcome<()>> {
        let id = identity.id();
        let stored = self.inbox.find_answer(id).await?;
        let reservation = stored.as_deref().and_then(Reservation::decode);
        let delivery = match reservation {
            Some(reservation) if reservation.owner == owner || reservation.has_expired() => reservation.successor()?,
            _ => identity.delivery,
        };
        let store = async |tx: &mut S::Tx| Ok::<_, BoxError>(self.inbox.write_answer(tx, id, answer).await?);
        let is_stored = match self.inbox.process_uncounted(delivery, store).await? {
            Outcome::Processed(()) => true,
            // The duplicate can be our own commit, if the connection broke before the store confirmed it.
            Outcome::Duplicate(_) => self.inbox.find_answer(id).await?.as_deref() == Some(answer),
            Outcome::InFlight(_) => false,
        };
        Ok(if is_stored {
            Outcome::Processed(())
        } else {
            Outcome::InFlight(InFlight::new())
        })
    }
}
