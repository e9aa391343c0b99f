//! Bills the order in each line of its input once, with sqlx 0.8 on SQLite. Run `inbox setup` first.

use inbox::{BoxError, MessageId};
use sqlx::{Connection, Executor, Sqlite, SqliteConnection, Transaction};

async fn is_duplicate(tx: &mut Transaction<'_, Sqlite>, group: &str, id: MessageId) -> sqlx::Result<bool> {
    let sql = "INSERT INTO inbox_events (event_id, consumer_group) VALUES (?, ?)
               ON CONFLICT (event_id, consumer_group) DO NOTHING";
    let insert = sqlx::query(sql).bind(id.as_bytes().as_slice()).bind(group);
    Ok(insert.execute(&mut **tx).await?.rows_affected() == 0)
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), BoxError> {
    let url = std::env::var("DATABASE_URL").map_err(|_| "set DATABASE_URL")?;
    let mut conn = SqliteConnection::connect(&url).await?;
    conn.execute("CREATE TABLE IF NOT EXISTS invoices (order_id TEXT)")
        .await?;
    for order in std::io::stdin().lines() {
        let order = order?;
        let mut tx = conn.begin().await?;
        if !is_duplicate(&mut tx, "billing", MessageId::new(&order)?).await? {
            let insert = sqlx::query("INSERT INTO invoices VALUES (?)").bind(&order);
            insert.execute(&mut *tx).await?;
        }
        tx.commit().await?;
        println!("acknowledged {order}");
    }
    Ok(())
}
