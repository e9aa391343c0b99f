//! The store needs sqlx 0.9.

use inbox::{Inbox, MessageId, mysql::MySqlInbox};

pub async fn claim(inbox: Inbox<MySqlInbox>, mut tx: sqlx::MySqlTransaction<'_>, id: MessageId) {
    let _ = inbox.is_duplicate(&mut tx, id).await;
}
