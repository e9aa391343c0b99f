//! Tests that restoring a discarded message turns it back into the dead letter that it was.

use inbox_core::PendingChange::{Discard, Restore};
use inbox_core::PendingState::{Dead, Discarded};
use inbox_core::Revision;

use crate::context::{Check, Context, expect};
use crate::laws::pending::changes::change;
use crate::pending::{HOUR, LONG};

pub(crate) async fn law(cx: &Context) -> Check {
    let consumer = cx.consumer("restore").await?;
    let id = cx.new_id();
    cx.case(
        "a dead letter that is discarded and restored",
        "discarding changes the message's token, or restoring does not make the message a dead letter again",
    );
    consumer.park(&[consumer.message(id, Dead)], HOUR).await?;
    let before = consumer.expect_pending(id, Dead, 0).await?;
    let dead = Revision::from(&before);
    let mut discarded = dead;
    discarded.state = Discarded;
    change(&consumer, Restore, &[discarded], &[false]).await?;
    change(&consumer, Discard, &[dead], &[true]).await?;
    change(&consumer, Restore, &[discarded], &[true]).await?;
    let after = consumer.expect_pending(id, Dead, 0).await?;
    expect(after == before, format!("{before:?}"), format!("{after:?}"))?;
    consumer.take_these(&[], LONG).await?;
    consumer.forget(id, false).await
}
