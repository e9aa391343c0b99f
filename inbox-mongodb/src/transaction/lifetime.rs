//! Finds out after what time the server aborts a transaction.

use std::time::Duration;

use futures_util::TryStreamExt;
use inbox_core::{Error, ErrorKind};
use mongodb::bson::{DateTime, doc};
use mongodb::error::ErrorKind as Cause;
use tokio::time::timeout;

use crate::connection::{Connection, PRIMARY};
use crate::error::ErrorClass;
use crate::schema::time::age;

/// The default of the server's `transactionLifetimeLimitSeconds`, and its minimum.
const DEFAULT_LIFETIME: Duration = Duration::from_secs(60);
const MIN_LIFETIME: Duration = Duration::from_secs(1);

/// A rollback has five seconds in all.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

impl Connection {
    /// Returns the server's limit if a transaction that has failed after the time `elapsed` has exceeded it.
    ///
    /// The error alone does not tell, because the server gives the same answer after a failover.
    pub(crate) async fn exceeded_lifetime(&self, failure: &Error, elapsed: Duration) -> Option<Duration> {
        if failure.kind() != ErrorKind::Unavailable || elapsed < MIN_LIFETIME {
            return None;
        }
        let mut limit = self.transaction_lifetime;
        // After other errors, there may be no server to ask.
        let is_aborted = |cause: &Cause| ErrorClass::of(&cause.clone().into()) == ErrorClass::Aborted;
        if limit.is_none() && failure.downcast_ref().is_some_and(is_aborted) {
            let lookup = timeout(LOOKUP_TIMEOUT, Box::pin(self.query_lifetime()));
            limit = lookup.await.unwrap_or_default();
        }
        Some(limit.unwrap_or(DEFAULT_LIFETIME)).filter(|limit| elapsed >= *limit)
    }

    /// Few users may read the setting. But in a replica set, each may see when its own transactions expire.
    async fn query_lifetime(&self) -> Option<Duration> {
        let client = self.database.client();
        let mut session = client.start_session().await.ok()?;
        let start = session.start_transaction().with_options(self.transaction_options());
        start.await.ok()?;
        // Dropping the session aborts the transaction.
        let first = self.pending.find_one(doc! { "_id": 0 });
        first.session(&mut session).await.ok()?;
        let pipeline = [
            doc! { "$currentOp": { "idleSessions": true } },
            doc! { "$match": { "lsid.id": session.id().get("id"), "transaction.expiryTime": { "$exists": true } } },
            doc! { "$project": {
                "start": { "$toDate": "$transaction.startWallClockTime" },
                "end": { "$toDate": "$transaction.expiryTime" },
            } },
        ];
        let admin = client.database("admin");
        let mut found = admin.aggregate(pipeline).selection_criteria(PRIMARY).await.ok()?;
        let times = found.try_next().await.ok()??;
        let time = |name| -> Option<DateTime> { times.get_datetime(name).ok().copied() };
        // The setting is in whole seconds, but the server reads its clock twice.
        let limit = age(time("start")?, time("end")?) + Duration::from_millis(500);
        Some(Duration::from_secs(limit.as_secs()))
    }
}
