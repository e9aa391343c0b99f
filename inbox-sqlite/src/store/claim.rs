//! Claims messages and stores answers in the store's own transactions.

use inbox_core::{Checkpoints, Claim, ConsumerGroup, Delivery, InboxStore, Key, Result, async_trait};

use crate::error;
use crate::{SqliteInbox, SqliteTx};

#[async_trait]
impl InboxStore for SqliteInbox {
    type Tx = SqliteTx;

    async fn try_claim(&self, tx: &mut SqliteTx, group: &ConsumerGroup, delivery: Delivery) -> Result<Claim> {
        Ok(self.try_claim_batch(tx, group, &[delivery]).await?.remove(0))
    }

    async fn try_claim_batch(
        &self,
        tx: &mut SqliteTx,
        group: &ConsumerGroup,
        deliveries: &[Delivery],
    ) -> Result<Vec<Claim>> {
        let claims = self.table.claim(tx, group, deliveries)?;
        // A commit also checks this, but a duplicate is acknowledged without a commit.
        if claims.iter().any(Claim::is_duplicate) {
            self.files.ensure_in_place()?;
        }
        Ok(claims)
    }

    async fn write_answer(&self, tx: &mut SqliteTx, key: &Key, answer: &[u8]) -> Result<()> {
        error::ensure_open(tx)?;
        self.table.write_answer(tx, key, answer)
    }

    async fn find_answer(&self, key: &Key) -> Result<Option<Vec<u8>>> {
        let key = key.clone();
        self.read("look up the answer", move |table, connection| {
            Ok(table.find_answer(connection, &key))
        })
        .await?
    }

    fn checkpoints(&self) -> Option<&dyn Checkpoints> {
        Some(self)
    }
}
