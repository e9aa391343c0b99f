//! Writes to leased messages, and keeps or ends their leases.

use std::collections::HashSet;
use std::time::Duration;

use inbox_core::uuid::Uuid;
use inbox_core::{AfterUpdate, ConsumerGroup, Lease, Result, Update, duration_to_micros};

use super::PendingTable;
use super::row::text;
use super::sql::rows::updated_row;
use crate::driver::Pool;

impl<P: Pool> PendingTable<'_, P> {
    pub(crate) async fn update(&self, group: &ConsumerGroup, updates: &[Update]) -> Result<Vec<bool>> {
        let leases: Vec<Lease> = updates.iter().map(Update::lease).collect();
        let column = |value: fn(&Update) -> String| updates.iter().map(value).collect::<Vec<_>>();
        let query = self
            .leases_query(&self.sql.leases.update, group, &leases)
            .set("endings", column(|update| ending(update.then).0.into()))
            .set(
                "delays",
                column(|update| duration_to_micros(ending(update.then).1).to_string()),
            )
            .set(
                "attempts",
                column(|update| assign(update.attempts.map(|number| number.to_string()).as_deref())),
            )
            .set("errors", column(|update| assign(update.error.as_deref())))
            .set("notes", column(|update| assign(update.notes.as_deref())))
            .set("lanes", column(|update| assign(update.lane.as_deref())));

        let mut tx = self.db.begin_with(&self.db.setups.with_indexes).await?;
        let mut valid = HashSet::with_capacity(updates.len());
        let mut has_standbys = false;
        for mut row in tx.rows(query).await? {
            valid.insert(row.take::<Uuid>(updated_row::ID)?);
            has_standbys = row.take::<i64>(updated_row::HAS_STANDBYS)? != 0;
        }
        if has_standbys {
            Box::pin(tx.commit_leases()).await?;
        } else {
            tx.commit().await?;
        }
        Ok(leases.iter().map(|lease| valid.contains(&lease.id.as_uuid())).collect())
    }
}

/// Returns the statement's name for `then`, and the delay.
const fn ending(then: AfterUpdate) -> (&'static str, Duration) {
    match then {
        AfterUpdate::KeepLease => ("keep", Duration::ZERO),
        AfterUpdate::Due(delay) => ("due", delay),
        AfterUpdate::Dead => ("dead", Duration::ZERO),
        AfterUpdate::Block => ("block", Duration::ZERO),
    }
}

/// Encodes an optional value for a `text[]` argument, whose elements can't be NULL.
fn assign(value: Option<&str>) -> String {
    value.map(|value| format!("={}", text(value))).unwrap_or_default()
}
