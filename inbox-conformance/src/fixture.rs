//! [`Fixture`], which connects the suite to the store under test.

use std::net::SocketAddr;
use std::time::Duration;

use async_trait::async_trait;
use inbox_core::{Error, ErrorKind, InboxStore, Key, Result, Transactions, Upkeep};
use inbox_key_value::KeyValueInbox;

use crate::gap::note_default;
use crate::{AnyDatabase, Law};

/// The level that the default [`Fixture::isolation_levels`] returns.
pub(crate) const UNNAMED_LEVEL: &str = "default";

/// The maximum time that the default [`Fixture::advance_clock`] waits.
const MAX_WAIT: Duration = Duration::from_secs(30);

/// Gives the suite **a new, empty namespace in your database**, such as a schema, a file or a key prefix. Remove the
/// namespace when the fixture is dropped.
///
/// Three methods are required. Without the following ones, the suite reports a required rule as [not
/// verified](crate#the-verdict). Implement each of them, or declare in [`cannot`](Self::cannot) why its test cannot
/// apply to your database.
///
/// | method | test |
/// | --- | --- |
/// | [`fail_statement`](Self::fail_statement) | [`Law::FailedStatement`] |
/// | [`end_in_handler`](Self::end_in_handler) | [`Law::EarlyEnd`], and part of [`Law::Rollback`] |
/// | [`server_address`](Self::server_address), [`connect_through`](Self::connect_through) | [`Law::Network`] |
/// | [`advance_clock`](Self::advance_clock) | [`Law::Clock`], and part of [`Law::Purge`] |
/// | [`isolation_levels`](Self::isolation_levels), [`begin_at`](Self::begin_at) | part of [`Law::Isolation`] |
/// | [`make_older`](Self::make_older) | [`Law::Upgrade`] |
/// | [`connect_named`](Self::connect_named) | [`Law::BadInput`] |
///
/// If a method returns an error, the [`Law`] (conformance test) that called it fails.
#[async_trait]
pub trait Fixture: Send + Sync + 'static {
    /// The store under test.
    type Store: Transactions + Upkeep;

    /// Opens the store in this fixture's namespace, as another consumer process would. Must not call [`Upkeep::setup`].
    ///
    /// Return a new store with its own connections each time, not a clone. Clones may share in-memory state, which
    /// would keep the suite from testing the database. Four connections per store are enough.
    async fn connect(&self) -> Result<Self::Store>;

    /// Writes an effect called `name` in the open transaction `tx`, as a handler would, for example by inserting a row
    /// into a table. That table must exist before [`Upkeep::setup`] is called.
    ///
    /// If the driver returns an error, attach it as the [source](Error::with_source), so that the store can [classify
    /// it](Transactions::classify).
    async fn write_effect(
        &self,
        store: &Self::Store,
        tx: &mut <Self::Store as InboxStore>::Tx,
        name: &str,
    ) -> Result<()>;

    /// Returns how many [`write_effect`](Self::write_effect) calls with this name have been committed, as seen from
    /// another connection.
    async fn count_effects(&self, name: &str) -> Result<u64>;

    /// Returns the reason why `law`, one of the suite's tests, cannot apply to this store, for example because
    /// an embedded database has no network. The suite then skips that test and prints the reason in its report. The
    /// rule counts as not applicable rather than as [not verified](crate#the-verdict). By default, all tests apply.
    fn cannot(&self, law: Law) -> Option<String> {
        let _ = law;
        None
    }

    /// Returns `true` if the store is meant to have the optional [capability](crate::Capability) that the test `law`
    /// covers.
    ///
    /// This decides what happens if the capability is missing. With `true`, the test fails. With `false`, the default,
    /// the test is reported as not applicable.
    ///
    /// A test that needs [`fail_statement`](Self::fail_statement) or a similar method ignores this method, except for
    /// [`Law::Clock`]; use the [strict check](crate#the-verdict) for those.
    fn promises(&self, law: Law) -> bool {
        let _ = law;
        false
    }

    /// Returns `true` if the database reports conflicts as deadlocks even when no transaction waited, as Galera does
    /// for conflicts between nodes. By default, a deadlock between batches counts as a bug in the store.
    fn reports_conflicts_as_deadlocks(&self) -> bool {
        false
    }

    /// Returns the address of the database server. The [`Network`](Law::Network) law then starts a TCP proxy to it on
    /// 127.0.0.1 and cuts connections during commits. Also implement [`connect_through`](Self::connect_through).
    ///
    /// The default is `None`, which leaves the rule unverified. For an embedded database, return a reason from
    /// [`cannot`](Self::cannot).
    fn server_address(&self) -> Option<SocketAddr> {
        None
    }

    /// Like [`connect`](Self::connect), but all connections must go to `proxy` instead of the
    /// [server](Self::server_address). Disable any cluster node discovery in the driver, because it would bypass the
    /// proxy.
    ///
    /// The default implementation returns [`ErrorKind::Unsupported`].
    async fn connect_through(&self, proxy: SocketAddr) -> Result<Self::Store> {
        let text = format!("the fixture cannot use the proxy at {proxy}; implement Fixture::connect_through");
        Err(Error::new(ErrorKind::Unsupported, text))
    }

    /// Ends `tx` by closing its connection, as a crash would. The default implementation only drops `tx`, which is
    /// enough if the [`Network`](Law::Network) test runs or cannot apply.
    async fn sever(&self, store: &Self::Store, tx: <Self::Store as InboxStore>::Tx) -> Result<()> {
        let _ = store;
        note_default();
        drop(tx);
        Ok(())
    }

    /// Runs a statement in `tx` that fails, such as `SELECT 1 / 0`, ignores its error as a careless handler would, and
    /// returns `true`. If the database runs commands only at commit, as Redis does, queue a command that will fail.
    ///
    /// The statement must reach the database, and must not write an effect. The default implementation returns `false`,
    /// which leaves [`Law::FailedStatement`] unverified.
    async fn fail_statement(&self, store: &Self::Store, tx: &mut <Self::Store as InboxStore>::Tx) -> Result<bool> {
        let _ = (store, tx);
        Ok(false)
    }

    /// Ends `tx` with a statement such as `COMMIT`, as a misbehaving handler would, and returns `true`. The default
    /// implementation returns `false`, which leaves [`Law::EarlyEnd`] unverified.
    async fn end_in_handler(&self, store: &Self::Store, tx: &mut <Self::Store as InboxStore>::Tx) -> Result<bool> {
        let _ = (store, tx);
        Ok(false)
    }

    /// Moves the **database's** clock forward, but not the consumer's.
    ///
    /// The default implementation sleeps for `by` if that is at most 30 seconds, and otherwise returns
    /// [`ErrorKind::Unsupported`]. That leaves [`Law::Clock`] unverified, because the test needs to skip hours.
    ///
    /// If you cannot move the clock, subtract `by` from all stored times instead. That is enough for every test except
    /// `Law::Clock`, so return a reason for that test from [`cannot`](Self::cannot).
    async fn advance_clock(&self, store: &Self::Store, by: Duration) -> Result<()> {
        let _ = store;
        if by > MAX_WAIT {
            return Err(Error::new(
                ErrorKind::Unsupported,
                "the fixture cannot advance the database's clock; implement Fixture::advance_clock, or return a \
                 reason from Fixture::cannot for Law::Clock",
            ));
        }
        tokio::time::sleep(by).await;
        Ok(())
    }

    /// Returns the names of the database's isolation levels, which the suite passes to [`begin_at`](Self::begin_at).
    ///
    /// If the store's transactions always run at one level, return its name, and keep the default `begin_at`. The
    /// default implementation returns `["default"]`, which leaves [`Law::Isolation`] partly unverified.
    fn isolation_levels(&self) -> Vec<String> {
        vec![UNNAMED_LEVEL.into()]
    }

    /// Begins a transaction at an isolation level. The default implementation calls [`Transactions::begin`].
    async fn begin_at(&self, store: &Self::Store, level: &str) -> Result<<Self::Store as InboxStore>::Tx> {
        let _ = level;
        note_default();
        store.begin().await
    }

    /// Prepares the upgrade test, which checks that setup keeps existing data.
    ///
    /// Create the store's table as it could exist before setup, for example as an older version left it. Insert one
    /// record, and return its key. The default returns `None`, which leaves [`Law::Upgrade`] unverified.
    async fn make_older(&self) -> Result<Option<Key>> {
        Ok(None)
    }

    /// Opens the store with a custom table name or key prefix. The default implementation returns `None`, which leaves
    /// [`Law::BadInput`] unverified.
    ///
    /// The suite passes invalid and malicious names. It expects either a working store or an
    /// [`ErrorKind::InvalidInput`] error whose message contains the name.
    async fn connect_named(&self, name: &str) -> Option<Result<Self::Store>> {
        let _ = name;
        None
    }

    /// Opens the database of a [`KeyValueFixture`](crate::KeyValueFixture), so that the `key_value` tests can call the
    /// database directly. Other fixtures return `None`.
    #[doc(hidden)]
    async fn key_value(&self) -> Option<Result<KeyValueInbox<AnyDatabase>>> {
        None
    }
}
