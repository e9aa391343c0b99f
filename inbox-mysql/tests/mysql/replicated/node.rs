//! A consumer's view of one server.

use inbox_core::{Inbox, MessageId, Outcome, Result, Transactions};
use inbox_mysql::{MySqlInbox, sqlx};
use sqlx::{AssertSqlSafe, Row, raw_sql};

pub(crate) type Node = Inbox<MySqlInbox>;

pub(crate) fn id(name: &str) -> MessageId {
    MessageId::new(name).unwrap()
}

pub(crate) async fn run(node: &Node, sql: &str) {
    raw_sql(AssertSqlSafe(sql)).execute(node.store().pool()).await.unwrap();
}

/// Returns the first column of a query.
pub(crate) async fn column(node: &Node, sql: &'static str) -> Vec<String> {
    let mut tx = node.store().begin().await.unwrap();
    let rows = raw_sql(sql).fetch_all(&mut *tx).await.unwrap();
    node.store().rollback(tx).await.unwrap();
    rows.iter().map(|row| row.get_unchecked(0)).collect()
}

/// Returns the effects in the order in which they were written.
pub(crate) async fn effects(node: &Node) -> Vec<String> {
    column(node, "SELECT id FROM effects ORDER BY number").await
}

pub(crate) async fn process(node: &Node, name: &str) -> Result<Outcome<()>> {
    node.process(id(name), async |tx| {
        let insert = sqlx::query("INSERT INTO effects (id) VALUES (?)").bind(name);
        insert.execute(&mut **tx).await.map(drop)
    })
    .await
}
