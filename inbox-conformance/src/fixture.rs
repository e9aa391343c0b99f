//! [`Fixture`], through which the suite uses a store.

use std::net::SocketAddr;
use std::time::Duration;

use async_trait::async_trait;
use inbox_core::{Error, ErrorKind, InboxStore, Key, Result, Transactions, Upkeep};
use inbox_key_value::KeyValueInbox;

use crate::{AnyDatabase, Law};

/// The maximum time that the default [`Fixture::advance_clock`] waits.
const MAX_WAIT: Duration = Duration::from_secs(30);

/// Gives the suite **a new, empty place in your database**, such as a schema, a file or a key prefix. Remove that place
/// when the fixture is dropped.
///
/// Implement the three required methods, and [`advance_clock`](Self::advance_clock). Override the others if your store cannot
/// do something that the suite tests, or if it can do more than the default methods assume.
/// See the [crate's page](crate) for an example.
///
/// If a method returns an error, the law that called it fails.
#[async_trait]
pub trait Fixture: Send + Sync + 'static {
    /// The store under test.
    type Store: Transactions + Upkeep;

    /// Opens the store in this place, as another consumer process would do. Must not call [`Upkeep::setup`].
    ///
    /// Return a new store with its own connections each time, not a clone. Clones may share state in memory, but the
    /// laws should test the database. Four connections per store are enough.
    async fn connect(&self) -> Result<Self::Store>;

    /// Writes an effect with this name in the open transaction `tx`, as a handler would do. For example, inserts a row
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

    /// Returns the number of committed effects with this name, as seen from another connection.
    async fn count_effects(&self, name: &str) -> Result<u64>;

    /// Returns the reason why `law` does not apply to this store, which the report shows. By default, all laws apply.
    fn cannot(&self, law: Law) -> Option<String> {
        let _ = law;
        None
    }

    /// Returns `true` if the store has the [capability](crate::Capability) that `law` tests. The law then fails if the
    /// store lacks it. By default, the law is reported as not applying. A store promises timers with
    /// [`can_replace`](inbox_core::Pending::can_replace) instead.
    fn promises(&self, law: Law) -> bool {
        let _ = law;
        false
    }

    /// Returns `true` if the database calls conflicts "deadlock" even if nobody has waited, as Galera does for conflicts
    /// between its nodes. By default, a deadlock between batches counts as a mistake of the store.
    fn reports_conflicts_as_deadlocks(&self) -> bool {
        false
    }

    /// Returns the address of the database's server. The law [`Network`](Law::Network) then starts a TCP proxy for it on
    /// 127.0.0.1, and cuts connections during commits. Also implement [`connect_through`](Self::connect_through).
    ///
    /// The default is `None`, for an embedded database. The report then says that cut connections were not tested.
    fn server_address(&self) -> Option<SocketAddr> {
        None
    }

    /// Like [`connect`](Self::connect), but all connections go to `proxy` instead of the [server](Self::server_address). If
    /// the driver discovers the nodes of a cluster, turn that off.
    ///
    /// The default implementation returns [`ErrorKind::Unsupported`].
    async fn connect_through(&self, proxy: SocketAddr) -> Result<Self::Store> {
        let text = format!("the fixture cannot use the proxy at {proxy}; implement Fixture::connect_through");
        Err(Error::new(ErrorKind::Unsupported, text))
    }

    /// Ends `tx` by closing its connection, as a crash would. The default implementation only drops `tx`.
    async fn sever(&self, store: &Self::Store, tx: <Self::Store as InboxStore>::Tx) -> Result<()> {
        let _ = store;
        drop(tx);
        Ok(())
    }

    /// Ends `tx` with a statement such as `COMMIT`, which handlers must not do, and returns `true`. The default
    /// implementation returns `false`, which means that handlers cannot do this.
    async fn end_in_handler(&self, store: &Self::Store, tx: &mut <Self::Store as InboxStore>::Tx) -> Result<bool> {
        let _ = (store, tx);
        Ok(false)
    }

    /// Moves the **database's** clock forward, but not the consumer's.
    ///
    /// The default implementation waits for up to 30 seconds. For longer times, it returns [`ErrorKind::Unsupported`].
    /// The law [`Clock`](Law::Clock) needs longer times, so override this method or return a reason from
    /// [`cannot`](Self::cannot).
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

    /// Returns the names of the database's isolation levels, for [`begin_at`](Self::begin_at). By default, there is
    /// only one.
    fn isolation_levels(&self) -> Vec<String> {
        vec!["default".into()]
    }

    /// Begins a transaction at an isolation level. The default implementation calls [`Transactions::begin`].
    async fn begin_at(&self, store: &Self::Store, level: &str) -> Result<<Self::Store as InboxStore>::Tx> {
        let _ = level;
        store.begin().await
    }

    /// Creates a table that the store must be able to take over, such as one from an older version. Inserts one record
    /// and returns its key. By default, there is no such table.
    async fn make_older(&self) -> Result<Option<Key>> {
        Ok(None)
    }

    /// Opens the store with another name for its table or key prefix. The default implementation returns `None`, which
    /// means that the store has no such setting.
    ///
    /// The suite passes invalid and malicious names. It expects a store that works, or [`ErrorKind::InvalidInput`] with the
    /// name in its text.
    async fn connect_named(&self, name: &str) -> Option<Result<Self::Store>> {
        let _ = name;
        None
    }

    /// Opens the database of a [`KeyValueFixture`](crate::KeyValueFixture), for the law that tests it without the inbox.
    #[doc(hidden)]
    async fn key_value(&self) -> Option<Result<KeyValueInbox<AnyDatabase>>> {
        None
    }
}
