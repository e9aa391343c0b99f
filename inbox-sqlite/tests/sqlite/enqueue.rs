//! Enqueuing in the application's own transactions.

use inbox_core::{Enqueued, ErrorKind, NewMessage};
use inbox_sqlite::SqliteTable;
use inbox_sqlite::rusqlite::limits::Limit;

use crate::Database;

#[tokio::test]
async fn message_joins_the_callers_transaction_unless_it_is_too_large() {
    let database = Database::new();
    let (inbox, table, mut connection) = (database.inbox().await, SqliteTable::default(), database.connect());
    let _ = connection.set_limit(Limit::SQLITE_LIMIT_LENGTH, 100_000);
    for commits in [false, true] {
        let tx = connection.transaction().unwrap();
        let enqueue = |size| table.enqueue_in(&tx, inbox.group(), NewMessage::new("a", vec![0; size]).unwrap());
        assert_eq!(enqueue(200_000).unwrap_err().kind(), ErrorKind::InvalidInput);
        assert_eq!(enqueue(1).unwrap(), Enqueued::New);
        assert_eq!(enqueue(2).unwrap(), Enqueued::Duplicate);
        if commits { tx.commit() } else { tx.rollback() }.unwrap();
        assert_eq!(inbox.count_pending().await.unwrap().waiting, u64::from(commits));
    }
}
