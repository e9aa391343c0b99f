use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::atomic::Ordering;
use std::time::Duration;

use inbox_conformance::{Fixture, Law};
use inbox_core::{ConsumerGroup, Error, ErrorKind, Key, Result, async_trait};
use inbox_redis::redis::cmd;
use inbox_redis::{RedisInbox, RedisTx};
use inbox_test_servers::with_address;

use crate::{Database, address, id};

#[async_trait]
impl Fixture for Database {
    type Store = RedisInbox;

    async fn connect(&self) -> Result<RedisInbox> {
        RedisInbox::builder()
            .prefix(&self.prefix)
            .connect(self.url.as_str())
            .await
    }

    fn server_address(&self) -> Option<SocketAddr> {
        address(&self.url).to_socket_addrs().unwrap().next()
    }

    async fn connect_through(&self, proxy: SocketAddr) -> Result<RedisInbox> {
        let url = with_address(&self.url, proxy);
        RedisInbox::builder().prefix(&self.prefix).connect(url.as_str()).await
    }

    async fn write_effect(&self, _store: &RedisInbox, tx: &mut RedisTx, name: &str) -> Result<()> {
        tx.pipe().incr(self.effect(name), 1);
        Ok(())
    }

    async fn count_effects(&self, name: &str) -> Result<u64> {
        Ok(self.count_effects(name).await)
    }

    fn cannot(&self, law: Law) -> Option<String> {
        let reason = match law {
            Law::Purge | Law::Clock if self.clock.is_none() => "this server's clock cannot be moved",
            Law::EarlyEnd => "a handler only queues commands, and the store sends MULTI and EXEC at commit",
            _ => return None,
        };
        Some(reason.into())
    }

    async fn advance_clock(&self, _store: &RedisInbox, by: Duration) -> Result<()> {
        let unsupported = || Error::new(ErrorKind::Unsupported, "this server's clock cannot be moved");
        let (clock, ahead) = self.clock.as_ref().ok_or_else(unsupported)?;
        let seconds = i64::try_from(by.as_millis().div_ceil(1_000)).unwrap();
        clock.set_ahead(ahead.fetch_add(seconds, Ordering::Relaxed) + seconds);
        Ok(())
    }

    fn promises(&self, law: Law) -> bool {
        law != Law::RecordAges
    }

    fn isolation_levels(&self) -> Vec<String> {
        vec!["MULTI and EXEC".into()]
    }

    async fn fail_statement(&self, _store: &RedisInbox, tx: &mut RedisTx) -> Result<bool> {
        // Redis queues this command, fails it during EXEC, and still runs the others.
        tx.pipe().incr(self.effect("invalid"), "not a number");
        Ok(true)
    }

    /// Writes a record in the format of schema version 1.
    async fn make_older(&self) -> Result<Option<Key>> {
        let id = id("older");
        let key = format!("{}:{{{id}}}:billing:{id}", self.prefix);
        let record = "2026-12-25T00:48:58.038Z claim=78faa8a509f044c68b8901a8ac8c1013";
        self.run::<()>(cmd("SETEX").arg((key, 3_600, record))).await;
        Ok(Some(Key::new(ConsumerGroup::new("billing")?, id)))
    }

    async fn sever(&self, _store: &RedisInbox, mut tx: RedisTx) -> Result<()> {
        let connection: u64 = tx.query(cmd("CLIENT").arg("ID")).await?;
        self.run_words(&format!("CLIENT KILL ID {connection}")).await;
        Ok(())
    }

    async fn connect_named(&self, name: &str) -> Option<Result<RedisInbox>> {
        let builder = RedisInbox::builder().prefix(format!("{}:{name}", self.prefix));
        Some(builder.connect(self.url.as_str()).await)
    }
}

inbox_conformance::laws!(Database::private().await);
