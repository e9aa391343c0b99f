//! Lists the named lanes, with one index lookup each.

use inbox_core::{ConsumerGroup, Result};

use super::PendingMessages;
use crate::connection::script::parse;

/// The number of lanes that the first request asks for. Most groups have only a few.
const FIRST_PAGE: usize = 8;

const MAX_PAGE: usize = 256;

/// Sorts after every lane, because their names are ASCII.
const AFTER_ALL: &[u8] = &[0xff];

impl PendingMessages {
    pub(crate) async fn lanes(&self, group: &ConsumerGroup, before: Option<&str>, limit: u32) -> Result<Vec<String>> {
        let limit = limit as usize;
        let mut tx = self.sessions.begin_internal().await?;
        let mut lanes: Vec<String> = Vec::new();
        let mut page = FIRST_PAGE;
        while lanes.len() < limit {
            let before = lanes.last().map(String::as_str).or(before);
            let wanted = limit.min(lanes.len() + page);
            let next = (self.sql).lanes(group, before.map_or(AFTER_ALL, str::as_bytes), wanted - lanes.len());
            for row in &tx.script(next).await?.rows {
                let lane: Option<&[u8]> = parse(row, 0)?;
                lanes.extend(lane.map(|lane| String::from_utf8_lossy(lane).into_owned()));
            }
            if lanes.len() < wanted {
                break;
            }
            page = MAX_PAGE.min(page * FIRST_PAGE);
        }
        tx.roll_back().await?;
        Ok(lanes)
    }
}
