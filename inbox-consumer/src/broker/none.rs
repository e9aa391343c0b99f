//! [`NoBroker`], for consumers whose only source is the store.

use std::convert::Infallible;
use std::time::Duration;

use async_trait::async_trait;
use inbox_core::Result;

use crate::broker::ids::IdSource;
use crate::broker::{Broker, Committed, Fetched};

/// The placeholder broker of [`Consumer::from_store`](crate::Consumer::from_store). It never delivers a message.
#[derive(Debug)]
#[non_exhaustive]
pub struct NoBroker;

#[async_trait]
impl Broker for NoBroker {
    type Receipt = Infallible;

    async fn fetch(&self, _: usize) -> Result<Vec<Fetched<Infallible>>> {
        Ok(Vec::new())
    }

    async fn ack(&self, delivery: Committed<Infallible>) -> Result<()> {
        match *delivery.receipt() {}
    }

    async fn nack(&self, delivery: &Infallible, _: Duration) -> Result<()> {
        match *delivery {}
    }

    async fn extend(&self, delivery: &Infallible) -> Result<()> {
        match *delivery {}
    }

    fn ack_deadline(&self) -> Option<Duration> {
        None
    }

    fn id_source(&self) -> Option<IdSource> {
        None
    }
}
