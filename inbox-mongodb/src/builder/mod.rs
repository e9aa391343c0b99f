//! [`Builder`].

mod connect;

use std::time::Duration;

use inbox_core::{Error, Result, check_name};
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
}

impl MongoInbox {
    /// Creates a store with the default settings, without connecting to the database.
    pub fn new(database: Database) -> Self {
        Self::builder(database).into_store()
    }

    /// Returns a builder, to change the settings.
    pub fn builder(database: Database) -> Builder {
        Builder {
            database,
            collection: DEFAULT_COLLECTION.into(),
            longest_wait: Duration::from_secs(5),
            transaction_lifetime: None,
        }
    }
}

impl Builder {
    /// Sets the name of the collection of records. The default is `inbox_events`, with `inbox_pending` and
    /// `inbox_checkpoints` beside it. With another name, these two are `NAME_pending` and `NAME_checkpoints`.
    pub fn collection(mut self, name: impl Into<String>) -> Self {
        self.collection = name.into();
        self
    }

    /// Sets how long a claim waits for another transaction with the same message, and how long a commit waits for a
    /// majority. The default is 5 seconds, and the value is kept between a millisecond and an hour.
    ///
    /// After that, a claim fails with [`Busy`](inbox_core::ErrorKind::Busy), and a commit with
    /// [`OutcomeUnknown`](inbox_core::ErrorKind::OutcomeUnknown). Both are retryable.
    ///
    /// A take of pending messages stops looking for more ordering keys after a fifth of this time.
    pub fn longest_wait(mut self, longest: Duration) -> Self {
        self.longest_wait = longest.clamp(Duration::from_millis(1), Duration::from_secs(3_600));
        self
    }

    /// Tells the store the server's `transactionLifetimeLimitSeconds`, so that a transaction which lasts longer counts as a
    /// failure of its handler, and not as an outage. This does not change the limit. The minimum is a second.
    ///
    /// By default, the store asks the server. It cannot with the strict Stable API, or in a sharded cluster without the
    /// privilege `inprog`, and then assumes 60 seconds.
    pub fn transaction_lifetime(mut self, limit: Duration) -> Self {
        self.transaction_lifetime = Some(limit.max(Duration::from_secs(1)));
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
        let conn = Connection::new(self.database, &self.collection, self.longest_wait, lifetime);
        MongoInbox(conn)
    }
}
