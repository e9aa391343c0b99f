//! [`Kept`]: passes the connection of a committed transaction on to the next one, without the pool.
//!
//! That saves the pool's two tests of the connection, and restoring its settings. A connection is only kept after a commit
//! that the server has confirmed, and the next transaction sets all its guards again.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::time::sleep;

use crate::end;
use crate::tx::MySqlTx;

/// How long a connection waits for the next transaction.
const LINGER: Duration = Duration::from_millis(5);

/// For how long transactions begin on a connection after it has left the pool. So the pool's limits on its age still work.
pub(crate) const LONGEST_ABSENCE: Duration = Duration::from_millis(100);

/// A committed transaction, until somebody takes it. It belongs to the task that returns its connection.
type Slot = Mutex<Option<MySqlTx>>;

#[derive(Default)]
pub(crate) struct Kept(Mutex<Vec<Weak<Slot>>>);

impl Kept {
    pub(crate) fn offer(&self, committed: MySqlTx) {
        let slot = Arc::new(Slot::new(Some(committed)));
        self.0.lock().push(Arc::downgrade(&slot));
        tokio::spawn(async move {
            sleep(LINGER).await;
            let unused = slot.lock().take();
            if let Some(unused) = unused {
                Box::pin(end::restore_and_return(unused)).await;
            }
        });
    }

    /// Returns the newest transaction whose connection is still here.
    pub(crate) fn take(&self) -> Option<MySqlTx> {
        let (now, mut slots) = (Instant::now(), self.0.lock());
        std::iter::from_fn(|| slots.pop())
            .find_map(|slot| slot.upgrade()?.lock().take_if(|tx| tx.session.can_continue(now)))
    }
}
