//! Synchronous diesel has no feature.

use inbox::{Inbox, MessageId, postgres::PostgresInbox};

pub async fn claim(inbox: Inbox<PostgresInbox>, tx: &mut diesel::PgConnection, id: MessageId) {
    let _ = inbox.is_duplicate(tx, id).await;
}
