//! [`Builder`], which configures a [`MongoInbox`].

mod connect;
mod url;

use std::time::Duration;

use inbox_core::store::internal::AcceptedRisks;
use inbox_core::{Error, Result, Risk, check_name};
use mongodb::Database;

use crate::connection::Connection;
use crate::schema::DEFAULT_COLLECTION;
use crate::store::MongoInbox;

/// Builds a [`MongoInbox`]. Call [`MongoInbox::builder`] to get one.
#[derive(Debug, Clone)]
#[must_use]
pub struct Builder {
    database: Database,
    collection: String,
    longest_wait: Duration,
    transaction_lifetime: Option<Duration>,
    accepted_risks: AcceptedRisks,
}

impl MongoInbox {
    /// Creates a store with the default settings, without connecting to the database.
    pub fn new(database: Database) -> Self {
        Self::builder(database).into_store()
    }

    /// Returns a builder for a store with custom settings.
    pub fn builder(database: Database) -> Builder {
        Builder {
            database,
            collection: DEFAULT_COLLECTION.into(),
            longest_wait: Duration::from_secs(5),
            transaction_lifetime: None,
            accepted_risks: AcceptedRisks::default(),
        }
    }
}

impl Builder {
    /// Sets the name of the collection that holds the records.
    ///
    /// The default is `inbox_events`, and the other two collections are then `inbox_pending` and `inbox_checkpoints`.
    /// With a custom name, they are `NAME_pending` and `NAME_checkpoints`.
    pub fn collection(mut self, name: impl Into<String>) -> Self {
        self.collection = name.into();
        self
    }

    /// Sets how long a claim waits for a concurrent transaction on the same message, and how long a commit waits for
    /// majority acknowledgment.
    ///
    /// The default is 5 seconds. The value is clamped to between 1 millisecond and 1 hour.
    ///
    /// On timeout, a claim fails with [`Busy`](inbox_core::ErrorKind::Busy), and a commit with
    /// [`OutcomeUnknown`](inbox_core::ErrorKind::OutcomeUnknown). Both are retryable.
    ///
    /// When dequeuing pending messages, the store stops searching for more ordering keys after a fifth of this timeout.
    pub fn longest_wait(mut self, longest: Duration) -> Self {
        self.longest_wait = longest.clamp(Duration::from_millis(1), Duration::from_secs(3_600));
        self
    }

    /// Tells the store the value of the server's `transactionLifetimeLimitSeconds` setting.
    ///
    /// The server aborts a transaction that runs longer than this limit. The store uses the value to count such an
    /// abort as a handler failure rather than an outage. This method does not change the limit on the server. The
    /// minimum is 1 second.
    ///
    /// By default, the store queries the server for the limit. That is not possible with the strict Stable API, or in a
    /// sharded cluster without the `inprog` privilege. In those cases the store assumes 60 seconds.
    pub fn transaction_lifetime(mut self, limit: Duration) -> Self {
        self.transaction_lifetime = Some(limit.max(Duration::from_secs(1)));
        self
    }

    /// Lets [`Inbox::setup`](inbox_core::Inbox::setup), consumers and relays start although the server's settings carry
    /// this risk. Call this once for each risk. By default, no risk is accepted.
    ///
    /// Use it for a development server, or for a hosted service that protects your data in another way. The health
    /// check then reports the setting as a warning.
    pub const fn accept_risk(mut self, risk: Risk) -> Self {
        self.accepted_risks = self.accepted_risks.with(risk);
        self
    }

    /// Creates the store, without connecting to the database.
    ///
    /// # Errors
    ///
    /// Returns [`InvalidInput`](inbox_core::ErrorKind::InvalidInput) if the collection's name is empty, is longer than
    /// 100 bytes, contains `$` or a control character, or is reserved.
    pub fn build(self) -> Result<MongoInbox> {
        let name = &self.collection;
        check_name("collection name", name, 100)?;
        if name.contains('$') || name.starts_with('.') || name.starts_with("system.") {
            let why = "MongoDB allows no `$` in it, and no `.` or `system.` at its start";
            return Err(Error::invalid("collection name", name, why));
        }
        Ok(self.into_store())
    }

    fn into_store(self) -> MongoInbox {
        let lifetime = self.transaction_lifetime;
        let conn = Connection::new(
            self.database,
            &self.collection,
            self.longest_wait,
            lifetime,
            self.accepted_risks,
        );
        MongoInbox(conn)
    }
}
