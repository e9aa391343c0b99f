//! Runs the laws on `MemoryInbox` with each wait policy.

use std::time::Duration;

use inbox_conformance::{Fixture, Law, async_trait};
use inbox_core::{InboxStore, MemoryInbox, Result, WaitPolicy};

struct MemoryFixture(MemoryInbox<Vec<String>>);

impl MemoryFixture {
    fn new(wait: WaitPolicy) -> Self {
        Self(MemoryInbox::with_state(Vec::new()).with_wait(wait))
    }
}

#[async_trait]
impl Fixture for MemoryFixture {
    type Store = MemoryInbox<Vec<String>>;

    async fn connect(&self) -> Result<Self::Store> {
        Ok(self.0.clone())
    }

    async fn write_effect(
        &self,
        _store: &Self::Store,
        tx: &mut <Self::Store as InboxStore>::Tx,
        name: &str,
    ) -> Result<()> {
        let name = name.to_owned();
        tx.apply(|effects| effects.push(name));
        Ok(())
    }

    async fn count_effects(&self, name: &str) -> Result<u64> {
        let count = |effects: &Vec<String>| effects.iter().filter(|effect| *effect == name).count();
        Ok(self.0.state(count) as u64)
    }

    fn cannot(&self, law: Law) -> Option<String> {
        let reason = match law {
            Law::FailedStatement | Law::EarlyEnd => "a handler only queues closures, so it runs no statements",
            Law::Network => "there is no server",
            Law::Upgrade | Law::BadInput => "there are no tables",
            _ => return None,
        };
        Some(reason.into())
    }

    fn isolation_levels(&self) -> Vec<String> {
        vec!["read committed".into()]
    }

    fn promises(&self, law: Law) -> bool {
        !matches!(law, Law::EnqueueLocks | Law::Listen)
    }

    async fn advance_clock(&self, store: &Self::Store, by: Duration) -> Result<()> {
        store.advance_clock(by);
        Ok(())
    }
}

mod wait {
    inbox_conformance::laws!(super::MemoryFixture::new(super::WaitPolicy::Wait));
}

mod dont_wait {
    inbox_conformance::laws!(super::MemoryFixture::new(super::WaitPolicy::DontWait));
}

mod at_most {
    inbox_conformance::laws!(super::MemoryFixture::new(super::WaitPolicy::AtMost(
        std::time::Duration::from_millis(10)
    )));
}
