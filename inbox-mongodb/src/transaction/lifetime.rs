//! Determines the server's transaction lifetime limit, after which it aborts a transaction.

use std::time::Duration;

use futures_util::TryStreamExt;
use inbox_core::{Error, ErrorKind};
use mongodb::bson::{DateTime, doc};
use mongodb::error::ErrorKind as Cause;
use tokio::time::timeout;

use crate::connection::{Connection, PRIMARY};
use crate::error::ErrorClass;
use crate::schema::time::age;

/// The default and minimum values of the server's `transactionLifetimeLimitSeconds` setting.
const DEFAULT_LIFETIME: Duration = Duration::from_secs(60);
const MIN_LIFETIME: Duration = Duration::from_secs(1);

/// The timeout for asking the server for its transaction lifetime limit. The query can be part of a rollback, for which
/// `inbox-core` allows five seconds in total.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

impl Connection {
    /// Returns the server's transaction lifetime limit, if a transaction that failed after `elapsed` exceeded it.
    ///
    /// We have to compare durations, because the server returns the same error for an expired transaction as after a
    /// failover.
    pub(crate) async fn exceeded_lifetime(&self, failure: &Error, elapsed: Duration) -> Option<Duration> {
        if failure.kind() != ErrorKind::Unavailable || elapsed < MIN_LIFETIME {
            return None;
        }
        let mut limit = self.transaction_lifetime;
        // If we do not know the limit, ask the server, but only if `failure` is the server's own report that it aborted
        // the transaction. After other errors, the server may be unreachable.
        let is_aborted = |cause: &Cause| ErrorClass::of(&cause.clone().into()) == ErrorClass::Aborted;
        if limit.is_none() && failure.downcast_ref().is_some_and(is_aborted) {
            let lookup = timeout(LOOKUP_TIMEOUT, Box::pin(self.query_lifetime()));
            limit = lookup.await.unwrap_or_default();
        }
        Some(limit.unwrap_or(DEFAULT_LIFETIME)).filter(|limit| elapsed >= *limit)
    }

    /// Infers `transactionLifetimeLimitSeconds` by opening a transaction and reading its expiry time from `$currentOp`.
    /// Few users may read the setting directly, but in a replica set every user can see their own transactions.
    async fn query_lifetime(&self) -> Option<Duration> {
        let client = self.database.client();
        let mut session = client.start_session().await.ok()?;
        let start = session.start_transaction().with_options(self.transaction_options());
        start.await.ok()?;
        // This read starts the transaction on the server. Dropping the session aborts it.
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
        // Round to whole seconds, the unit of the setting. The server reads its clock separately for the two
        // timestamps, so their difference is not exact.
        let limit = age(time("start")?, time("end")?) + Duration::from_millis(500);
        Some(Duration::from_secs(limit.as_secs()))
    }
}
