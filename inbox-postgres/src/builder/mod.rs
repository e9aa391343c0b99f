//! [`Builder`]: the options of a store.

#[cfg(feature = "sqlx")]
mod connect;
#[cfg(feature = "tokio-postgres")]
mod listen_with;

use std::sync::Arc;
use std::time::Duration;

use inbox_core::store::internal::IDLE_MARGIN;
use inbox_core::{Error, ErrorKind, Result, WaitPolicy};
use parking_lot::Mutex;
#[cfg(feature = "sqlx")]
use sqlx::PgPool;

use crate::checkpoints::CheckpointsState;
use crate::claim::Records;
use crate::connection::Spares;
use crate::driver::Pool;
use crate::pending::PendingTableState;
use crate::schema::Names;
use crate::store::{Parts, PostgresInbox};
use crate::transaction::{Database, Guard, Setups};
use crate::upkeep::UpkeepState;

impl<P: Pool> PostgresInbox<P> {
    /// Creates a store that uses the table `inbox_events` in the first schema of the connection's `search_path`.
    pub fn new(pool: P) -> Self {
        match Self::builder(pool).build() {
            Ok(store) => store,
            Err(_) => unreachable!("the default names are valid"),
        }
    }

    /// Returns a builder, with which you can set the schema, the table, and other options.
    pub fn builder(pool: P) -> Builder<P> {
        Builder {
            spares: Spares::of(&pool),
            #[cfg(feature = "sqlx")]
            is_pool_of_connect: connect::is_from_connect(&pool),
            #[cfg(not(feature = "sqlx"))]
            is_pool_of_connect: false,
            chains_transactions: None,
            pool,
            schema: None,
            table: "inbox_events".into(),
            wait: WaitPolicy::Wait,
            longest_wait: Duration::from_secs(5),
            prepared: true,
            strictness: Strictness::Off,
            partitions: 1,
            has_wakeups: true,
            is_optimistic: true,
            has_functions: false,
        }
    }
}

/// Builds a [`PostgresInbox`]. Call [`PostgresInbox::builder`] to get one.
#[derive(Debug, Clone)]
#[must_use]
#[allow(clippy::struct_excessive_bools, reason = "the options are independent")]
pub struct Builder<#[cfg(feature = "sqlx")] P = PgPool, #[cfg(not(feature = "sqlx"))] P> {
    pool: P,
    spares: Arc<Spares>,
    schema: Option<String>,
    table: String,
    wait: WaitPolicy,
    longest_wait: Duration,
    prepared: bool,
    is_pool_of_connect: bool,
    /// `None` unless the application has chosen.
    chains_transactions: Option<bool>,
    strictness: Strictness,
    partitions: u16,
    has_wakeups: bool,
    is_optimistic: bool,
    has_functions: bool,
}

#[derive(Debug, Clone, Copy)]
enum Strictness {
    Off,
    On,
    /// Asked for, but the driver could return a read-only session to the pool.
    Unsupported,
}

impl<P> Builder<P> {
    /// Sets the schema of the table. By default, the connection's `search_path` determines the schema.
    ///
    /// The name is quoted in SQL, so it is case-sensitive and may contain dots.
    pub fn schema(mut self, schema: impl Into<String>) -> Self {
        self.schema = Some(schema.into());
        self
    }

    /// Sets the name of the table. The default is `inbox_events`.
    pub fn table(mut self, table: impl Into<String>) -> Self {
        self.table = table.into();
        self
    }

    /// Sets what a claim does if another open transaction has claimed the message. The default is [`WaitPolicy::Wait`].
    ///
    /// With the other policies, a claim takes three round trips instead of one.
    pub const fn wait(mut self, wait: WaitPolicy) -> Self {
        self.wait = wait;
        self
    }

    /// Sets how long the store's transactions wait for a lock. The default is 5 seconds. After that, the statement
    /// fails with [`ErrorKind::Busy`], which is retryable.
    ///
    /// This sets PostgreSQL's `lock_timeout` for the whole transaction, so it also applies to the handler's statements.
    /// In transactions that you begin yourself, your own `lock_timeout` applies.
    ///
    /// It also takes this long, and ten seconds more, to notice that a connection is lost.
    pub const fn longest_wait(mut self, longest: Duration) -> Self {
        self.longest_wait = longest;
        self
    }

    /// Sets whether to use prepared statements. The default is `true`.
    ///
    /// Set this to `false` if you use a pooler in transaction mode that does not support prepared statements, such as
    /// PgBouncer with `max_prepared_statements = 0`. With sqlx, each statement then takes an additional round trip.
    /// It also turns off the default of [`chained_transactions`](Self::chained_transactions).
    ///
    /// SeaORM and diesel-async always prepare statements.
    pub const fn prepared_statements(mut self, prepared: bool) -> Self {
        self.prepared = prepared;
        self
    }

    /// Sets whether to keep a handler's own `COMMIT` or `ROLLBACK` from storing anything. The default is `false`, which
    /// only refuses a `COMMIT` in a batch.
    ///
    /// With `true`, a handler's `COMMIT` ends the connection, and writes after its `ROLLBACK` fail. So a crash at
    /// that moment cannot lose or repeat an effect. Each commit closes all cursors of its connection.
    ///
    /// **Do not use this with a pooler in transaction mode**, such as PgBouncer. It sets `default_transaction_read_only`
    /// for the session, and after a failure, the pooler would pass that session to other clients. SeaORM could do the
    /// same, so [`build`](Self::build) refuses it.
    pub const fn strict_transactions(mut self, is_strict: bool) -> Self
    where
        P: Pool,
    {
        self.strictness = match (is_strict, P::ALWAYS_CLOSES) {
            (false, _) => Strictness::Off,
            (true, true) => Strictness::On,
            (true, false) => Strictness::Unsupported,
        };
        self
    }

    /// Sets whether a busy consumer keeps a connection, and begins its next transaction in the request of the commit.
    /// The default is `true` for the pool of `PostgresInbox::connect` with
    /// [prepared statements](Self::prepared_statements), and otherwise `false`.
    ///
    /// **Neither the pool's hooks nor PgBouncer's `server_reset_query_always` act between these transactions.** Turn
    /// this off if they reset what a handler has set for the session, such as a tenant's role or `search_path`.
    ///
    /// A commit returns the connection after 16 transactions or 100 ms, if the pool has no free one, and if no message
    /// is ready. The option acts only with sqlx, and not with strict transactions, synchronous standbys, shards, steps
    /// or `compare_payloads` on a broker's consumer.
    pub const fn chained_transactions(mut self, are_chained: bool) -> Self {
        self.chains_transactions = Some(are_chained);
        self
    }

    /// Sets into how many partitions `setup` divides a new table of records, by a hash of the message id. The default is
    /// 1, which is a plain table. An existing table stays as it is, and works with any value.
    ///
    /// PostgreSQL can vacuum partitions in parallel, which helps with hundreds of millions of records.
    pub const fn hash_partitions(mut self, partitions: u16) -> Self {
        self.partitions = partitions;
        self
    }

    /// Sets whether enqueued messages wake the consumers of other processes, and whether this store's consumers listen for
    /// that. The default is `true`. Consumers poll in any case, so a lost wake-up only delays a message.
    ///
    /// Sending and listening each take one connection outside the pool, which all stores on the pool share. The `NOTIFY`
    /// is not part of your transaction. Listening does not work through a pooler in transaction mode. With
    /// tokio-postgres, it needs the option `listen_with`.
    pub const fn wakeups(mut self, has_wakeups: bool) -> Self {
        self.has_wakeups = has_wakeups;
        self
    }

    /// Sets whether batches of 50 or more messages are claimed with a plain `INSERT` while duplicates are rare. The default is
    /// `true`, which saves the server about a third of a claim's work. The answers are the same either way.
    ///
    /// After an unexpected duplicate, the server logs a violation of the primary key. The store then claims that batch again,
    /// and uses `ON CONFLICT` for the next ten minutes. Set this to `false` if such an entry would raise an alarm.
    pub const fn optimistic_batches(mut self, is_optimistic: bool) -> Self {
        self.is_optimistic = is_optimistic;
        self
    }

    /// Sets whether `setup` and [`setup_sql`](PostgresInbox::setup_sql) install the functions `inbox_enqueue`, `inbox_send` and
    /// `inbox_message_id`. The default is `false`, which leaves installed ones as they are.
    ///
    /// With them, a trigger or a service in another language can use the queue and the outbox. Ids that are no UUIDs need the
    /// extension `pgcrypto`. With another [table](Self::table), the names begin like that of its pending messages.
    pub const fn sql_functions(mut self, has_functions: bool) -> Self {
        self.has_functions = has_functions;
        self
    }

    /// Creates the store, without connecting to the database.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::InvalidInput`] if a name is empty, contains a control character, or is too long. The limit
    /// is 63 bytes for a schema and 50 bytes for a table. Also if the number of partitions is not from 1 to 256.
    /// Returns [`ErrorKind::Unsupported`] for strict transactions with SeaORM.
    pub fn build(self) -> Result<PostgresInbox<P>> {
        let names = Names::new(self.schema.as_deref(), &self.table)?;
        if !(1..=256).contains(&self.partitions) {
            let given = self.partitions.to_string();
            return Err(Error::invalid("number of partitions", &given, "use 1 to 256"));
        }
        let guard = match self.strictness {
            Strictness::Off => Guard::NoMessage,
            Strictness::On => Guard::Strict,
            Strictness::Unsupported => {
                let message = "this driver cannot close connections, so strict transactions could leave read-only \
                               sessions in its pool; remove `strict_transactions`, or use another driver";
                return Err(Error::new(ErrorKind::Unsupported, message));
            }
        };
        let in_flight_after = match self.wait {
            WaitPolicy::Wait => None,
            WaitPolicy::DontWait => Some(Duration::ZERO),
            WaitPolicy::AtMost(longest) => Some(longest),
        };
        let longest_call = self.longest_wait.max(in_flight_after.unwrap_or_default());
        // Without prepared statements, there is probably a pooler, which may reset the session after each transaction.
        let chains_by_default = self.is_pool_of_connect && self.prepared;
        let db = Database {
            pool: self.pool,
            spares: self.spares,
            names: Arc::new(names),
            setups: Arc::new(Setups::new(self.longest_wait)),
            guard,
            own_idle_limit: longest_call.saturating_add(IDLE_MARGIN),
            prepared: self.prepared,
            chains_transactions: self.chains_transactions.unwrap_or(chains_by_default),
        };
        Ok(PostgresInbox {
            parts: Arc::new(Parts {
                records: Records::new(&db, in_flight_after, self.is_optimistic),
                pending: PendingTableState::new(&db.names, &db.spares, self.has_wakeups),
                checkpoints: CheckpointsState::new(&db.names),
                upkeep: UpkeepState::new(&db.names, self.partitions, self.has_functions),
                churn: Mutex::default(),
            }),
            db,
            longest_wait: self.longest_wait,
        })
    }
}
