//! Stores orders in PostgreSQL.

use inbox::postgres::{PostgresInbox, PostgresTx, sqlx};
use inbox::{BoxError, async_trait};
use sqlx::Row;

use crate::{NewOrder, Order, Orders, Payment};

pub(crate) async fn connect(url: &str) -> Result<PostgresInbox, BoxError> {
    Ok(PostgresInbox::connect(url).await?)
}

#[async_trait]
impl Orders for PostgresInbox {
    async fn create_table(&self) -> Result<(), BoxError> {
        let create = "CREATE TABLE IF NOT EXISTS orders (
                          number bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, order_id text NOT NULL,
                          amount_cents bigint NOT NULL, currency text NOT NULL, paid_cents bigint NOT NULL DEFAULT 0
                      )";
        sqlx::query(create).execute(self.pool()).await?;
        Ok(())
    }

    async fn insert(tx: &mut PostgresTx, order: &NewOrder) -> Result<i64, BoxError> {
        let insert =
            sqlx::query("INSERT INTO orders (order_id, amount_cents, currency) VALUES ($1, $2, $3) RETURNING number");
        let insert = insert
            .bind(&order.order_id)
            .bind(order.amount_cents)
            .bind(&order.currency);
        Ok(insert.fetch_one(&mut **tx).await?.try_get(0)?)
    }

    async fn pay(tx: &mut PostgresTx, payment: &Payment) -> Result<bool, BoxError> {
        let pay = sqlx::query("UPDATE orders SET paid_cents = paid_cents + $2 WHERE order_id = $1");
        let pay = pay.bind(&payment.order_id).bind(payment.amount_cents);
        Ok(pay.execute(&mut **tx).await?.rows_affected() > 0)
    }

    async fn list(&self) -> Result<Vec<Order>, BoxError> {
        let select = "SELECT number, order_id, amount_cents, currency, paid_cents FROM orders ORDER BY number";
        let rows = sqlx::query(select).fetch_all(self.pool()).await?;
        let order = |row: &sqlx::postgres::PgRow| {
            Ok(Order {
                number: row.try_get(0)?,
                details: NewOrder {
                    order_id: row.try_get(1)?,
                    amount_cents: row.try_get(2)?,
                    currency: row.try_get(3)?,
                },
                paid_cents: row.try_get(4)?,
            })
        };
        Ok(rows.iter().map(order).collect::<Result<_, sqlx::Error>>()?)
    }
}
