//! Invoices in MySQL or MariaDB.

use inbox::mysql::sqlx::{self, Row};
use inbox::mysql::{MySqlInbox, MySqlTx};

use crate::Result;
use crate::ledger::{Books, Delivery, Ledger};

pub(crate) struct MySqlLedger {
    store: MySqlInbox,
}

impl MySqlLedger {
    pub(crate) async fn connect(url: &str) -> Result<Self> {
        let store = MySqlInbox::connect(url).await?;
        Ok(Self { store })
    }
}

impl Ledger for MySqlLedger {
    type Inbox = MySqlInbox;

    fn inbox(&self) -> MySqlInbox {
        self.store.clone()
    }

    async fn set_up(&self) -> Result<()> {
        // The table has no unique key, so that the check at the end can find duplicate invoices.
        sqlx::query(
            "CREATE TABLE IF NOT EXISTS invoices (
                 consumer_group VARBINARY(255) NOT NULL,
                 event_id       BINARY(16)     NOT NULL,
                 order_id       TEXT           NOT NULL,
                 customer_id    TEXT           NOT NULL,
                 amount_cents   BIGINT         NOT NULL,
                 currency       VARCHAR(3)     NOT NULL
             ) ENGINE = InnoDB",
        )
        .execute(self.store.pool())
        .await?;
        Ok(())
    }

    async fn invoice(tx: &mut MySqlTx, group: &str, Delivery { id, order, .. }: &Delivery) -> Result<()> {
        sqlx::query("INSERT INTO invoices VALUES (?, ?, ?, ?, ?, ?)")
            .bind(group)
            .bind(id.as_uuid())
            .bind(&order.order_id)
            .bind(&order.customer_id)
            .bind(order.amount_cents)
            .bind(&order.currency)
            .execute(&mut **tx)
            .await?;
        Ok(())
    }

    async fn books(&self) -> Result<Books> {
        // One snapshot, so that other processes can write invoices in the meantime.
        let counts = sqlx::query(
            "SELECT (SELECT COUNT(*) FROM invoices),
                    (SELECT COUNT(*) FROM (SELECT DISTINCT consumer_group, event_id FROM invoices) each_event),
                    (SELECT COUNT(*) FROM invoices i WHERE NOT EXISTS (
                         SELECT 1 FROM inbox_events e
                         WHERE e.event_id = i.event_id AND e.consumer_group = i.consumer_group)),
                    (SELECT COUNT(*) FROM inbox_events)",
        )
        .fetch_one(self.store.pool())
        .await?;
        let totals = sqlx::query("SELECT currency, CAST(SUM(amount_cents) AS SIGNED) FROM invoices GROUP BY currency")
            .fetch_all(self.store.pool())
            .await?
            .iter()
            .map(|row| Ok((row.try_get(0)?, row.try_get(1)?)))
            .collect::<Result<_>>()?;
        Ok(Books {
            invoices: counts.try_get(0)?,
            invoiced_events: counts.try_get(1)?,
            unrecorded: counts.try_get(2)?,
            records: counts.try_get(3)?,
            totals,
        })
    }
}
