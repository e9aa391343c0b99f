//! The repository. Its functions take a connection, so their callers decide on the transaction.

use inbox::postgres::PostgresInbox;
use inbox::{BoxError, Inbox, NewMessage};
use sqlx::{Connection, PgConnection, PgPool};

pub type Mails = Inbox<PostgresInbox<PgPool>>;

pub const TABLES: &str = "
    CREATE TABLE IF NOT EXISTS orders (id bigserial PRIMARY KEY, item text NOT NULL, payments int NOT NULL DEFAULT 0);
    CREATE TABLE IF NOT EXISTS mails (text text NOT NULL)";

pub async fn insert(conn: &mut PgConnection, mails: &Mails, item: &str) -> Result<i64, BoxError> {
    let mut tx = conn.begin().await?; // a savepoint, if the caller has begun a transaction
    let insert = sqlx::query_scalar("INSERT INTO orders (item) VALUES ($1) RETURNING id");
    let order: i64 = insert.bind(item).fetch_one(&mut *tx).await?;
    let mail = NewMessage::new(format!("order-{order}"), format!("You have ordered {item}."))?;
    mails.enqueue(&mut tx, mail.subject("mail")).await?;
    tx.commit().await?;
    Ok(order)
}

pub async fn count_payment(conn: &mut PgConnection, order: i64) -> sqlx::Result<()> {
    let update = sqlx::query("UPDATE orders SET payments = payments + 1 WHERE id = $1");
    update.bind(order).execute(conn).await?;
    Ok(())
}
