//! Bills the order in each line of its input once, with synchronous diesel on PostgreSQL. Run `inbox setup` first.

use diesel::sql_types::Text;
use diesel::{Connection, PgConnection, QueryResult, RunQueryDsl, sql_query};
use inbox::{BoxError, MessageId};

fn once<T>(
    conn: &mut PgConnection,
    group: &str,
    id: MessageId,
    effect: impl FnOnce(&mut PgConnection) -> QueryResult<T>,
) -> QueryResult<Option<T>> {
    let sql = "INSERT INTO inbox_events (event_id, consumer_group) VALUES ($1::uuid, $2)
               ON CONFLICT (event_id, consumer_group) DO NOTHING";
    let insert = sql_query(sql).bind::<Text, _>(id.to_string()).bind::<Text, _>(group);
    conn.transaction(|tx| match insert.execute(tx)? {
        0 => Ok(None), // a duplicate
        _ => effect(tx).map(Some),
    })
}

fn main() -> Result<(), BoxError> {
    let url = std::env::var("DATABASE_URL").map_err(|_| "set DATABASE_URL")?;
    let mut conn = PgConnection::establish(&url)?;
    sql_query("CREATE TABLE IF NOT EXISTS invoices (order_id TEXT)").execute(&mut conn)?;
    for order in std::io::stdin().lines() {
        let order = order?;
        let insert = sql_query("INSERT INTO invoices VALUES ($1)").bind::<Text, _>(&order);
        once(&mut conn, "billing", MessageId::new(&order)?, |tx| insert.execute(tx))?;
        println!("acknowledged {order}");
    }
    Ok(())
}
