//! The **conformance suite for brokers and publishers**. Requires the `brokers` feature.
//!
//! Implement a [`Fixture`] for your [`Broker`](inbox_consumer::Broker). Then [`broker_laws!`](crate::broker_laws)
//! creates one test per [`Law`]:
//!
//! ```
//! use std::time::Duration;
//!
//! use inbox_conformance::{async_trait, broker::Fixture};
//! use inbox_consumer::MemoryBroker;
//! use inbox_core::{Headers, Result};
//!
//! struct Queue(MemoryBroker);
//!
//! #[async_trait]
//! impl Fixture for Queue {
//!     type Broker = MemoryBroker;
//!
//!     async fn connect(&self) -> Result<MemoryBroker> {
//!         Ok(self.0.clone())
//!     }
//!
//!     async fn publish(&self, id: Option<&str>, headers: &Headers, payload: &[u8]) -> Result<()> {
//!         let id = id.map(|id| ("Message-Id", id.as_bytes()));
//!         self.0.publish_with_headers("orders", headers.iter().chain(id).collect(), payload);
//!         Ok(())
//!     }
//!
//!     async fn disconnect(&self) -> Result<()> {
//!         Ok(()) // Memory has no connections.
//!     }
//! }
//!
//! inbox_conformance::broker_laws!(Queue(MemoryBroker::with_ack_deadline(Duration::from_secs(1))));
//! # fn main() {}
//! ```

mod client;
mod context;
mod fixture;
mod law;
mod laws;
mod outcome;
mod run;

pub use fixture::{Fixture, Publishing};
pub use law::Law;
pub use outcome::{Failure, Outcome};
pub use run::run_law;
#[doc(hidden)]
pub use run::test_law;

/// Generates one `#[test]` per [broker law](crate::broker::Law) (a rule that brokers must obey). See
/// [`broker`](crate::broker) for an example.
///
/// The argument is an expression that returns your [`Fixture`](crate::broker::Fixture) implementation. The expression
/// is evaluated once per test, and may contain `.await`. Each test has its own tokio runtime with two threads.
#[macro_export]
macro_rules! broker_laws {
    ($fixture:expr $(,)?) => {
        $crate::__each_broker_law! { __broker_law_tests! { ($fixture) } }
    };
}

#[doc(hidden)]
#[macro_export]
macro_rules! __broker_law_tests {
    (($fixture:expr) $($law:ident $name:ident $promise:literal;)*) => {
        fn __test(law: $crate::broker::Law) {
            $crate::broker::test_law(law, async || $fixture);
        }

        $(
            #[doc = $promise]
            #[test]
            fn $name() {
                __test($crate::broker::Law::$law);
            }
        )*
    };
}
