//! The log of a broken broker.

use std::ops::Range;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use inbox_conformance::async_trait;
use inbox_consumer::broker::{Excerpt, Log, LogProgress};
use inbox_consumer::{Broker, BrokerEvent, Committed, FetchLimit, Fetched, MemoryBroker};
use inbox_core::Result;

use crate::broken::Flaw;

pub(crate) const PARTITION: &str = "orders";

/// All messages of a queue, by their positions.
pub(crate) type Messages = Arc<Mutex<Vec<Fetched<u64>>>>;

pub(crate) struct BrokenLog {
    pub(crate) flaw: Flaw,
    pub(crate) queue: MemoryBroker,
    pub(crate) messages: Messages,
    pub(crate) is_closed: AtomicBool,
}

#[async_trait]
impl Log for BrokenLog {
    fn subscription(&self) -> String {
        "billing".into()
    }

    async fn progress(&self) -> Result<Vec<LogProgress>> {
        let events = self.queue.events();
        let delivered = events.iter().map(|(position, _)| position + 1).max().unwrap_or(0);
        let is_acked = |position: &usize| events.contains(&(*position, BrokerEvent::Acked));
        let floor = match self.flaw {
            Flaw::FloorAfterHighestAck => (0..delivered).rfind(is_acked).map_or(0, |highest| highest + 1),
            Flaw::FloorAtLastAck => (0..delivered).take_while(is_acked).last().unwrap_or(0),
            _ => (0..delivered).take_while(is_acked).count(),
        };
        let mut progress = LogProgress::new(PARTITION, "", floor as u64);
        (progress.delivered_until, progress.shared_until) = (delivered as u64, delivered as u64);
        progress.own_since = (self.flaw == Flaw::OwnsAllAcks).then_some(0);
        progress.is_over = self.is_closed.load(Ordering::Relaxed) && self.flaw != Flaw::NeverOver;
        Ok(vec![progress])
    }

    async fn read(&self, _: &str, positions: Range<u64>, limit: FetchLimit) -> Result<Excerpt> {
        let mut messages = self.messages.lock().unwrap().clone();
        messages.retain(|fetched| positions.contains(&fetched.receipt));
        let left_out = messages
            .get(limit.messages)
            .filter(|_| self.flaw != Flaw::EndIgnoresLimit);
        let end = left_out.map_or(positions.end, |next| next.receipt);
        messages.truncate(limit.messages);
        if messages.is_empty() && self.flaw == Flaw::ReadWaits {
            std::future::pending::<()>().await;
        }
        for fetched in &mut messages {
            match self.flaw {
                Flaw::ReadsOtherOrigin => fetched.message.origin.clear(),
                Flaw::AcksOnRead => {
                    let position = usize::try_from(fetched.receipt).unwrap();
                    self.queue.ack(Committed::for_tests(position)).await?;
                }
                _ => {}
            }
        }
        Ok(Excerpt::new(messages, end))
    }

    async fn end(&self, _: &str) -> Result<u64> {
        let count = self.messages.lock().unwrap().len() as u64;
        Ok(count - u64::from(self.flaw == Flaw::EndAtLastMessage))
    }
}
