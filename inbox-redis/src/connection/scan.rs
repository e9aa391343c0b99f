//! [`Scan`], which lists keys without blocking the server.

use std::time::SystemTime;

use inbox_core::{Key, Result};
use redis::{Cmd, Value as Reply, cmd};

use super::{Connection, Database, Purpose, pipeline};
use crate::schema::record;

/// The default `COUNT` for `SCAN`. A page of this size blocks the server for about a millisecond.
const PAGE_SIZE: u64 = 500;

/// A `SCAN` cursor. Yields every key that exists throughout the scan at least once, and fails if the keys move to
/// another server.
pub(crate) struct Scan<'a> {
    db: &'a Database,
    /// The scan's connection. Use it for writes that must reach the same server as the scan, even after a failover.
    pub(crate) connection: Connection,
    pattern: String,
    /// The number of keys that each `SCAN` call examines (`COUNT`).
    pub(crate) page_size: u64,
    /// The cursor of the next page, or `None` after the last page.
    pub(crate) cursor: Option<u64>,
}

impl<'a> Scan<'a> {
    pub(crate) async fn starting_with(db: &'a Database, start: &str) -> Result<Self> {
        let literal = start.chars().flat_map(|character| ['\\', character]);
        Ok(Self {
            db,
            connection: Connection::open_limited(&db.pool, &db.pool.scans, Purpose::Commands).await?,
            pattern: literal.chain(['*']).collect(),
            page_size: PAGE_SIZE,
            cursor: Some(0),
        })
    }

    /// Returns the next page of keys, which may be empty, or `None` when the scan is complete.
    pub(crate) async fn next(&mut self) -> Result<Option<Vec<String>>> {
        let Some(cursor) = self.cursor else { return Ok(None) };
        let arguments = (cursor, "MATCH", &self.pattern, "COUNT", self.page_size);
        let commands = pipeline([cmd("SCAN").arg(arguments).take(), Cmd::get(&self.db.keys.absent)]);
        let ((next, keys), _): ((u64, Vec<Vec<u8>>), Reply) = self.connection.send(&commands, "list keys").await?;
        self.cursor = (next != 0).then_some(next);
        let names = keys.iter().map(|key| String::from_utf8_lossy(key).into());
        Ok(Some(names.collect()))
    }

    /// Reads the records of processed messages among `keys`, and returns each record's key and timestamp. Skips other
    /// kinds of keys, and records that have expired.
    pub(crate) async fn records(&mut self, keys: &[String]) -> Result<Vec<(Key, SystemTime)>> {
        let parse = |name: &String| self.db.keys.parse_record(name);
        let records = keys.iter().filter_map(|name| Some((name, parse(name)?)));
        let (names, records): (Vec<&String>, Vec<Key>) = records.unzip();
        if names.is_empty() {
            return Ok(Vec::new());
        }
        let values: Vec<Option<String>> = self.connection.run(cmd("MGET").arg(&names), "read records").await?;
        let mut times = Vec::with_capacity(records.len());
        for ((key, name), value) in records.into_iter().zip(names).zip(values) {
            let processed = value.map(|value| record::read(name, &value)).transpose()?;
            times.extend(processed.and_then(|processed| Some((key, processed.at?))));
        }
        Ok(times)
    }
}
