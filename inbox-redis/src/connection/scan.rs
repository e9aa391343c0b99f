//! [`Scan`], which lists keys without blocking the server.

use std::time::SystemTime;

use inbox_core::{Key, Result};
use redis::{Pipeline, Value as Reply, cmd};

use crate::connection::Connection;
use crate::record;
use crate::shared::Shared;

/// The usual step, which blocks the server for about a millisecond.
const STEP: u64 = 500;

/// Returns each key that exists during the whole scan at least once. Fails if the keys move to another server.
pub(crate) struct Scan<'a> {
    shared: &'a Shared,
    /// What is changed on this connection is changed on the server that is scanned.
    pub(crate) connection: Connection,
    pattern: String,
    /// The number of keys that one step looks at.
    pub(crate) step: u64,
    /// `None` after the last step.
    cursor: Option<u64>,
}

impl<'a> Scan<'a> {
    pub(crate) async fn starting_with(shared: &'a Shared, start: &str) -> Result<Self> {
        let literal = start.chars().flat_map(|character| ['\\', character]);
        Ok(Self {
            shared,
            connection: shared.connection().await?,
            pattern: literal.chain(['*']).collect(),
            step: STEP,
            cursor: Some(0),
        })
    }

    /// Returns the keys of the next step, which may be none, or `None` at the end.
    pub(crate) async fn next(&mut self) -> Result<Option<Vec<String>>> {
        let Some(cursor) = self.cursor else { return Ok(None) };
        let mut commands = Pipeline::with_capacity(2);
        commands
            .cmd("SCAN")
            .arg((cursor, "MATCH", &self.pattern, "COUNT", self.step));
        commands.cmd("GET").arg(&self.shared.keys.absent);
        let ((next, keys), _): ((u64, Vec<Vec<u8>>), Reply) = self.connection.send(&commands, "list keys").await?;
        self.cursor = (next != 0).then_some(next);
        Ok(Some(
            keys.iter().map(|key| String::from_utf8_lossy(key).into()).collect(),
        ))
    }

    /// Returns the records among some keys, with their times. Skips those that have expired.
    pub(crate) async fn records(&mut self, keys: &[String]) -> Result<Vec<(Key, SystemTime)>> {
        let records = keys
            .iter()
            .filter_map(|name| Some((name, self.shared.keys.parse_record(name)?)));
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
