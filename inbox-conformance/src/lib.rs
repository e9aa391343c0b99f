//! The **conformance suite for inbox stores**. Run it against a store that you write for your own database.
//!
//! If your store is built on the `KeyValue` trait from `inbox-key-value`, [`KeyValueFixture`] is all you need.
//! Otherwise, implement [`InboxStore`](inbox_core::InboxStore) for your database and a [`Fixture`] for the tests. The
//! suite exercises concurrent consumers, rollbacks, lost connections and cancelled calls. Each test checks one rule,
//! called a [`Law`]. For every law that your store breaks, the suite reports what happened and the likely cause.
//!
//! ```
//! use inbox_conformance::{Fixture, Law, async_trait, run};
//! use inbox_core::{InboxStore, MemoryInbox, Result};
//!
//! /// An empty namespace. Here it is the memory that the stores share; for a database, it is a schema or a file.
//! struct Place(MemoryInbox<Vec<String>>);
//!
//! #[async_trait]
//! impl Fixture for Place {
//!     type Store = MemoryInbox<Vec<String>>;
//!
//!     async fn connect(&self) -> Result<Self::Store> {
//!         Ok(self.0.clone())
//!     }
//!
//!     async fn write_effect(
//!         &self,
//!         _store: &Self::Store,
//!         tx: &mut <Self::Store as InboxStore>::Tx,
//!         name: &str,
//!     ) -> Result<()> {
//!         let name = name.to_owned();
//!         tx.apply(|effects| effects.push(name));
//!         Ok(())
//!     }
//!
//!     async fn count_effects(&self, name: &str) -> Result<u64> {
//!         Ok(self.0.state(|effects| effects.iter().filter(|effect| *effect == name).count() as u64))
//!     }
//!
//!     async fn advance_clock(&self, store: &Self::Store, by: std::time::Duration) -> Result<()> {
//!         store.advance_clock(by);
//!         Ok(())
//!     }
//!
//!     fn isolation_levels(&self) -> Vec<String> {
//!         vec!["read committed".into()]
//!     }
//!
//!     fn cannot(&self, law: Law) -> Option<String> {
//!         let reason = match law {
//!             Law::FailedStatement | Law::EarlyEnd => "handlers run no statements",
//!             Law::Network => "there is no server",
//!             Law::Upgrade | Law::BadInput => "there are no tables",
//!             _ => return None,
//!         };
//!         Some(reason.into())
//!     }
//! }
//!
//! # #[tokio::main] async fn main() {
//! let report = run(async || Place(MemoryInbox::with_state(Vec::new()))).await;
//! println!("{report}");
//! assert!(report.is_verified());
//! # }
//! ```
//!
//! For a SQL database, start from the store and fixture in the repository's `examples/custom-store` (`plain_sql.rs`).
//!
//! # The verdict
//!
//! Several required tests need an optional [`Fixture`] method, such as [`Fixture::fail_statement`]. Without the method,
//! the rule is **not verified**: no check has failed, but the store may still lose messages. The [`Report`] starts
//! with a verdict that lists each such rule, its risk and the method to implement. If a rule **cannot apply** to your
//! database, return the reason from [`Fixture::cannot`] instead.
//!
//! [`Report::is_verified`] and [`laws!`] accept a store only if no test fails and no required rule is
//! left unverified.
//!
//! # Further checks
//!
//! The [`Report`] also lists each optional [`Capability`] as passed, failed or absent, explains what users lose without
//! it, and shows the store's [per-message latency](Timing) with a small and a large backlog.
//!
//! To generate one `#[test]` per law instead, use [`laws!`]. To test crash safety, [`kill_test`] kills processes while
//! they use your store.
//!
//! The laws allow for different designs. For example, a store may make a claim wait for another transaction or return
//! `InFlight`, allow only one writer, or reject one of two conflicting commits. If your store lacks a capability, that
//! capability's laws are skipped, unless [`Fixture::promises`] says that the store should have it.
//!
//! If the database has a server, give the suite [its address](Fixture::server_address) so that it can test broken
//! connections.
//!
//! To run many more consumers and rounds, set the environment variable `INBOX_CONFORMANCE_HEAVY=1`.
//!
//! With the `brokers` feature, the `broker` module provides a suite for brokers and publishers, and
//! [`Law::Outcomes`] also runs a real consumer on the store.

mod any_database;
mod applicability;
#[cfg(feature = "brokers")]
pub mod broker;
mod capability;
mod consumer;
mod context;
mod diagnosis;
mod erased;
mod fixture;
mod gap;
mod harness;
mod key_value;
mod kills;
mod law;
mod laws;
mod operation;
mod options;
mod pending;
mod proxy;
mod report;
mod run;
mod timing;

#[doc(hidden)]
pub use any_database::AnyDatabase;
pub use capability::{Capability, Support};
pub use fixture::Fixture;
#[doc(hidden)]
pub use harness::{Test, test};
/// Re-exported because implementations of [`Fixture`] need it.
pub use inbox_core::async_trait;
pub use key_value::KeyValueFixture;
pub use kills::kill_test;
pub use law::Law;
pub use options::Options;
pub use report::{Failure, LawReport, Outcome, Report};
pub use run::{run, run_law, run_with};
pub use timing::{Measurement, Timing, Work};

/// Generates one `#[test]` per [`Law`]. Each test runs on the fixture that the given expression returns.
///
/// A required test also fails if its rule is [not verified](crate#the-verdict) because the fixture lacks a method.
///
/// The expression runs once per test, and may contain `.await`. To test several configurations of a store, use one
/// module for each:
///
/// ```
/// # use inbox_conformance::{Fixture, async_trait};
/// # use inbox_core::{InboxStore, MemoryInbox, Result, WaitPolicy};
/// # struct Place(MemoryInbox<Vec<String>>);
/// # impl Place {
/// #     async fn new(wait: WaitPolicy) -> Self { Self(MemoryInbox::with_state(Vec::new()).with_wait(wait)) }
/// # }
/// # #[async_trait]
/// # impl Fixture for Place {
/// #     type Store = MemoryInbox<Vec<String>>;
/// #     async fn connect(&self) -> Result<Self::Store> { Ok(self.0.clone()) }
/// #     async fn write_effect(
/// #         &self, _: &Self::Store, tx: &mut <Self::Store as InboxStore>::Tx, name: &str,
/// #     ) -> Result<()> {
/// #         let name = name.to_owned();
/// #         tx.apply(|effects| effects.push(name));
/// #         Ok(())
/// #     }
/// #     async fn count_effects(&self, name: &str) -> Result<u64> {
/// #         Ok(self.0.state(|effects| effects.iter().filter(|effect| *effect == name).count() as u64))
/// #     }
/// # }
/// mod waiting {
///     # use inbox_core::WaitPolicy;
///     inbox_conformance::laws!(super::Place::new(WaitPolicy::Wait).await);
/// }
/// mod not_waiting {
///     # use inbox_core::WaitPolicy;
///     inbox_conformance::laws!(super::Place::new(WaitPolicy::DontWait).await);
/// }
/// # fn main() {}
/// ```
///
/// Each test has its own tokio runtime with two threads.
///
/// The macro also generates a test that prints the [`Report`], with the store's capabilities and timings. That test
/// runs all laws again, so it is ignored by default. Run it with `cargo test conformance_report -- --ignored`.
#[macro_export]
macro_rules! laws {
    ($fixture:expr $(,)?) => {
        $crate::__each_law! { __law_tests! { ($fixture) } }
    };
}

#[doc(hidden)]
#[macro_export]
macro_rules! __law_tests {
    (($fixture:expr) $($law:ident $name:ident $promise:literal;)*) => {
        fn __test(test: $crate::Test) {
            $crate::test(test, async || $fixture);
        }

        #[test]
        #[ignore = "prints the verdict, capabilities and latency; run it with --ignored"]
        fn conformance_report() {
            __test($crate::Test::Report);
        }

        $(
            #[doc = $promise]
            #[test]
            fn $name() {
                __test($crate::Test::Law($crate::Law::$law));
            }
        )*
    };
}
