//! Lists the named lanes, by skipping from lane to lane in the index.

use inbox_core::{ConsumerGroup, Result};
use mongodb::bson::doc;
use serde::Deserialize;

use super::READ;
use crate::connection::{Connection, read};
use crate::error::During;
use crate::schema::BY_LANE;
use crate::schema::row::Stage;

/// Index entries per query. One page covers many small lanes, and the next page starts after the last lane of this one.
///
/// We do not use `$group`, because sorting its output would read every lane.
const PAGE: u32 = 100;

#[derive(Deserialize)]
struct Entry {
    lane: String,
}

impl Connection {
    pub(crate) async fn lanes(&self, group: &ConsumerGroup, before: Option<&str>, limit: usize) -> Result<Vec<String>> {
        self.require_setup().await?;
        let (mut lanes, mut has_more) = (Vec::new(), true);
        while has_more && lanes.len() < limit {
            let mut range = doc! { "$gt": "" };
            if let Some(end) = lanes.last().map(String::as_str).or(before) {
                range.insert("$lt", end);
            }
            let pipeline = vec![
                doc! { "$match": { "_id.group": group.as_str(), "state": Stage::Waiting, "lane": range } },
                doc! { "$sort": { "lane": -1 } },
                doc! { "$limit": PAGE },
                doc! { "$project": { "_id": 0, "lane": 1 } },
            ];
            let page: Vec<Entry> = read(&self.pending, BY_LANE, pipeline).await.during(READ)?;
            has_more = page.len() == PAGE as usize;
            lanes.extend(page.into_iter().map(|entry| entry.lane));
            lanes.dedup();
        }
        lanes.truncate(limit);
        Ok(lanes)
    }
}
